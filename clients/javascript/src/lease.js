// Sends the requests that take, renew and release a lock.
//
// A lock is a key with a TTL, whose value is unique to its holder. A majority decides each write of it. After a write
// without a confirmation, a linearizable read shows whose value the key has.

/** @import * as api from "../index.js" */
/** @import { Request } from "./exchange.js" */
/** @import { Reply } from "./fetch.js" */
/** @import { Transport } from "./transport.js" */
import {
  ConditionFailedError,
  LockHeldError,
  LockLostError,
  MangroveError,
  OutcomeUnknownError,
  RejectedError,
  TooFewCopiesError,
} from "./errors.js";
import * as wire from "./wire.js";

/**
 * A write that a majority has confirmed. Its TTL has started no earlier than `sentAt`.
 * @typedef {{fence: bigint, sentAt: number}} Grant
 */
/** @typedef {{text?: string, etag?: string}} KeyState Both are absent if the key is free. */

// All times are in seconds.
const TTL_MIN = 1;
const TTL_MAX = 86_400;
// A node has an eighth of the TTL to respond, within these limits, so that a renewal has time for other nodes.
const RESPONSE_TIMEOUT_MIN = 0.25;
const RESPONSE_TIMEOUT_MAX = 10;
// The node waits for the other members for this share of that time, so that it can still report their silence.
const DECISION_SHARE = 0.8;
// The number of writes in one attempt to take, renew or release the lock.
const WRITES_MAX = 3;
const HOLDER_CHARACTERS_MAX = 200;
const UNSUPPORTED = "the cluster does not decide conditions, which a lock needs; upgrade all members";

/**
 * Returns whether the key may have this holder's value. Even a condition may fail because of its earlier write.
 * @param {unknown} error
 */
export function isUnconfirmed(error) {
  return [OutcomeUnknownError, TooFewCopiesError, ConditionFailedError].some((Kind) => error instanceof Kind);
}

/** One program's claim to a lock. */
export class Lease {
  #transport;
  #key;
  #value;
  #responseTimeout;
  /** @type {KeyState | undefined} It is undefined while the last write has no confirmation. */
  #known = {};

  /**
   * @param {Transport} transport
   * @param {api.Key} key
   * @param {number} ttl
   * @param {string} [holder]
   */
  constructor(transport, key, ttl, holder) {
    if (!(ttl >= TTL_MIN && ttl <= TTL_MAX)) throw new TypeError("the TTL of a lock must be from 1 s to 24 h");
    this.ttl = ttl;
    this.name = `lock "${wire.encodeKey(key)}"`;
    this.#transport = transport;
    this.#key = wire.decodeKey(wire.encodeKey(key));
    const bytes = crypto.getRandomValues(new Uint8Array(16));
    const nonce = Array.from(bytes, (byte) => byte.toString(16).padStart(2, "0")).join("");
    // A read returns a lone surrogate as U+FFFD, and must still equal this value.
    this.#value = `${holder || `process ${globalThis.process?.pid ?? 0}`} ${nonce}`.replace(/\p{Cs}/gu, "\ufffd");
    this.#responseTimeout = Math.min(Math.max(ttl / 8, RESPONSE_TIMEOUT_MIN), RESPONSE_TIMEOUT_MAX, transport.timeout);
  }

  /**
   * Throws `LockHeldError` if another program has the lock.
   * @param {AbortSignal} [signal]
   */
  acquire(signal) {
    return repeatIfUnconfirmed(() => this.#acquireOnce(signal)).catch((cause) => {
      if (!(cause instanceof ConditionFailedError)) throw cause;
      throw new LockHeldError(`the ${this.name} is held by other programs in turn`, { cause });
    });
  }

  /**
   * Throws `LockLostError` if the key no longer has this holder's value.
   * @param {AbortSignal} signal
   */
  renew(signal) {
    return repeatIfUnconfirmed(() => this.#renewOnce(signal));
  }

  /** Deletes the key if it has this holder's value. */
  release() {
    return repeatIfUnconfirmed(() => this.#releaseOnce());
  }

  /** @param {AbortSignal} [signal] */
  async #acquireOnce(signal) {
    const { text, etag } = await this.#takeState(signal);
    if (text !== undefined && text !== this.#value) {
      throw new LockHeldError(`the ${this.name} is held by ${JSON.stringify(text.slice(0, HOLDER_CHARACTERS_MAX))}`);
    }
    // If an earlier write has stored the value, a renewal supplies the fencing token that was lost.
    const grant = await this.#put(etag, signal);
    if (grant) return grant;
    await this.#releaseOnce().catch(() => {});
    throw new MangroveError(UNSUPPORTED);
  }

  /** @param {AbortSignal} signal */
  async #renewOnce(signal) {
    const { text, etag } = await this.#takeState(signal);
    if (text !== this.#value)
      throw new LockLostError(`the ${this.name} was deleted or overwritten, or has expired early`);
    const grant = await this.#put(etag, signal);
    if (grant) return grant;
    throw new MangroveError(UNSUPPORTED);
  }

  async #releaseOnce() {
    const { text, etag } = await this.#takeState();
    if (text !== this.#value) return;
    const target = this.#target({ w: "quorum" });
    const headers = wire.writeHeaders({ ifMatch: etag });
    await this.#send({ method: "DELETE", target, headers, read: wire.readWriteResult, repeatable: false });
  }

  /**
   * Returns the key's state. The next call reads it again, unless a write is confirmed before.
   * @param {AbortSignal} [signal]
   * @returns {Promise<KeyState>}
   */
  async #takeState(signal) {
    const known = this.#known;
    this.#known = undefined;
    if (known) return known;
    const target = this.#target({ r: "linearizable" });
    /** @param {Reply} response */
    const read = (response) => wire.readEntry(this.#key, response);
    try {
      return (await this.#send({ method: "GET", target, read, repeatable: true }, signal)).result;
    } catch (error) {
      if (error instanceof RejectedError && error.type === "key-not-found") return {};
      throw error;
    }
  }

  /**
   * Creates the key, or replaces the version `etag`. Returns nothing if no majority has decided the write.
   * @param {string | undefined} etag
   * @param {AbortSignal} [signal]
   * @returns {Promise<Grant | undefined>}
   */
  async #put(etag, signal) {
    const { body, type } = wire.encodeValue(this.#value);
    const headers = { ...wire.writeHeaders(etag ? { ifMatch: etag } : { ifNoneMatch: "*" }), "Content-Type": type };
    const target = this.#target({ ttl: wire.duration(this.ttl), w: "quorum" });
    const request = { method: "PUT", target, headers, body, read: wire.readWriteResult, repeatable: false };
    const { result, sentAt } = await this.#send(request, signal);
    if (result.etag) this.#known = { text: this.#value, etag: result.etag };
    return result.fence === undefined ? undefined : { fence: result.fence, sentAt };
  }

  /** @param {wire.Query} query */
  #target(query) {
    return wire.keyTarget(this.#key, { ...query, timeout: wire.duration(DECISION_SHARE * this.#responseTimeout) });
  }

  /**
   * Tries each endpoint once.
   * @template T
   * @param {Request<T>} request
   * @param {AbortSignal} [signal]
   */
  #send(request, signal) {
    const urgent = { ...request, isUrgent: true, attemptTimeout: this.#responseTimeout };
    return this.#transport.send(urgent, { retryFor: 0, signal });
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
