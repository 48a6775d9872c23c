// Defines the operations on keys, which index.d.ts documents.

/** @import * as api from "../index.js" */
/** @import { Request } from "./exchange.js" */
/** @import { Reply } from "./fetch.js" */
import { encodeOperation, readResults } from "./batch.js";
import {
  ignoreMissingKey,
  MangroveError,
  OutcomeUnknownError,
  RejectedError,
  TooFewCopiesError,
  UnavailableError,
} from "./errors.js";
import { ATTEMPT_TIMEOUT } from "./exchange.js";
import { Lock } from "./lock.js";
import { Mirror } from "./mirror.js";
import { Registration } from "./registration.js";
import { Transport } from "./transport.js";
import { Waiter } from "./waiter.js";
import { Watch } from "./watch.js";
import * as wire from "./wire.js";

// A node waits this many seconds for the other members that a read needs.
const MEMBERS_TIMEOUT = 5;
const PAGE_KEYS = 1000;
// Each of these registrations has a connection of its own.
const WATCHED_REGISTRATIONS_MAX = 16;

/** @implements {api.Client} */
export class Client {
  #transport;
  /** @type {Set<Registration>} */
  #registrations = new Set();
  /** @type {Set<Promise<void>>} Each resolves once a waiter for a lock has left. */
  #waiters = new Set();
  #closing = new AbortController();

  /** @param {api.ClientOptions} options */
  constructor(options = {}) {
    if (typeof options !== "object" || Array.isArray(options)) throw new TypeError("use new Client({ endpoints })");
    this.#transport = new Transport(options);
  }

  /** @type {api.Client["get"]} */
  async get(key, options = {}) {
    return this.#read(key, {}, options, (response) => wire.readEntry(key, response));
  }

