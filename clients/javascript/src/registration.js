// Keeps a key alive while its process runs.
//
// Several processes may register one key, which then has the value of the last one to renew it. Each write is
// conditional at first, so a process notices when it replaces the value of another. If it closes within a TTL after
// that, it hands the key over: it marks its value as closing, and deletes that value only after a pause. Each process
// watches its key, and renews it as soon as it is marked or deleted.
//
// The node checks these conditions by itself, with `w=1`, because a registration must also work in a minority.

/** @import * as api from "../index.js" */
/** @import { Limits, Transport } from "./transport.js" */
import { ConditionFailedError, MangroveError, UnavailableError } from "./errors.js";
import { ATTEMPT_TIMEOUT } from "./exchange.js";
import { Hedger } from "./hedger.js";
import { Health } from "./log.js";
import { now, Semaphore, sleep } from "./time.js";
import { Watch } from "./watch.js";
import { decodeKey, duration, encodeKey, encodeValue, keyTarget, readWriteResult, writeHeaders } from "./wire.js";

const RETRY_INTERVAL = 0.5;
const HANDOVER_TIME = 1;
// A write without a response is sent again after this share of the TTL. Each copy may become a sibling.
const HEDGE_SHARE = 1 / 16;
const HEDGE_INTERVAL_MIN = 0.5;
// This parameter of the content type marks a value as closing.
const CLOSING = "; registration=closing";

/** @implements {api.Registration} */
export class Registration {
  #transport;
  #key;
  #value;
  #ttl;
  #health;
  #hedger;
  /** @type {api.WriteResult | undefined} */
  #written;
  /** @type {Watch | undefined} */
  #watch;
  #dueAt = -Infinity;
  #expiresAt = -Infinity;
  #sharedUntil = -Infinity;
  #closed = new AbortController();
  #rescheduled = new AbortController();
  #writing = new Semaphore(1);
  /** @type {Promise<void> | undefined} */
  #removal;
  #isAbandoned = false;
  #onClosed;

  /**
   * @param {Transport} transport
   * @param {api.Key} key
   * @param {api.Value} value
   * @param {number} ttl
   * @param {() => void} onClosed
   */
  constructor(transport, key, value, ttl, onClosed) {
    this.#transport = transport;
    this.#key = decodeKey(encodeKey(key));
    this.#value = encodeValue(value);
    this.#ttl = ttl;
    this.#health = new Health(transport.logger, `The registration of "${encodeKey(key)}"`);
    this.#hedger = new Hedger(transport, Math.max(HEDGE_SHARE * ttl, HEDGE_INTERVAL_MIN));
    this.#onClosed = onClosed;
  }

