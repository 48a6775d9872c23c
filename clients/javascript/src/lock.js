// Renews a lock in the background, and tells its holder of a loss.

/** @import * as api from "../index.js" */
/** @import { Grant } from "./lease.js" */
/** @import { Transport } from "./transport.js" */
/** @import { Waiter } from "./waiter.js" */
import { LockLostError } from "./errors.js";
import { RENEWAL_SHARE } from "./lease.js";
import { Health } from "./log.js";
import { now, sleep } from "./time.js";

// This share of the TTL counts from when the last confirmed write was sent. The last quarter is the time to stop.
const LEASE_SHARE = 0.75;
// The pause after a failed renewal is a fiftieth of the TTL, but at most this many seconds.
const RETRY_PAUSE_MAX = 1;

/** @implements {api.Lock} */
export class Lock {
  #lease;
  #waiterLeft;
  #transport;
  #closing;
  #health;
  #sentAt;
  #ended = new AbortController();
  /** @type {LockLostError | undefined} */
  #error;
  /** @type {Promise<void> | undefined} */
  #removal;

  /**
   * @param {Transport} transport
   * @param {Waiter} waiter
   * @param {AbortSignal} closing It is aborted when the client begins to close.
   * @param {Grant} grant
   */
  constructor(transport, { lease, left }, closing, grant) {
    this.fence = grant.fence;
    this.signal = this.#ended.signal;
    this.#lease = lease;
    this.#waiterLeft = left;
    this.#transport = transport;
    this.#closing = closing;
    this.#health = new Health(transport.logger, `The ${lease.name}`);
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
    this.#removal ??= this.#remove();
    return this.#removal;
  };

  async #remove() {
    await this.#lease.release().catch((error) => {
      this.#transport.logger.warn(`The ${this.#lease.name} was not released, and will expire: ${error.message}`);
    });
    await this.#transport.waitForCleanUp(this.#waiterLeft);
  }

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
    this.#transport.logger.warn(`A lock is lost: ${error.message}`);
  }
}
