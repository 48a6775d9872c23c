// Keeps a copy of a prefix in memory.
//
// A snapshot is staged until it replaces the visible values. If it comes from a stale node, it stays staged while it
// may be older than those values, because it could bring deleted keys back.

/** @import * as api from "../index.js" */
/** @import { Watch } from "./watch.js" */
import { UnavailableError } from "./errors.js";
import { now, sleep } from "./time.js";

/**
 * @template V
 * @implements {api.Mirror<V>}
 */
export class Mirror {
  #createWatch;
  #watch;
  #decode;
  /** @type {Map<string, V>} */
  #values = new Map();
  #completeAt = -Infinity;
  #stale = true;
  #loaded = new AbortController();
  #mostKeys = 0;
  #progressAt = now();
  #closed = new AbortController();
  /** @type {api.MangroveError | undefined} */
  error;

  /**
   * @param {() => Watch} createWatch
   * @param {(entry: api.Entry) => V} decode
   */
  constructor(createWatch, decode) {
    this.#createWatch = createWatch;
    this.#watch = createWatch();
    this.#decode = decode;
  }

  /** @param {number} timeout */
  async load(timeout) {
    await this.#watch.connect(timeout);
    this.#run();
    do {
      await sleep(this.#progressAt + timeout - now(), this.#loaded.signal);
      if (this.#loaded.signal.aborted) return this;
    } while (now() < this.#progressAt + timeout);
    this.close();
    throw this.error ?? new UnavailableError(`loading the mirror made no progress for ${timeout} s`);
  }

  async #run() {
    while (!this.#closed.signal.aborted) {
      try {
        await this.#apply();
      } catch (error) {
        this.#stale = true;
        this.error = /** @type {api.MangroveError} */ (error);
        this.#watch = this.#createWatch();
        await sleep(1 + Math.random(), this.#closed.signal);
      }
    }
  }

  async #apply() {
    // While a snapshot is staged, `values` is a map that readers do not see.
    let values = this.#values;
    let inSnapshot = false;
    for await (const event of this.#watch) {
      if (event.type === "put" || event.type === "delete") {
        const value = event.type === "put" ? this.#decode(event.entry) : undefined;
        // Writes at a stale node stay visible, but an event that only repeats the node's old state does not.
        if (values !== this.#values && !inSnapshot && !isEqual(values.get(event.key), value)) {
          update(this.#values, event.key, value);
        }
        update(values, event.key, value);
        // A snapshot that keeps starting over makes no progress.
        if (values.size > this.#mostKeys) {
          this.#mostKeys = values.size;
          this.#progressAt = now();
        }
      } else if (event.type === "reset") {
        values = new Map();
        inSnapshot = true;
        this.#stale = true;
      } else if (event.type === "disconnected") {
        this.#stale = true;
        this.error = event.error;
      } else if (event.type === "synced" || !inSnapshot) {
        inSnapshot = false;
        const completeAt = event.staleness === undefined ? this.#completeAt : now() - event.staleness;
        if (values === this.#values || !this.#loaded.signal.aborted || !event.stale || completeAt > this.#completeAt) {
          this.#values = values;
          this.#completeAt = completeAt;
        }
        this.#stale = event.stale;
        this.error = undefined;
        if (event.type === "synced") this.#loaded.abort();
      }
    }
  }

  close() {
    this.#closed.abort();
    this.#watch.close();
  }

  get age() {
    return now() - this.#completeAt;
  }
  get stale() {
    return this.#stale || this.#closed.signal.aborted;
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
  /** @type {api.Mirror<V>["forEach"]} */
  forEach(callback, thisArgument) {
    for (const [key, value] of this) callback.call(thisArgument, value, key, this);
  }
}

/**
 * @template V
 * @param {Map<string, V>} values
 * @param {string} key
 * @param {V | undefined} value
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
