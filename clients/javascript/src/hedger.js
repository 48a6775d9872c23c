// Hedges requests: while one has no response, copies of it go out on other connections.
//
// A balancer hides which node is silent, so the client cannot avoid that node. It can only try often enough.

/** @import { Request } from "./exchange.js" */
/** @import { Limits, Transport } from "./transport.js" */
import { RejectedError, UnavailableError } from "./errors.js";
import { ATTEMPT_TIMEOUT } from "./exchange.js";
import { now, onAbort, sleep } from "./time.js";
import { isOutsideScope } from "./transport.js";

// The seconds between two copies stay within these limits.
const INTERVAL_MIN = 0.1;
const INTERVAL_MAX = 10;
const COPIES_MAX = 16;

/** Sends a copy every `interval`, or every two response times if the nodes are slow. */
export class Hedger {
  #transport;
  #interval;
  #responseTime = 0;

  /**
   * @param {Transport} transport
   * @param {number} interval
   */
  constructor(transport, interval) {
    this.#transport = transport;
    this.#interval = Math.max(interval, INTERVAL_MIN);
  }

  /**
   * Works like `Transport.send`, and returns the first result with the time at which its request was sent.
   * @template T
   * @param {Request<T>} request
   * @param {Limits} limits
   */
  async send(request, limits) {
    limits.signal?.throwIfAborted();
    const ended = new AbortController();
    const { signal } = ended;
    const removeListener = onAbort(limits.signal, () => ended.abort(limits.signal?.reason));
    const interval = Math.min(Math.max(this.#interval, 2 * this.#responseTime), INTERVAL_MAX);
    /** @type {Promise<{result: T, sentAt: number}>} */
    const first = new Promise((resolve, reject) => {
      this.#send(request, { ...limits, signal }).then(resolve, reject);
      const sendCopies = async () => {
        for (let number = 1; number <= COPIES_MAX; number++) {
          await sleep(interval, signal);
          if (signal.aborted) return;
          this.#transport.sendDirectly(request, number, signal).then(resolve, (error) => {
            // A node has answered, so the first request need not continue.
            if (error instanceof RejectedError && !isOutsideScope(error)) reject(error);
          });
        }
      };
      sendCopies();
    });
    try {
      const outcome = await first;
      this.recordResponse(outcome.sentAt);
      return outcome;
    } finally {
      removeListener();
      ended.abort();
    }
  }

  /** @param {number} sentAt */
  recordResponse(sentAt) {
    this.#responseTime = now() - sentAt;
  }

  /**
   * @template T
   * @param {Request<T>} request
   * @param {Limits & {signal: AbortSignal}} limits
   */
  async #send(request, limits) {
    const endsAt = now() + (request.attemptTimeout ?? ATTEMPT_TIMEOUT);
    try {
      return await this.#transport.send(request, limits);
    } catch (error) {
      if (!(error instanceof UnavailableError) || now() >= endsAt) throw error;
      // The request may only have joined an earlier probe of a silent node, which left no time for copies.
      return this.#transport.sendDirectly(request, 0, limits.signal).catch((later) => {
        throw later instanceof UnavailableError ? error : later;
      });
    }
  }
}
