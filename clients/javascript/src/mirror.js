// Keeps a copy of a prefix in memory.
//
// A snapshot is staged until it replaces the visible values. If it comes from a stale node, it stays staged while it
// may be older than those values, because it could bring deleted keys back.

/** @import * as api from "../index.js" */
/** @import { Transport } from "./transport.js" */
import { MangroveError, UnavailableError } from "./errors.js";
import { Health } from "./log.js";
import { now, onAbort, sleep } from "./time.js";
import { Watch } from "./watch.js";
import { encodeKey, SILENCE_TIMEOUT } from "./wire.js";

/** @typedef {Map<string, api.Value>} RawValues */

/**
 * @template V
 * @implements {api.Mirror<V>}
 */
export class Mirror {
  #watch;
  #options;
  #name;
  #logger;
  #health;
  /** @type {Map<string, V>} */
  #defaults;
  /** @type {RawValues} These are the visible values before they are decoded. */
  #raw = new Map();
  #values;
  /** @type {Map<string, unknown>} */
  #decodeErrors = new Map();
  #completeAt = -Infinity;
  #stale = true;
  #loaded = new AbortController();
  #shouldNotify = false;
  #mostKeys = 0;
  #progressAt = now();
  #isClosed = false;
  #detach;

  /**
   * @param {Transport} transport
   * @param {api.Key} prefix
   * @param {api.MirrorOptions<V, boolean>} options
   */
  constructor(transport, prefix, options) {
    const defaults = options.defaults ?? {};
    this.#defaults = new Map(Symbol.iterator in defaults ? defaults : Object.entries(defaults));
    this.#values = new Map(this.#defaults);
    this.#watch = new Watch(transport, prefix, true, true);
    this.#options = options;
    this.#name = `mirror of "${encodeKey(prefix)}"`;
    this.#logger = transport.logger;
    this.#health = new Health(transport.logger, `The ${this.#name}`);
    this.#detach = onAbort(transport.closed, () => this.close());
  }

