// Takes, renews and releases a lease, which is a lock or a waiter's ticket.
//
// A lease is a key with a TTL, whose value is unique to its holder. A majority decides each write of it. After a write
// without a confirmation, a linearizable read shows whose value the key has.

/** @import * as api from "../index.js" */
/** @import { LeaseRequests } from "./lease-requests.js" */
import {
  ConditionFailedError,
  LockHeldError,
  LockLostError,
  MangroveError,
  OutcomeUnknownError,
  TooFewCopiesError,
  UnavailableError,
} from "./errors.js";
import { now, within } from "./time.js";
import * as wire from "./wire.js";

/**
 * A write that a majority has confirmed. Its TTL has started no earlier than `sentAt`.
 * @typedef {{fence: bigint, sentAt: number}} Grant
 */
/**
 * The ETag of this holder's value, or the entry of another holder. A free key has neither.
 * @typedef {{ownEtag?: string, other?: api.Entry}} KeyState
 */

// A lease is renewed once this share of its TTL has passed since its last confirmed write was sent.
export const RENEWAL_SHARE = 0.25;
// The number of writes in one attempt to take, renew or release the lease.
const WRITES_MAX = 3;
const HOLDER_CHARACTERS_MAX = 200;
const UNSUPPORTED = "the cluster does not decide conditions, which a lock needs; upgrade all members";

/**
 * Returns whether the key may have this holder's value. Even a condition may fail because of its earlier write.
 * @param {unknown} error
 */
function isUnconfirmed(error) {
  return [OutcomeUnknownError, TooFewCopiesError, ConditionFailedError].some((Kind) => error instanceof Kind);
}

/** @param {unknown} error */
export const isTransient = (error) => error instanceof UnavailableError || isUnconfirmed(error);

/** One program's claim to a key. It does not create the key once `stopped` is aborted. */
export class Lease {
  #requests;
  #stopped;
  /** @type {KeyState | undefined} It is undefined while the last write has no confirmation. */
  #state = {};
  /** @type {Promise<unknown> | undefined} */
  #creation;

  /**
   * @param {LeaseRequests} requests
   * @param {string} key
   * @param {string} value
   * @param {AbortSignal} stopped
   */
  constructor(requests, key, value, stopped) {
    this.key = key;
    this.value = value;
    this.ttl = requests.ttl;
    this.name = `lock "${wire.encodeKey(key)}"`;
    this.#requests = requests;
    this.#stopped = stopped;
  }

  /** The entry of another holder, if the last read has found one. */
  get other() {
    return this.#state?.other;
  }

