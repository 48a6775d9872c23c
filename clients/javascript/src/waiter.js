// Waits for a lock in turn with other programs, and leaves nothing behind if the wait stops.

/** @import * as api from "../index.js" */
/** @import { Grant } from "./lease.js" */
/** @import { Transport } from "./transport.js" */
import { LockHeldError, MangroveError, QuotaExceededError, RejectedError } from "./errors.js";
import { isTransient, Lease, RENEWAL_SHARE } from "./lease.js";
import { LeaseRequests } from "./lease-requests.js";
import { Place, TICKET_TTL_MAX, TICKET_TTL_MIN } from "./lock-queue.js";
import { Health } from "./log.js";
import { backoff, now, onAbort, sleep, within } from "./time.js";
import { decodeKey, encodeKey } from "./wire.js";

// All times are in seconds.
const TTL_MIN = 1;
const TTL_MAX = 86_400;
// A waiter without a ticket asks the majority at least this often.
const POLL_TIME_MAX = 5;
// The pause after a write that has lost is from once to twice this time.
const LOSS_PAUSE = 0.1;
// A poll that ends sooner than this is followed by a pause, if it is the third in a row.
const QUICK_POLL_TIME = 0.1;
// A waiter whose token has stopped working waits this long for the token's file to be replaced.
const ROTATION_TIME = 15;
// A waiter tries again this often after a quota has refused the lock, because tickets count towards it.
const QUOTA_RETRIES_MAX = 10;

/** One call's wait for a lock. */
export class Waiter {
  #transport;
  #requests;
  #place;
  #health;
  #stopped = new AbortController();
  #endsAt = Infinity;
  #wasRefused = false;
  /** @type {api.Entry | undefined} The lock's entry as of the last response. */
  #holder;
  #quickPolls = 0;
  #quotaRetries = 0;
  #markLeft = () => {};
  /** @type {Promise<void>} It resolves once the waiter has deleted what it no longer needs, or has failed to. */
  left = new Promise((resolve) => {
    this.#markLeft = resolve;
  });

  /**
   * @param {Transport} transport
   * @param {api.Key} key
   * @param {number} ttl
   * @param {string} [holder]
   */
  constructor(transport, key, ttl, holder) {
    if (!(ttl >= TTL_MIN && ttl <= TTL_MAX)) throw new TypeError("the TTL of a lock must be from 1 s to 24 h");
    const bytes = crypto.getRandomValues(new Uint8Array(16));
    const nonce = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
    // A read returns a lone surrogate as U+FFFD, and must still equal this value.
    const value = `${holder || `process ${globalThis.process?.pid ?? 0}`} ${nonce}`.replace(/\p{Cs}/gu, "\ufffd");
    const { signal } = this.#stopped;
    this.lease = new Lease(new LeaseRequests(transport, ttl, ttl), decodeKey(encodeKey(key)), value, signal);
    this.#transport = transport;
    this.#requests = new LeaseRequests(transport, Math.min(Math.max(ttl, TICKET_TTL_MIN), TICKET_TTL_MAX), ttl);
    this.#place = new Place(this.#requests, this.lease, signal);
    this.#health = new Health(transport.logger, `The wait for the ${this.lease.name}`);
  }

