// Keeps a copy of a prefix in memory.

/** @import * as api from "../index.js" */
/** @import { Watch } from "./watch.js" */
import { UnavailableError } from "./errors.js";
import { now, sleep, within } from "./time.js";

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
    const deadline = now() + timeout;
    await this.#watch.connect(timeout);
    try {
      await within(deadline - now(), new Promise((resolve) => this.#run(() => resolve(undefined))));
      return this;
    } catch {
      this.close();
      throw this.error ?? new UnavailableError(`the mirror was not loaded within ${timeout} s`);
    }
  }

  /** @param {() => void} onLoaded */
  async #run(onLoaded) {
    while (!this.#closed.signal.aborted) {
      try {
        await this.#apply(onLoaded);
      } catch (error) {
        this.#stale = true;
        this.error = /** @type {api.MangroveError} */ (error);
        this.#watch = this.#createWatch();
        await sleep(1 + Math.random(), this.#closed.signal);
      }
    }
  }

  /** @param {() => void} onLoaded */
  async #apply(onLoaded) {
    // During a reload, `values` is a new map that readers do not see yet.
    let values = this.#values;
    for await (const event of this.#watch) {
      if (event.type === "put") {
        values.set(event.key, this.#decode(event.entry));
      } else if (event.type === "delete") {
        values.delete(event.key);
      } else if (event.type === "reset") {
        values = new Map();
        this.#stale = true;
      } else if (event.type === "disconnected") {
        values = this.#values;
        this.#stale = true;
        this.error = event.error;
      } else if (event.type === "synced" || values === this.#values) {
        this.#values = values;
        if (event.staleness !== undefined) this.#completeAt = now() - event.staleness;
        this.#stale = event.stale;
        this.error = undefined;
        if (event.type === "synced") onLoaded();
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
