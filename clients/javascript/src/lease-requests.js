// Sends the requests of locks and their queues, within times that suit a TTL. Each tries every endpoint once.

/** @import * as api from "../index.js" */
/** @import { Request } from "./exchange.js" */
/** @import { Transport } from "./transport.js" */
import { ignoreMissingKey } from "./errors.js";
import { Hedger } from "./hedger.js";
import * as wire from "./wire.js";

// A node has an eighth of the lock's TTL to respond, within these limits in seconds, so that a renewal has time for
// other nodes. For a ticket, whose TTL may be shorter, it has at most a quarter of that.
const RESPONSE_TIMEOUT_MIN = 0.25;
const RESPONSE_TIMEOUT_MAX = 10;
// The node waits for the other members for this share of that time, so that it can still report their silence.
const DECISION_SHARE = 0.8;
// A request without a response is sent again after this share of the TTL.
const HEDGE_SHARE = 1 / 32;
const PAGE_KEYS = 1000;

export class LeaseRequests {
  #transport;
  #hedger;

  /**
   * @param {Transport} transport
   * @param {number} ttl
   * @param {number} lockTtl
   */
  constructor(transport, ttl, lockTtl) {
    this.ttl = ttl;
    const timeout = Math.max(lockTtl / 8, RESPONSE_TIMEOUT_MIN);
    this.timeout = Math.min(timeout, ttl / 4, RESPONSE_TIMEOUT_MAX, transport.timeout);
    this.#transport = transport;
    this.#hedger = new Hedger(transport, HEDGE_SHARE * ttl);
  }

  /**
   * @param {string} key
   * @param {wire.Query} query
   */
  target(key, query) {
    return wire.keyTarget(key, { ...query, timeout: wire.duration(DECISION_SHARE * this.timeout) });
  }

  /**
   * @template T
   * @param {Request<T>} request
   * @param {AbortSignal} [signal]
   */
  sendHedged(request, signal) {
    return this.#hedger.send({ ...request, isUrgent: true, attemptTimeout: this.timeout }, { retryFor: 0, signal });
  }

  /**
   * @template T
   * @param {Request<T>} request
   */
  async sendOnce(request) {
    const urgent = { ...request, isUrgent: true, attemptTimeout: this.timeout };
    const outcome = await this.#transport.send(urgent, { retryFor: 0 });
    this.#hedger.recordResponse(outcome.sentAt);
    return outcome;
  }

  /**
   * @param {string} key
   * @param {"linearizable" | undefined} r
   * @param {AbortSignal} [signal]
   */
  read(key, r, signal) {
    const request = readRequest(key, this.target(key, { r }));
    return this.sendHedged(request, signal).then(({ result }) => result, ignoreMissingKey);
  }

  /**
   * Waits until one node has another version than `entry`. If that takes too long, the error has the status 304.
   * @param {api.Entry} entry
   * @param {number} secondsMax
   * @param {AbortSignal} signal
   */
  poll({ key, etag }, secondsMax, signal) {
    const seconds = Math.max(0.001, Math.min(secondsMax, this.#transport.timeout / 2));
    const timeout = seconds + this.timeout;
    const request = {
      ...readRequest(key, wire.keyTarget(key, { wait: wire.duration(seconds) })),
      headers: wire.writeHeaders({ ifNoneMatch: etag }),
      isUrgent: true,
      attemptTimeout: timeout,
    };
    return this.#transport
      .send(request, { retryFor: 0, timeout, signal })
      .then(({ result }) => result, ignoreMissingKey);
  }

  /**
   * @param {string} prefix
   * @param {AbortSignal} signal
   */
  async list(prefix, signal) {
    const entries = [];
    /** @type {string | undefined} */
    let start;
    do {
      const target = wire.target("/v1/kv", { prefix, start, values: "text", limit: PAGE_KEYS });
      const request = { method: "GET", target, read: wire.readEntryPage, repeatable: true };
      const { result } = await this.sendHedged(request, signal);
      entries.push(...result.items);
      start = result.next;
    } while (start);
    return entries;
  }
}

/**
 * @param {string} key
 * @param {string} target
 * @returns {Request<api.Entry>}
 */
function readRequest(key, target) {
  return { method: "GET", target, read: (response) => wire.readEntry(key, response), repeatable: true };
}