  /**
   * Returns without waiting for the ticket's deletion, but fails only after its clean-up.
   * @param {number} wait
   * @param {(AbortSignal | undefined)[]} signals Each ends the wait with its reason.
   */
  async acquire(wait, ...signals) {
    this.#endsAt = now() + wait;
    const removers = signals.map((signal) => onAbort(signal, () => this.#stopped.abort(signal?.reason)));
    try {
      for (const signal of signals) signal?.throwIfAborted();
      const grant = await within(Infinity, this.#wait(), this.#stopped.signal);
      this.#stopped.signal.throwIfAborted();
      this.#leave(this.#place.ticket);
      return grant;
    } catch (error) {
      this.#leave(this.lease, this.#place.ticket);
      await this.#transport.waitForCleanUp(this.left);
      throw error;
    } finally {
      for (const remove of removers) remove();
    }
  }

  /** @param {(Lease | undefined)[]} leases */
  async #leave(...leases) {
    this.#stopped.abort();
    for (const lease of leases) {
      await lease?.release().catch(({ message }) => {
        const key = encodeKey(lease.key);
        this.#transport.logger.warn(`The key "${key}" may not have been deleted, and will expire: ${message}`);
      });
    }
    this.#markLeft();
  }

  async #wait() {
    let failures = 0;
    let servedAt = -Infinity;
    for (;;) {
      try {
        const grant = await this.#step();
        this.#health.recover();
        if (grant) return grant;
        failures = 0;
        servedAt = now();
      } catch (error) {
        const mayBeRotation = isUnauthorized(error) && now() - servedAt < ROTATION_TIME;
        if (!(isTransient(error) || mayBeRotation) || this.#isOver()) throw error;
        this.#health.fail(error);
        await this.#pause(backoff(failures++));
        if (this.#isOver()) throw error;
      }
    }
  }

  /**
   * Takes the lock, or gets closer to it. It throws `LockHeldError` at the end of the wait.
   * @returns {Promise<Grant | undefined>}
   */
  async #step() {
    const place = this.#place;
    if (!this.#wasRefused) return this.#tryLock(place.isUsable ? place.prefix : undefined);
    if (this.#isOver()) {
      // The error names the current holder.
      await this.lease.refresh(this.#stopped.signal);
      throw this.lease.heldError();
    }
    if (place.isUsable && (now() >= place.renewAt || !place.ahead)) await this.#keepPlace();
    else if (place.isUsable && place.ahead?.length) await this.#waitForPredecessor(place.ahead);
    else return this.#waitAsFirst();
  }

  /** @param {string} [unlessPrefix] */
  async #tryLock(unlessPrefix) {
    try {
      return await this.lease.acquire(unlessPrefix);
    } catch (error) {
      if (error instanceof QuotaExceededError && this.#wasRefused && this.#quotaRetries++ < QUOTA_RETRIES_MAX) {
        this.#place.isUsable = false;
        await this.#place.ticket?.release();
        return;
      }
      if (!(error instanceof LockHeldError) || this.#isOver()) throw error;
      this.#wasRefused = true;
      this.#holder = this.lease.other;
    }
  }

  async #keepPlace() {
    try {
      await (now() >= this.#place.renewAt ? this.#place.renew() : this.#place.findPredecessors());
    } catch (error) {
      if (!(error instanceof RejectedError) || isTransient(error) || isUnauthorized(error)) throw error;
      this.#transport.logger.info?.(`The wait for the ${this.lease.name} continues without a turn: ${error.message}`);
      this.#place.isUsable = false;
    }
  }

  /** @param {api.Entry[]} ahead */
  async #waitForPredecessor(ahead) {
    const last = ahead.length - 1;
    const entry = await this.#poll(ahead[last]);
    if (entry?.text === ahead[last].text) {
      ahead[last] = entry;
      return;
    }
    ahead.pop();
    this.#quickPolls = 0;
    if (ahead.length) await this.#place.findPredecessors();
  }

  async #waitAsFirst() {
    const { lease } = this;
    const { signal } = this.#stopped;
    // Without a version to compare, a poll would wait for the key to exist.
    this.#holder = await (this.#holder ? this.#poll(this.#holder) : this.#requests.read(lease.key, undefined, signal));
    if (this.#holder && this.#holder.text !== lease.value) return;
    if (this.#holder) {
      // An earlier write of this waiter has arrived late.
      this.#holder = undefined;
      await lease.refresh(signal);
    }
    const grant = await this.#tryLock();
    if (!grant) await this.#pause(LOSS_PAUSE * (1 + Math.random()));
    return grant;
  }

  /**
   * Returns the key's entry once it has changed, the ticket is due for renewal, or the wait ends.
   * @param {api.Entry} entry
   */
  async #poll(entry) {
    // A node that refuses polls, or nodes that disagree, must not make the waiter spin.
    if (this.#quickPolls > 2) {
      await this.#pause(Math.min(backoff(this.#quickPolls - 3), RENEWAL_SHARE * this.#requests.ttl));
    }
    const { signal } = this.#stopped;
    const startedAt = now();
    const endsAt = Math.min(this.#endsAt, this.#place.isUsable ? this.#place.renewAt : startedAt + POLL_TIME_MAX);
    try {
      return await this.#requests.poll(entry, endsAt - startedAt, signal);
    } catch (error) {
      if (!(error instanceof MangroveError)) throw error;
    } finally {
      this.#quickPolls = now() - startedAt < QUICK_POLL_TIME ? this.#quickPolls + 1 : 0;
    }
    // The node's copy may be stale.
    return this.#requests.read(entry.key, "linearizable", signal);
  }

  /** @param {number} seconds */
  #pause(seconds) {
    return sleep(Math.min(seconds, this.#endsAt - now()), this.#stopped.signal);
  }

  #isOver() {
    return this.#stopped.signal.aborted || now() >= this.#endsAt;
  }
}

/** @param {unknown} error */
const isUnauthorized = (error) => error instanceof MangroveError && error.status === 401;
