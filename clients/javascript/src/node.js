// Provides what only Node.js has: files, and requests with `node:http`.
//
// Node's own `fetch` can trust a private CA only for the whole process. It also continues a connection attempt after an
// abort, which keeps a finished program alive.

/** @import { Socket } from "node:net" */
/** @import { Reply, Send } from "./fetch.js" */
import { readFileSync, statSync } from "node:fs";
import * as http from "node:http";
import * as https from "node:https";
import { resolve } from "node:path";
import { createSecureContext } from "node:tls";
import { connect } from "./node-connect.js";
import { now } from "./time.js";
import { concatenate } from "./wire.js";

const IDLE_TIMEOUT_MS = 30_000;
const FILE_BYTES_MAX = 4 << 20;

export const absolutePath = resolve;

/** @param {string} path */
export const isFile = (path) => statSync(path, { throwIfNoEntry: false })?.isFile() ?? false;

/**
 * Decodes UTF-8, and removes byte-order marks, indentation and carriage returns.
 * @param {string} path
 */
export function readText(path) {
  const file = statSync(path);
  if (file.size > FILE_BYTES_MAX || file.isCharacterDevice()) {
    throw new TypeError(`${path} is too large for a file of credentials`);
  }
  const bytes = readFileSync(path);
  let text;
  try {
    text = new TextDecoder("utf-8", { fatal: true }).decode(bytes);
  } catch {
    throw new TypeError(`${path} is not valid UTF-8: save the file as UTF-8`);
  }
  return text
    .split(/\r\n|\r|\n/)
    .map((line) => line.trim())
    .join("\n")
    .trim();
}

/** @param {{ca?: string, cert?: string, key?: string}} certificates The contents of PEM files. */
export function createConnections(certificates) {
  const options = { keepAlive: true, timeout: IDLE_TIMEOUT_MS };
  const plain = new http.Agent(options);
  // Without this option, OpenSSL does not trust an intermediate CA.
  const secureContext = createSecureContext({ ...certificates, allowPartialTrustChain: true });
  const secure = new https.Agent({ ...options, secureContext });
  const startTls = secure.createConnection.bind(secure);
  plain.createConnection = connector((socket) => socket);
  secure.createConnection = connector((socket, options) => startTls({ ...options, socket }));
  /** @type {WeakMap<Socket, {since: number, host: string, port: string}>} */
  const idle = new WeakMap();
  for (const agent of [plain, secure]) {
    agent.on("free", (socket, { host, port }) => idle.set(socket, { since: now(), host, port }));
  }
  /** @type {Map<string, ReturnType<typeof parseEndpoint>>} */
  const endpoints = new Map();
  return {
    /** @type {Send} */
    send(url, target, { method, headers, body }) {
      const endpoint = endpoints.get(url) ?? parseEndpoint(url);
      endpoints.set(url, endpoint);
      const { isSecure, host, port, prefix } = endpoint;
      const [protocol, agent] = isSecure ? [https, secure] : [http, plain];
      /** @type {http.Connecting} */
      const connecting = {};
      const startedAt = now();
      const request = protocol.request({ host, port, path: prefix + target, method, headers, agent, connecting });
      return {
        reply: new Promise((resolve, reject) => {
          request.on("response", (message) => resolve(new NodeReply(message)));
          request.on("error", reject).end(body);
        }),
        abort(hasFailed) {
          request.destroy();
          connecting.controller?.abort();
          if (!hasFailed) return;
          // A machine that loses power closes none of its connections, so each would cost another attempt.
          for (const socket of Object.values(agent.freeSockets).flat()) {
            const state = idle.get(socket);
            if (state?.host === host && state.port === port && state.since < startedAt) socket.destroy();
          }
        },
      };
    },
    close() {
      plain.destroy();
      secure.destroy();
    },
  };
}

/**
 * Returns the function with which an agent opens a connection.
 * @param {(socket: Socket, options: http.RequestOptions) => Socket | undefined} wrap
 * @returns {http.Agent["createConnection"]}
 */
function connector(wrap) {
  return (options, callback) => {
    // Only the few requests that open a connection pay for a controller.
    options.connecting.controller = new AbortController();
    connect(options.host, Number(options.port), options.connecting.controller.signal)
      .then((socket) => wrap(socket, options))
      .then((socket) => callback?.(null, socket), callback);
    return undefined;
  };
}

/** @param {string} url */
function parseEndpoint(url) {
  const { protocol, hostname, port, pathname } = new URL(url);
  const host = hostname.replace(/^\[|\]$/g, "");
  const isSecure = protocol === "https:";
  return { isSecure, host, port: port || (isSecure ? "443" : "80"), prefix: pathname.replace(/\/$/, "") };
}

/** @implements {Reply} */
class NodeReply {
  #message;
  /** @type {AsyncIterator<Uint8Array, undefined> | undefined} */
  #chunks;

  /** @param {http.IncomingMessage} message */
  constructor(message) {
    this.#message = message;
    this.status = message.statusCode;
    this.headers = { get: (/** @type {string} */ name) => message.headers[name.toLowerCase()] ?? null };
  }

  async read() {
    this.#chunks ??= this.#message[Symbol.asyncIterator]();
    return (await this.#chunks.next()).value;
  }

  /** @returns {Promise<Uint8Array> | undefined} */
  readIfComplete() {
    const message = this.#message;
    if (!message.complete || message.destroyed) return;
    return new Promise((resolve, reject) => {
      /** @type {Uint8Array[]} */
      const chunks = [];
      message.on("data", (chunk) => chunks.push(chunk));
      // The connection is free for the next request only after this event.
      message.on("end", () => resolve(concatenate(chunks)));
      message.on("error", reject);
    });
  }

  close() {
    this.#message.destroy();
  }
}