  /**
   * @param {boolean} startOffline
   * @param {boolean} isWatched
   */
  async start(startOffline, isWatched) {
    await this.#writing.acquire(0);
    try {
      await this.#renew(startOffline ? 0 : undefined);
    } catch (error) {
      if (!startOffline || !(error instanceof UnavailableError)) {
        this.close();
        throw error;
      }
      this.#retrySoon(error);
    } finally {
      this.#writing.release();
    }
    this.#keepRenewing();
    if (isWatched && !this.#closed.signal.aborted) this.#keepWatching();
    return this;
  }

  get error() {
    const hasExpired = now() > this.#expiresAt && !this.#closed.signal.aborted;
    return this.#health.error ?? (hasExpired ? new UnavailableError("no renewal has succeeded in time") : undefined);
  }

  /** @param {api.Value} value */
  async update(value) {
    if (this.#closed.signal.aborted) throw new MangroveError("the registration is closed");
    const encoded = encodeValue(value);
    const hasPermit = await this.#writing.acquire(ATTEMPT_TIMEOUT);
    const previous = this.#value;
    this.#value = encoded;
    if (!hasPermit) return this.#schedule(0);
    try {
      if (!this.#closed.signal.aborted) await this.#renew(0);
    } catch (error) {
      if (error instanceof UnavailableError) return this.#retrySoon(error);
      if (this.#value === encoded) this.#value = previous;
      this.#schedule(0);
      throw error;
    } finally {
      this.#writing.release();
    }
  }

  // Programs pass this function as a callback.
  close = () => {
    this.#closed.abort();
    this.#watch?.close();
    this.#removal ??= this.#remove()
      .catch((error) => {
        if (!this.#isAbandoned) this.#health.fail(error);
      })
      .finally(this.#onClosed);
    return this.#removal;
  };

  /** Leaves the key of a closing registration to its TTL. */
  abandon() {
    this.#isAbandoned = true;
    this.#health.fail(new UnavailableError("no node confirmed the delete before the client closed"));
  }

  async #keepRenewing() {
    const { signal } = this.#closed;
    while (!signal.aborted) {
      if (now() < this.#dueAt) {
        this.#rescheduled = new AbortController();
        await sleep(this.#dueAt - now(), this.#rescheduled.signal, signal);
      } else if (await this.#writing.acquire(RETRY_INTERVAL)) {
        if (!signal.aborted) await this.#renew().catch((error) => this.#retrySoon(error));
        this.#writing.release();
      }
    }
  }

  async #keepWatching() {
    this.#watch = new Watch(this.#transport, this.#key, true);
    let isHeld = false;
    for await (const event of this.#watch.events(true)) {
      if (event.type === "disconnected" && event.error.status === 403) {
        const key = encodeKey(this.#key);
        this.#transport.logger.info?.(`The token may not read "${key}", so no other process can hand that key over.`);
        this.#watch = undefined;
        break;
      }
      const isOwnKey = "key" in event && event.key === this.#key;
      if (event.type === "reset" || isOwnKey) isHeld = "entry" in event && !event.entry.contentType.endsWith(CLOSING);
      if (!isHeld && (event.type === "synced" || isOwnKey)) this.#schedule(0);
    }
  }

  /** @param {number} delay */
  #schedule(delay) {
    this.#dueAt = now() + delay;
    this.#rescheduled.abort();
  }

  /** @param {unknown} error */
  #retrySoon(error) {
    if (this.#closed.signal.aborted) return;
    this.#health.fail(error);
    this.#schedule(RETRY_INTERVAL);
  }

  /** @param {number} [retryFor] */
  async #renew(retryFor) {
    this.#dueAt = now() + this.#ttl / 3;
    const limits = { retryFor, stop: this.#closed.signal };
    const condition = this.#written ? { ifMatch: this.#written.etag } : { ifNoneMatch: "*" };
    const written = await this.#put(condition, "", limits).catch(ignoreFailedCondition);
    if (written) this.#written = written;
    // A conditional write keeps older siblings, which would outlast the registration.
    if (!written || written.siblings > 1) {
      this.#written = await this.#put({}, "", limits);
      this.#sharedUntil = now() + this.#ttl;
    }
    this.#expiresAt = now() + this.#ttl;
    this.#health.recover();
  }

  async #remove() {
    // A renewal in flight could otherwise arrive after the delete.
    await this.#writing.acquire(2 * this.#transport.timeout);
    if (this.#isAbandoned) return;
    this.#health.error = undefined;
    let written = this.#written;
    if (!written) return;
    if (now() < this.#sharedUntil) {
      // Without a watch, the other processes would not notice a delete. The key is left to them, or to its TTL.
      if (!this.#watch) return;
      const marked = await this.#put({ ifMatch: written.etag }, CLOSING, {}).catch(ignoreFailedCondition);
      if (marked) await sleep(HANDOVER_TIME);
      written = marked ?? written;
    }
    // The context token covers this write even on a node that has not received it yet, but covers no later write.
    const headers = writeHeaders(written.context ? { context: written.context } : { ifMatch: written.etag });
    const request = {
      method: "DELETE",
      target: keyTarget(this.#key, { w: written.context ? undefined : 1 }),
      headers,
      read: readWriteResult,
      repeatable: true,
    };
    await this.#transport.send(request).catch(ignoreFailedCondition);
  }

  /**
   * @param {api.WriteOptions} condition
   * @param {string} mark
   * @param {Limits} limits
   */
  async #put(condition, mark, limits) {
    const w = condition.ifMatch || condition.ifNoneMatch ? 1 : undefined;
    const request = {
      method: "PUT",
      target: keyTarget(this.#key, { ttl: duration(this.#ttl), w }),
      headers: { ...writeHeaders(condition), "Content-Type": this.#value.type + mark },
      body: this.#value.body,
      read: readWriteResult,
      repeatable: true,
      // A renewal that meets a silent node must have time left for another one.
      attemptTimeout: Math.min(ATTEMPT_TIMEOUT, Math.max(this.#ttl / 6, 0.25)),
    };
    return (await this.#hedger.send(request, limits)).result;
  }
}

/**
 * @param {unknown} error
 * @returns {undefined}
 */
function ignoreFailedCondition(error) {
  if (!(error instanceof ConditionFailedError)) throw error;
}