  async load() {
    const { defaults, timeout = 30 } = this.#options;
    let isRunning = false;
    try {
      await this.#watch.connect({ retryFor: defaults ? 0 : timeout });
      isRunning = true;
      this.#run();
      do {
        await sleep(this.#progressAt + timeout - now(), this.#loaded.signal);
        if (this.#isClosed) throw new MangroveError("the client is closed");
        if (this.#loaded.signal.aborted) return this;
      } while (now() < this.#progressAt + timeout);
      throw this.error ?? new UnavailableError(`loading the mirror made no progress for ${timeout} s`);
    } catch (error) {
      if (!defaults || !(error instanceof UnavailableError)) {
        this.close();
        throw error;
      }
      this.#shouldNotify = true;
      this.#health.fail(error);
      if (!isRunning) this.#run();
      return this;
    }
  }

  async #run() {
    // While a snapshot is staged, `raw` is a map that readers do not see.
    let raw = this.#raw;
    let inSnapshot = false;
    for await (const event of this.#watch.events(true)) {
      if (event.type === "put" || event.type === "delete") {
        const value = event.type === "put" ? event.entry[this.#options.binary ? "value" : "text"] : undefined;
        // Writes at a stale node stay visible, but an event that only repeats the node's old state does not.
        if (raw === this.#raw || (!inSnapshot && !isEqual(raw.get(event.key), value)))
          await this.#show(event.key, value);
        update(raw, event.key, value);
        // A snapshot that keeps starting over makes no progress.
        if (raw.size > this.#mostKeys) {
          this.#mostKeys = raw.size;
          this.#progressAt = now();
        }
      } else if (event.type === "reset") {
        raw = new Map();
        inSnapshot = true;
        this.#stale = true;
      } else if (event.type === "disconnected") {
        this.#stale = true;
        this.#health.fail(event.error);
      } else if (event.type === "synced" || !inSnapshot) {
        inSnapshot = false;
        await this.#applyFreshness(event, raw);
      }
    }
  }

  /**
   * @param {Extract<api.WatchEvent, {stale: boolean}>} event
   * @param {RawValues} raw
   */
  async #applyFreshness(event, raw) {
    const completeAt = event.staleness === undefined ? this.#completeAt : now() - event.staleness;
    /** @type {string[]} */
    let changed = [];
    if (raw === this.#raw || !this.#loaded.signal.aborted || !event.stale || completeAt > this.#completeAt) {
      if (raw !== this.#raw) changed = this.#showAll(raw);
      this.#completeAt = completeAt;
    }
    this.#stale = event.stale;
    this.#health.recover();
    await this.#notify(changed);
    if (event.type === "synced") {
      this.#shouldNotify = true;
      this.#loaded.abort();
    }
  }

  /**
   * @param {string} key
   * @param {api.Value | undefined} value
   */
  async #show(key, value) {
    if (isEqual(this.#raw.get(key), value)) return;
    update(this.#raw, key, value);
    if (this.#decode(this.#values, key, value)) await this.#notify([key]);
  }

  /**
   * Replaces all values in one step, and returns the keys that have changed.
   * @param {RawValues} raw
   */
  #showAll(raw) {
    const values = new Map(this.#values);
    const keys = [...new Set([...this.#raw.keys(), ...raw.keys()])];
    const different = keys.filter((key) => !isEqual(this.#raw.get(key), raw.get(key)));
    const changed = different.filter((key) => this.#decode(values, key, raw.get(key)));
    this.#raw = raw;
    this.#values = values;
    return changed;
  }

  /**
   * Applies a new value or a delete, and returns whether that has replaced or removed a value.
   * @param {Map<string, V>} values
   * @param {string} key
   * @param {api.Value | undefined} raw
   */
  #decode(values, key, raw) {
    const { decode } = this.#options;
    try {
      if (raw !== undefined) values.set(key, decode ? decode(raw) : /** @type {V} */ (raw));
    } catch (error) {
      this.#decodeErrors.set(key, error);
      this.#logger.warn(`The ${this.#name} cannot decode the new value of "${encodeKey(key)}": ${error}`);
      return false;
    }
    this.#decodeErrors.delete(key);
    if (raw !== undefined) return true;
    if (!this.#defaults.has(key)) return values.delete(key);
    values.set(key, /** @type {V} */ (this.#defaults.get(key)));
    return true;
  }

  /** @param {string[]} keys */
  async #notify(keys) {
    const { onChange } = this.#options;
    for (const key of keys) {
      if (!onChange || !this.#shouldNotify || this.#isClosed) return;
      try {
        await onChange(key, this.#values.get(key));
      } catch (error) {
        const reason = Object(error).stack ?? error;
        this.#logger.warn(`The function onChange of the ${this.#name} has failed for "${encodeKey(key)}": ${reason}`);
      }
    }
  }

  close() {
    this.#isClosed = true;
    this.#loaded.abort();
    this.#detach();
    this.#watch.close();
  }

  get age() {
    return now() - this.#completeAt;
  }
  get stale() {
    return this.#stale || this.#isClosed || now() - this.#watch.heardAt > SILENCE_TIMEOUT;
  }
  get error() {
    return this.#health.error;
  }
  get decodeErrors() {
    return new Map(this.#decodeErrors);
  }
  get size() {
    return this.#values.size;
  }
  snapshot() {
    return new Map(this.#values);
  }
  /** @param {string} key */
  get(key) {
    return this.#values.get(key);
  }
  /** @param {string} key */
  has(key) {
    return this.#values.has(key);
  }
  keys() {
    return this.#values.keys();
  }
  values() {
    return this.#values.values();
  }
  entries() {
    return this.#values.entries();
  }
  [Symbol.iterator]() {
    return this.entries();
  }
  [Symbol.for("nodejs.util.inspect.custom")]() {
    return { stale: this.stale, values: this.#values };
  }
  /** @type {api.Mirror<V>["forEach"]} */
  forEach(callback, thisArgument) {
    for (const [key, value] of this) callback.call(thisArgument, value, key, this);
  }
}

/**
 * @param {RawValues} values
 * @param {string} key
 * @param {api.Value | undefined} value
 */
function update(values, key, value) {
  if (value === undefined) values.delete(key);
  else values.set(key, value);
}

/**
 * @param {unknown} a
 * @param {unknown} b
 */
function isEqual(a, b) {
  if (!(a instanceof Uint8Array && b instanceof Uint8Array)) return a === b;
  return a.length === b.length && a.every((byte, i) => byte === b[i]);
}