  /** @type {api.Client["siblings"]} */
  async siblings(key, options = {}) {
    return this.#readExisting(key, { siblings: "true" }, options, wire.readSiblings).catch((error) => {
      ignoreMissingKey(error);
      return { entries: [], context: error.context };
    });
  }

  /** @type {api.Client["put"]} */
  async put(key, value, options = {}) {
    const { body, type } = wire.encodeValue(value);
    const headers = { ...wire.writeHeaders(options), "Content-Type": options.contentType ?? type };
    return this.#write("PUT", key, { ttl: wire.duration(options.ttl) }, options, { headers, body });
  }

  /** @type {api.Client["delete"]} */
  async delete(key, options = {}) {
    return this.#write("DELETE", key, {}, options, { headers: wire.writeHeaders(options) });
  }

  /** @type {api.Client["deletePrefix"]} */
  async deletePrefix(prefix, options = {}) {
    /** @type {Awaited<ReturnType<typeof wire.readDeletePage>>} */
    let total = { keys: 0, undoId: undefined, next: undefined };
    do {
      const target = wire.target("/v1/kv", { prefix, start: total.next, undo: total.undoId, w: options.w });
      try {
        const part = await this.#send(
          { method: "DELETE", target, read: wire.readDeletePage, repeatable: false },
          options,
        );
        total = { keys: total.keys + part.keys, undoId: part.undoId ?? total.undoId, next: part.next };
      } catch (error) {
        if (error instanceof TooFewCopiesError) {
          throw new OutcomeUnknownError(`some keys may remain: ${error.message}`, { ...error, cause: error });
        }
        if (!total.keys || !(error instanceof RejectedError || error instanceof UnavailableError)) throw error;
        const message = `the delete stopped after ${total.keys} keys: ${error.message}`;
        throw new OutcomeUnknownError(message, { ...error, cause: error });
      }
    } while (total.next);
    return { keys: total.keys, undoId: total.undoId };
  }

  /** @type {api.Client["increment"]} */
  async increment(key, amount = 1, options = {}) {
    const target = wire.keyTarget(key, { incr: String(amount), ttl: wire.duration(options.ttl), w: options.w });
    return this.#send({ method: "PATCH", target, read: wire.readCounter, repeatable: false }, options);
  }

  /** @type {api.Client["expire"]} */
  async expire(key, ttl, options = {}) {
    return Boolean(await this.#write("PATCH", key, { ttl: wire.ttlUpdate(ttl) }, options).catch(ignoreMissingKey));
  }

  /** @type {api.Client["getField"]} */
  async getField(key, field, options = {}) {
    const query = { field: required(field) };
    return (await this.#read(key, query, options, (response) => wire.readEntry(key, response)))?.value;
  }

  /** @type {api.Client["fields"]} */
  async fields(key, options = {}) {
    return (await this.#read(key, {}, options, wire.readFields)) ?? new Map();
  }

  /** @type {api.Client["putField"]} */
  async putField(key, field, value, options = {}) {
    return this.#write("PUT", key, { field: required(field) }, options, { body: wire.encodeValue(value).body });
  }

  /** @type {api.Client["deleteField"]} */
  async deleteField(key, field, options = {}) {
    return this.#write("DELETE", key, { field: required(field) }, options);
  }

  /** @type {api.Client["hasElement"]} */
  async hasElement(key, element, options = {}) {
    const query = { element: required(element) };
    return Boolean(await this.#read(key, query, options, (response) => wire.readEntry(key, response)));
  }

  /** @type {api.Client["elements"]} */
  async elements(key, options = {}) {
    return (await this.#read(key, {}, options, wire.readElements)) ?? new Set();
  }

  /** @type {api.Client["addElement"]} */
  async addElement(key, element, options = {}) {
    return this.#write("PUT", key, { element: required(element) }, options);
  }

  /** @type {api.Client["deleteElement"]} */
  async deleteElement(key, element, options = {}) {
    return this.#write("DELETE", key, { element: required(element) }, options);
  }

  /** @type {api.Client["batch"]} */
  async batch(operations, options = {}) {
    const list = [...operations];
    /** @type {Request<api.BatchResult[]>} */
    const request = {
      method: "POST",
      target: wire.target("/v1/batch", { w: options.w }),
      headers: { "Content-Type": "application/json" },
      body: new TextEncoder().encode(`{"operations":[${list.map(encodeOperation).join(",")}]}`),
      read: (response) => readResults(list, response),
      repeatable: list.every(({ op }) => op === "get"),
    };
    return this.#send(request, options);
  }

  /** @type {api.Client["list"]} */
  list(prefix = "", options = {}) {
    return this.#pages({ prefix, values: "text" }, options, wire.readEntryPage);
  }

  /** @type {api.Client["keys"]} */
  keys(prefix = "", options = {}) {
    return this.#pages({ prefix, delimiter: options.delimiter, keys: "true" }, options, wire.readKeyPage);
  }

  /** @type {api.Client["watch"]} */
  watch(prefix = "", options = {}) {
    const opening = this.#openWatch(prefix, options);
    return Object.assign(opening, {
      async *[Symbol.asyncIterator]() {
        yield* await opening;
      },
    });
  }

  /** @type {api.Client["mirror"]} */
  async mirror(prefix, options = {}) {
    return new Mirror(this.#transport, prefix, checkOptions(options)).load();
  }

  /** @type {api.Client["register"]} */
  async register(key, value, options = {}) {
    const { ttl = 30, startOffline = false } = checkOptions(options);
    this.#closing.signal.throwIfAborted();
    const onClosed = () => void this.#registrations.delete(registration);
    /** @type {Registration} */
    const registration = new Registration(this.#transport, key, value, Number(ttl), onClosed);
    this.#registrations.add(registration);
    return registration.start(startOffline, this.#registrations.size <= WATCHED_REGISTRATIONS_MAX);
  }

  /** @type {api.Client["lock"]} */
  async lock(key, options = {}) {
    const { ttl = 15, wait = Infinity, holder, signal } = checkOptions(options);
    if (!(wait >= 0)) throw new TypeError("the wait must not be negative");
    const waiter = new Waiter(this.#transport, key, Number(ttl), holder);
    this.#waiters.add(waiter.left);
    waiter.left.then(() => this.#waiters.delete(waiter.left));
    const closing = this.#closing.signal;
    return new Lock(this.#transport, waiter, closing, await waiter.acquire(wait, closing, signal));
  }

  /** @type {api.Client["withLock"]} */
  async withLock(key, work, options = {}) {
    if (typeof work !== "function") throw new TypeError("use withLock(key, async (lock) => { ... }, options)");
    const lock = await this.lock(key, options);
    try {
      const result = await work(lock);
      if (lock.error) throw lock.error;
      return result;
    } catch (error) {
      // An operation that the lock's signal has aborted may throw an error of its own, with the loss as its cause.
      throw lock.error && error instanceof Error && error.cause === lock.error ? lock.error : error;
    } finally {
      await lock.release();
    }
  }

  async close() {
    this.#closing.abort(new MangroveError("the client is closed"));
    const removals = [...this.#registrations].map((registration) => registration.close());
    await this.#transport.waitForCleanUp(Promise.all([...removals, ...this.#waiters]));
    for (const registration of this.#registrations) registration.abandon();
    this.#transport.close();
  }

  /**
   * @param {api.Key} prefix
   * @param {api.CallOptions & {initial?: boolean}} options
   */
  async #openWatch(prefix, options) {
    const { initial = false, timeout, signal } = checkOptions(options);
    const watch = new Watch(this.#transport, prefix, initial);
    try {
      await watch.connect({ timeout, signal });
    } catch (error) {
      watch.close();
      throw error;
    }
    watch.closeOn(signal);
    return watch;
  }

  /**
   * @template T
   * @param {Request<T>} request
   * @param {api.CallOptions} options
   */
  async #send(request, options) {
    const { timeout, signal } = checkOptions(options);
    return (await this.#transport.send(request, { timeout, signal })).result;
  }

  /**
   * @template T
   * @param {api.Key} key
   * @param {wire.Query} query
   * @param {api.ReadOptions} options
   * @param {(response: Reply) => Promise<T>} read
   */
  #read(key, query, options, read) {
    return this.#readExisting(key, query, options, read).catch(ignoreMissingKey);
  }

  /**
   * @template T
   * @param {api.Key} key
   * @param {wire.Query} query
   * @param {api.ReadOptions} options
   * @param {(response: Reply) => Promise<T>} read
   */
  #readExisting(key, query, options, read) {
    const { r, context } = options;
    const target = wire.keyTarget(key, { ...query, r });
    const attemptTimeout = ATTEMPT_TIMEOUT + (r || context ? MEMBERS_TIMEOUT : 0);
    const headers = { "Mangrove-Context": context };
    const request = { method: "GET", target, headers, read, attemptTimeout, repeatable: true };
    return this.#send(request, options);
  }

  /**
   * @param {string} method
   * @param {api.Key} key
   * @param {wire.Query} query
   * @param {api.UpdateOptions} options
   * @param {Pick<Request<unknown>, "headers" | "body">} content
   */
  #write(method, key, query, options, content = {}) {
    const target = wire.keyTarget(key, { ...query, w: options.w });
    return this.#send({ method, target, ...content, read: wire.readWriteResult, repeatable: false }, options);
  }

  /**
   * @template T
   * @param {wire.Query} query
   * @param {api.CallOptions} options
   * @param {(response: Reply) => Promise<{items: T[], next?: string}>} read
   */
  async *#pages(query, options, read) {
    /** @type {string | undefined} */
    let start;
    do {
      const target = wire.target("/v1/kv", { ...query, start, limit: PAGE_KEYS });
      const page = await this.#send({ method: "GET", target, read, repeatable: true }, options);
      yield* page.items;
      start = page.next;
    } while (start);
  }
}

/**
 * Refuses a positional argument in place of the options, which would otherwise be ignored.
 * @template T
 * @param {T} options
 */
function checkOptions(options) {
  if (typeof options === "object") return options;
  throw new TypeError(`the options must be an object, such as { ttl: 5 }, not a ${typeof options}`);
}

/**
 * Refuses `undefined`, which would make a request for a field or an element apply to the whole key.
 * @param {api.Key} name
 */
function required(name) {
  wire.encodeKey(name);
  return name;
}
