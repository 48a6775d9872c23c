// Finds the endpoints and credentials in the options, the environment and files, in that order of precedence.

/** @import * as api from "../index.js" */
/** @import { Send } from "./fetch.js" */
import { sendWith } from "./fetch.js";
import { operatorToken, SECRET_PREFIX } from "./operator-token.js";

const ACCESS_FILE_HEADER = "# Mangrove access file, format 1.";
const CERTIFICATE = /-----BEGIN [A-Z0-9 ]*CERTIFICATE-----[^-]+-----END [A-Z0-9 ]*CERTIFICATE-----/g;

/** The current `urls`, `token` and connections, which `reload` replaces if their files have changed. */
export class Settings {
  /** @type {string[]} */
  urls = [];
  token = "";
  #options;
  #logger;
  /** @type {typeof import("./node.js") | undefined} */
  #node;
  /** @type {ReturnType<typeof import("./node.js").createConnections> | undefined} */
  #connections;
  /** @type {Promise<void> | undefined} */
  #importing;
  /** @type {Map<string, string>} */
  #texts = new Map();
  #lastWarning = "";

  /**
   * @param {api.ClientOptions} options
   * @param {api.Logger} logger
   */
  constructor(options, logger) {
    const env = globalThis.process?.env ?? {};
    let { token, tokenFile } = options;
    if (token && tokenFile) throw new TypeError("pass either a token or a token file");
    if (token === undefined && tokenFile === undefined) {
      token = env.MANGROVE_TOKEN?.trim();
      tokenFile = token ? undefined : env.MANGROVE_TOKEN_FILE;
    }
    const {
      endpoints = env.MANGROVE_ENDPOINTS,
      cert = env.MANGROVE_CLIENT_CERT,
      key = options.cert === undefined ? env.MANGROVE_CLIENT_KEY : undefined,
    } = options;
    if (key && !cert) throw new TypeError("a private key needs its client certificate");
    const urls = endpoints === undefined ? undefined : parseEndpoints(endpoints);
    this.#options = { urls, token, tokenFile, ca: options.ca ?? env.MANGROVE_CA, cert, key, fetch: options.fetch };
    this.#logger = logger;
  }

  /** Reads the files before the first request. A browser cannot import the module for that. */
  async load() {
    if (this.urls.length) return;
    this.#importing ??= this.#importNode();
    await this.#importing;
    if (!this.urls.length) this.#read();
  }

  /** Keeps the current settings if a file is unusable, as it may be while it is being replaced. */
  reload() {
    const node = this.#node;
    try {
      if ([...this.#texts].some(([path, text]) => node?.isFile(path) && node.readText(path) !== text)) {
        this.#read();
        this.#logger.info?.("The client has read its changed credentials.");
      }
    } catch (error) {
      const warning = `The client keeps its credentials, because the new ones are unusable: ${error}`;
      if (warning !== this.#lastWarning) this.#logger.warn(warning);
      this.#lastWarning = warning;
    }
  }

  /** @type {Send} */
  send(url, target, message) {
    const custom = this.#options.fetch;
    const send = (!custom && this.#connections?.send) || sendWith(custom ?? fetch);
    return send(url, target, message);
  }

  close() {
    this.#connections?.close();
  }

  async #importNode() {
    const node = globalThis.process?.versions?.node ? await import("./node.js") : undefined;
    // A bundler for browsers replaces the module with an empty one.
    if (!node?.readText) return;
    this.#node = node;
    // A program may change its directory before a file is read again.
    for (const name of /** @type {const} */ (["tokenFile", "ca", "cert", "key"])) {
      this.#options[name] &&= node.absolutePath(this.#options[name]);
    }
  }

  #read() {
    /** @type {Map<string, string>} */
    const texts = new Map();
    /** @param {string} path */
    const read = (path) => {
      if (!this.#node) throw new TypeError(`only Node.js can read ${path}`);
      // A pipe can be read only once.
      const text = (this.#node.isFile(path) ? texts : this.#texts).get(path) ?? texts.get(path);
      return texts.set(path, text ?? this.#node.readText(path)).get(path) ?? "";
    };
    let { urls, token, tokenFile, ca, cert, key, fetch } = this.#options;
    if (tokenFile) {
      const text = read(tokenFile);
      token = parseToken(tokenFile, text);
      if (text.includes(ACCESS_FILE_HEADER)) {
        urls ??= parseEndpoints(findField("endpoints", text));
        ca ||= text.includes("-----BEGIN") ? tokenFile : undefined;
      }
    }
    urls ??= parseEndpoints("127.0.0.1:7710");
    const usesFiles = !fetch && urls.some((url) => url.startsWith("https:"));
    const certificates = usesFiles && {
      ca: ca ? findCertificates(ca, read(ca)) : undefined,
      ...(cert && { cert: read(cert), key: read(key || cert) }),
    };
    // The previous connections finish their requests, and close once they are idle.
    this.#connections = this.#node?.createConnections(certificates || {});
    this.urls = urls;
    this.token = token?.trim() ?? "";
    this.#texts = texts;
  }
}

/**
 * @param {string} path
 * @param {string} text
 */
function parseToken(path, text) {
  if (text.includes(ACCESS_FILE_HEADER)) {
    const token = findField("token", text);
    if (/^mangrove-token-\S+\.[\w-]{43}$/.test(token)) return token;
    throw new TypeError(`the access file ${path} has no valid token, and may be truncated`);
  }
  if (text.includes(SECRET_PREFIX)) {
    const token = operatorToken(text);
    if (token) return token;
    throw new TypeError(`the cluster secret in ${path} was truncated or altered`);
  }
  if (/^[!-~]+$/.test(text)) return text;
  throw new TypeError(`${path} contains neither one token, nor an access file, nor the cluster secret`);
}

/** @type {(name: string, text: string) => string} */
const findField = (name, text) => new RegExp(`^${name} +(.*)`, "m").exec(text)?.[1] ?? "";

/**
 * @param {string} path
 * @param {string} text
 */
function findCertificates(path, text) {
  const certificates = text.match(CERTIFICATE);
  if (!certificates) throw new TypeError(`${path} contains no certificate in PEM format`);
  return certificates.join("\n");
}

/** @param {string | readonly string[]} endpoints */
function parseEndpoints(endpoints) {
  const items = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
  const urls = items.flatMap((item) => (item.trim() ? parseEndpoint(item.trim()) : []));
  if (!urls.length) throw new TypeError("the list of endpoints is empty");
  return urls;
}

/** @param {string} endpoint */
function parseEndpoint(endpoint) {
  if (endpoint.includes("@")) throw new TypeError("an endpoint must not contain credentials; use an access token");
  if (!/^(https?:\/\/[^/?#]+|[^/?#]+:\d+)(\/[^?#]*)?$/i.test(endpoint)) {
    throw new TypeError(`the endpoint "${endpoint}" is neither host:port nor an HTTP or HTTPS URL`);
  }
  return new URL(endpoint.includes("://") ? endpoint : `http://${endpoint}`).href.replace(/\/+$/, "");
}
