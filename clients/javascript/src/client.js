// Defines the operations on keys, which index.d.ts documents.

/** @import * as api from "../index.js" */
import { RejectedError } from "./errors.js";
import { Mirror } from "./mirror.js";
import { register } from "./registration.js";
import { ATTEMPT_TIMEOUT, Transport } from "./transport.js";
import { Watch } from "./watch.js";
import * as wire from "./wire.js";

// A node waits this many seconds for the other members that a read needs.
const MEMBERS_TIMEOUT = 5;

/** @implements {api.Client} */
export class Client {
  #transport;

  /** @param {api.ClientOptions} options */
  constructor(options = {}) {
    if (typeof options !== "object" || Array.isArray(options)) throw new TypeError("use new Client({ endpoints })");
    this.#transport = new Transport(options);
  }

  /** @type {api.Client["get"]} */
  async get(key, options = {}) {
    return this.#read(wire.keyTarget(key, { r: options.r }), options, async (response) => {
      const { etag = "", ...version } = wire.parseVersion(response);
      const content_type = response.headers.get("Content-Type");
      const expires = response.headers.get("Mangrove-Expires");
      const row = { key: wire.encodeKey(key), etag, content_type, expires, ...version };
      return wire.parseEntry(row, await wire.readBody(response));
    });
  }

  /** @type {api.Client["siblings"]} */
  async siblings(key, options = {}) {
    const target = wire.keyTarget(key, { siblings: "true", r: options.r });
    const result = await this.#read(target, options, async (response) => {
      const { siblings, context } = wire.parseVersion(response);
      /** @type {{key: string, siblings: wire.Row[]}} */
      const body = JSON.parse(await wire.readText(response));
      return { entries: body.siblings.map((row) => wire.parseEntry({ ...row, key: body.key, siblings })), context };
    });
    return result ?? { entries: [] };
  }

  /** @type {api.Client["put"]} */
  async put(key, value, options = {}) {
    const { body, type } = wire.encodeValue(value);
    const target = wire.keyTarget(key, { ttl: wire.duration(options.ttl), w: options.w });
    const headers = { ...writeHeaders(options), "Content-Type": options.contentType ?? type };
    return this.#send({ method: "PUT", target, headers, body, read: wire.readWriteResult, repeatable: false });
  }

  /** @type {api.Client["delete"]} */
  async delete(key, options = {}) {
    const target = wire.keyTarget(key, { w: options.w });
    const headers = writeHeaders(options);
    return this.#send({ method: "DELETE", target, headers, read: wire.readWriteResult, repeatable: false });
  }

  /** @type {api.Client["increment"]} */
  async increment(key, amount = 1, { ttl, w } = {}) {
    const target = wire.keyTarget(key, { incr: String(amount), ttl: wire.duration(ttl), w });
    return this.#send({ method: "PATCH", target, read: readCounter, repeatable: false });
  }

  /** @type {api.Client["list"]} */
  async *list(prefix = "") {
    /** @type {string | undefined} */
    let start;
    do {
      const target = wire.target("/v1/kv", { prefix, start, values: "text", limit: 1000 });
      const page = await this.#send({ method: "GET", target, read: readPage, repeatable: true });
      yield* page.entries;
      start = page.next;
    } while (start);
  }

  /** @type {api.Client["watch"]} */
  async watch(prefix = "", { initial = false } = {}) {
    const watch = new Watch(this.#transport, prefix, initial);
    await watch.connect();
    return watch;
  }

  /**
   * @template {boolean} Binary
   * @param {api.Key} prefix
   * @param {{binary?: Binary, timeout?: number}} options
   */
  async mirror(prefix, { binary, timeout = 30 } = {}) {
    /** @param {api.Entry} entry */
    const decode = (entry) =>
      /** @type {Binary extends true ? Uint8Array : string} */ (binary ? entry.value : entry.text);
    return new Mirror(() => new Watch(this.#transport, prefix, true, false), decode).load(timeout);
  }

  /** @type {api.Client["register"]} */
  register(key, value, { ttl = 30 } = {}) {
    return register(this.#transport, key, value, ttl);
  }

  /**
   * @template T
   * @param {import("./transport.js").Request<T>} request
   */
  async #send(request) {
    return (await this.#transport.send(request)).result;
  }

  /**
   * @template T
   * @param {string} target
   * @param {api.ReadOptions} options
   * @param {(response: Response) => Promise<T>} read
   */
  async #read(target, { r, context }, read) {
    const attemptTimeout = ATTEMPT_TIMEOUT + (r || context ? MEMBERS_TIMEOUT : 0);
    const headers = { "Mangrove-Context": context };
    try {
      return await this.#send({ method: "GET", target, headers, read, attemptTimeout, repeatable: true });
    } catch (error) {
      if (error instanceof RejectedError && error.type === "key-not-found") return undefined;
      throw error;
    }
  }
}

/** @param {Response} response */
async function readCounter(response) {
  const text = await wire.readText(response);
  if (!text.trim()) throw new Error("the response has no number");
  return BigInt(text);
}

/** @param {Response} response */
async function readPage(response) {
  /** @type {{items: wire.Row[], next: string | null}} */
  const { items, next } = JSON.parse(await wire.readText(response));
  return { entries: items.map((row) => wire.parseEntry(row)), next: next ? wire.decodeKey(next) : undefined };
}

/** @param {api.WriteOptions} options */
function writeHeaders({ context, ifMatch, ifNoneMatch }) {
  return { "Mangrove-Context": context, "If-Match": quoteTags(ifMatch), "If-None-Match": quoteTags(ifNoneMatch) };
}

/** @param {api.WriteOptions["ifMatch"]} tags */
function quoteTags(tags) {
  // An empty list becomes a tag that matches nothing, because a proxy may drop an empty header.
  return tags === undefined || tags === "*" ? tags : `"${[tags].flat().join('", "')}"`;
}
