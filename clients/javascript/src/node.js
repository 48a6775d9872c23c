// Provides what only Node.js has: files, and the part of `fetch` that the client needs on top of `node:http`.
//
// Node's own `fetch` can trust a private CA only for the whole process. It also continues a connection attempt after an
// abort, which keeps a finished program alive.

import { readFileSync, statSync } from "node:fs";
import * as http from "node:http";
import * as https from "node:https";
import { resolve } from "node:path";
import { createSecureContext } from "node:tls";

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
  const secure = new https.Agent({ ...options, secureContext: createSecureContext(certificates) });
  return {
    /** @type {(url: string, init: RequestInit) => Promise<Response>} */
    fetch(url, { method, headers, signal, body }) {
      const [request, agent] = url.startsWith("https:") ? [https.request, secure] : [http.request, plain];
      return new Promise((resolve, reject) => {
        request(url, { method, headers, signal, agent }, resolve).on("error", reject).end(body);
      }).then(toResponse);
    },
    close() {
      plain.destroy();
      secure.destroy();
    },
  };
}

/** @param {http.IncomingMessage} message */
async function toResponse(message) {
  const init = { status: message.statusCode, headers: message.headers };
  const chunks = message[Symbol.asyncIterator]();
  if (init.status === 204) {
    // The connection is free for the next request only after this.
    await chunks.next();
    return new Response(null, init);
  }
  const body = new ReadableStream({
    async pull(controller) {
      const { done, value } = await chunks.next();
      if (done) controller.close();
      else controller.enqueue(value);
    },
    cancel: () => void message.destroy(),
  });
  return new Response(body, init);
}