  /**
   * Throws `LockHeldError` if another program has the key, or if the node has a key below `unlessPrefix`.
   * @param {string} [unlessPrefix]
   */
  acquire(unlessPrefix) {
    let wasRefused = false;
    const acquireOnce = async () => {
      const wasKnown = this.#state !== undefined;
      const { ownEtag, other } = this.#state ?? (await this.refresh(this.#stopped));
      if (!wasKnown && (other || (wasRefused && !ownEtag))) throw this.heldError();
      try {
        // If an earlier write has stored the value, a renewal supplies the fencing token that was lost.
        return await (ownEtag ? this.#replace(ownEtag, this.#stopped) : this.#create(unlessPrefix));
      } catch (error) {
        if (error instanceof ConditionFailedError) wasRefused = !ownEtag;
        throw error;
      }
    };
    return repeatIfUnconfirmed(acquireOnce).catch((error) => {
      throw error instanceof ConditionFailedError ? this.heldError() : error;
    });
  }

  /**
   * Throws `LockLostError` if the key no longer has this holder's value.
   * @param {AbortSignal} signal
   */
  renew(signal) {
    return repeatIfUnconfirmed(async () => {
      const { ownEtag } = this.#state ?? (await this.refresh(signal));
      if (!ownEtag) throw new LockLostError(`the ${this.name} was deleted or overwritten, or has expired early`);
      return this.#replace(ownEtag, signal);
    });
  }

  /** Deletes the key if it has this holder's value. */
  async release() {
    // A creation in flight could otherwise arrive after the delete. The condition of a late renewal fails.
    if (this.#creation) await within(WRITES_MAX * this.#requests.timeout, this.#creation).catch(() => {});
    // A balancer's other nodes may work, although one attempt has reached none.
    const retriesEndAt = now() + 2 * this.#requests.timeout;
    for (let attempts = 1; ; attempts++) {
      try {
        return await repeatIfUnconfirmed(() => this.#releaseOnce());
      } catch (error) {
        if (!(error instanceof UnavailableError) || attempts === WRITES_MAX || now() >= retriesEndAt) throw error;
      }
    }
  }

  /**
   * @param {AbortSignal} [signal]
   * @returns {Promise<KeyState>}
   */
  async refresh(signal) {
    const entry = await this.#requests.read(this.key, "linearizable", signal);
    this.#state = entry?.text === this.value ? { ownEtag: entry.etag } : { other: entry };
    return this.#state;
  }

  heldError() {
    const text = this.other?.text.slice(0, HOLDER_CHARACTERS_MAX);
    const holder = text === undefined ? "other programs in turn" : JSON.stringify(text);
    return new LockHeldError(`the ${this.name} is held by ${holder}`);
  }

  async #releaseOnce() {
    const { ownEtag } = this.#state ?? (await this.refresh());
    if (!ownEtag) return;
    this.#state = undefined;
    const target = this.#requests.target(this.key, { w: "quorum" });
    const headers = wire.writeHeaders({ ifMatch: ownEtag });
    await this.#requests.sendHedged({ method: "DELETE", target, headers, read: wire.readBody, repeatable: false });
  }

  /**
   * Sends no copies, because one that waits at a paused node would succeed again after the release.
   * @param {string} [unlessPrefix]
   */
  #create(unlessPrefix) {
    const condition = { "If-None-Match": "*", "Mangrove-Unless-Prefix": unlessPrefix && wire.encodeKey(unlessPrefix) };
    this.#state = undefined;
    const creation = this.#requests.sendOnce({ ...this.#putRequest(condition), withdrawn: this.#stopped }).then(
      (outcome) => this.#record(outcome),
      (error) => {
        if (!isUnconfirmed(error)) this.#state = {};
        throw error;
      },
    );
    this.#creation = creation;
    return creation;
  }

  /**
   * @param {string} etag
   * @param {AbortSignal} signal
   */
  async #replace(etag, signal) {
    signal.throwIfAborted();
    this.#state = undefined;
    return this.#record(
      await this.#requests.sendHedged(this.#putRequest(wire.writeHeaders({ ifMatch: etag })), signal),
    );
  }

  /** @param {Record<string, string | undefined>} condition */
  #putRequest(condition) {
    const { body, type } = wire.encodeValue(this.value);
    const headers = { ...condition, "Content-Type": type };
    const target = this.#requests.target(this.key, { ttl: wire.duration(this.ttl), w: "quorum" });
    return { method: "PUT", target, headers, body, read: wire.readWriteResult, repeatable: false };
  }

  /**
   * @param {{result: api.WriteResult, sentAt: number}} outcome
   * @returns {Grant}
   */
  #record({ result: { etag, fence }, sentAt }) {
    this.#state = etag ? { ownEtag: etag } : undefined;
    if (fence === undefined) throw new MangroveError(UNSUPPORTED);
    return { fence, sentAt };
  }
}

/**
 * @template T
 * @param {() => Promise<T>} step
 */
async function repeatIfUnconfirmed(step) {
  for (let writes = 1; ; writes++) {
    try {
      return await step();
    } catch (error) {
      if (!isUnconfirmed(error) || writes === WRITES_MAX) throw error;
    }
  }
}
