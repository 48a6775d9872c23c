// Waits for a lock, renews it in the background, and tells its holder of a loss.

/** @import * as api from "../index.js" */
/** @import { Grant, Lease } from "./lease.js" */
import { LockHeldError, LockLostError, UnavailableError } from "./errors.js";
import { isUnconfirmed } from "./lease.js";
import { Health } from "./log.js";
import { backoff, now, sleep } from "./time.js";

// These shares of the TTL count from when the last confirmed write was sent. The last quarter is the time to stop.
const RENEWAL_SHARE = 0.25;
const LEASE_SHARE = 0.75;
// The pause after a failed renewal is a fiftieth of the TTL, but at most this many seconds.
const RETRY_PAUSE_MAX = 1;

/** @implements {api.Lock} */
export class Lock {
  #lease;
  #logger;
  #closing;
  #health;
  #sentAt;
  #ended = new AbortController();
  /** @type {LockLostError | undefined} */
  #error;
  /** @type {Promise<void> | undefined} */
  #removal;

  /**
   * @param {Lease} lease
   * @param {api.Logger} logger
   * @param {AbortSignal} closing It is aborted when the client begins to close.
   * @param {number} wait
   * @param {AbortSignal} [signal]
   */
  static async acquire(lease, logger, closing, wait, signal) {
    const health = new Health(logger, `The wait for the ${lease.name}`);
    const endsAt = now() + wait;
    for (let attempts = 0; ; attempts++) {
      closing.throwIfAborted();
      signal?.throwIfAborted();
      try {
        const grant = await lease.acquire(signal);
        closing.throwIfAborted();
        health.recover();
        return new Lock(lease, logger, closing, grant);
      } catch (error) {
        const isOutage = error instanceof UnavailableError || isUnconfirmed(error);
        if (!(isOutage || error instanceof LockHeldError) || now() >= endsAt) throw error;
        if (isOutage) health.fail(error);
      }
      await sleep(Math.min(backoff(attempts), endsAt - now()), signal, closing);
    }
  }

  /**
   * @param {Lease} lease
   * @param {api.Logger} logger
   * @param {AbortSignal} closing
   * @param {Grant} grant
   */
  constructor(lease, logger, closing, grant) {
    this.fence = grant.fence;
    this.signal = this.#ended.signal;
    this.#lease = lease;
    this.#logger = logger;
    this.#closing = closing;
    this.#health = new Health(logger, `The ${lease.name}`);
    this.#sentAt = grant.sentAt;
    this.#watchLease();
    this.#keepRenewing();
  }

  get held() {
    // The key of a closed client is left to its TTL, because the holder may still be working.
    if (this.#closing.aborted) this.#lose(new LockLostError(`the client of the ${this.#lease.name} is closed`));
    if (this.#remaining(LEASE_SHARE) <= 0) {
      const cause = this.#health.error ? `: ${this.#health.error.message}` : "";
      this.#lose(new LockLostError(`no renewal of the ${this.#lease.name} was confirmed in time${cause}`));
    }
    return !this.signal.aborted;
  }

  get error() {
    return this.held ? undefined : this.#error;
  }

  check() {
    if (!this.held) throw this.signal.reason;
  }

  // Programs pass this function as a callback.
  release = () => {
    if (this.held) this.#ended.abort(new LockLostError(`the ${this.#lease.name} is released`));
    this.#removal ??= this.#lease.release().catch((error) => {
      this.#logger.warn(`The ${this.#lease.name} was not released, and will expire: ${error.message}`);
    });
    return this.#removal;
  };

  /** @param {number} share */
  #remaining(share) {
    return this.#sentAt + share * this.#lease.ttl - now();
  }

  /** Runs beside the renewals, because one of them may hang. */
  async #watchLease() {
    while (this.held) await sleep(this.#remaining(LEASE_SHARE), this.signal, this.#closing);
  }

  async #keepRenewing() {
    await sleep(this.#remaining(RENEWAL_SHARE), this.signal);
    while (this.held) {
      try {
        const { sentAt } = await this.#lease.renew(this.signal);
        // The holder may already have seen the loss, so a late confirmation does not count.
        if (!this.held) return;
        this.#sentAt = sentAt;
        this.#health.recover();
        await sleep(this.#remaining(RENEWAL_SHARE), this.signal);
      } catch (error) {
        if (error instanceof LockLostError) this.#lose(error);
        if (!this.held) return;
        this.#health.fail(error);
        await sleep(Math.min(this.#lease.ttl / 50, RETRY_PAUSE_MAX), this.signal);
      }
    }
  }

  /** @param {LockLostError} error */
  #lose(error) {
    if (this.signal.aborted) return;
    this.#error = error;
    this.#ended.abort(error);
    this.#logger.warn(`A lock is lost: ${error.message}`);
  }
}
