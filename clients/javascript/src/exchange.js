// Sends one request to one node, and records on its route what the outcome says about that node.

/** @import { Reply } from "./fetch.js" */
/** @import { Settings } from "./settings.js" */
import { connectionError, MangroveError, OutcomeUnknownError, responseError } from "./errors.js";
import { now, TimeoutError, within } from "./time.js";
import { readText } from "./wire.js";

/**
 * A repeatable request may be sent again even if a node may have executed it. A stream's body outlasts the exchange.
 * An urgent request waits for no free connection, and even as a write for no longer than `attemptTimeout`.
 * Once `withdrawn` is aborted, an attempt in flight continues, but no other starts.
 * @template T
 * @typedef {{method: string, target: string, read: (response: Reply) => Promise<T>, repeatable: boolean,
 *   headers?: Record<string, string | undefined>, body?: Uint8Array<ArrayBuffer>, attemptTimeout?: number,
 *   isStream?: boolean, isUrgent?: boolean, withdrawn?: AbortSignal}} Request
 */
/**
 * `wait` is the time that a node has to respond. No wait lasts beyond `deadline`, or beyond an abort of `signal`.
 * @typedef {{wait: number, deadline: number, signal?: AbortSignal}} Attempt
 */

export const ATTEMPT_TIMEOUT = 2;
const UPLOAD_BYTES_PER_SECOND_MIN = 4000;

/** An endpoint, together with the decision whether its node must reach a majority. A fallback need not. */
export class Route {
  isFallback = false;
  respondedAt = -Infinity;
  probedAt = -Infinity;
  hasFailed = false;
  /** Whether the last exchange failed without a timeout. */
  wasRefused = false;
  /** A route is suspect after a request was abandoned, or after its node closed a connection, as a draining node does. */
  isSuspect = false;
  /** Whether the node found no majority for a request. Its readiness shows that only seconds later. */
  lacksMajority = false;

  /** @param {string} url */
  constructor(url) {
    this.url = url;
  }
}

export class Exchanger {
  #settings;
  #writeTimeout;
  #closed;
  answeredAt = -Infinity;

  /**
   * @param {Settings} settings
   * @param {number} writeTimeout
   * @param {AbortSignal} closed
   */
  constructor(settings, writeTimeout, closed) {
    this.#settings = settings;
    this.#writeTimeout = writeTimeout;
    this.#closed = closed;
  }

  /**
   * @template T
   * @param {Route} route
   * @param {Request<T>} request
   * @param {Attempt} attempt
   * @param {boolean} shouldClose A TCP balancer chooses another node only for a new connection.
   */
  async exchange(route, request, { wait, deadline, signal }, shouldClose) {
    signal?.throwIfAborted();
    request.withdrawn?.throwIfAborted();
    this.#closed.throwIfAborted();
    const { reply, abort } = this.#send(route, request, shouldClose);
    let hasEnded = false;
    const running = this.#receive(route, request, reply, wait, shouldClose).catch((error) => {
      hasEnded = true;
      throw error;
    });
    try {
      const result = await within(deadline - now(), running, signal, this.#closed);
      this.answeredAt = now();
      return result;
    } catch (error) {
      if (hasEnded && error instanceof MangroveError) {
        // An error without a type comes from a proxy.
        if (error.type) this.answeredAt = now();
        route.lacksMajority = error.type === "undecided" || error.type === "outcome-unknown";
        route.hasFailed = route.lacksMajority || error instanceof OutcomeUnknownError;
        throw error;
      }
      // A caller that always gives up before `wait` has passed must still leave a silent node.
      if (hasEnded) {
        route.hasFailed = true;
        route.wasRefused = !(error instanceof TimeoutError);
      } else {
        route.isSuspect = true;
      }
      abort(hasEnded);
      signal?.throwIfAborted();
      throw connectionError(route.url, error, request.repeatable);
    }
  }

  /**
   * @param {Route} route
   * @param {Request<unknown>} request
   * @param {boolean} shouldClose
   */
  #send(route, request, shouldClose) {
    /** @type {Record<string, string>} */
    const headers = {};
    for (const [name, value] of Object.entries(request.headers ?? {})) {
      if (value !== undefined) headers[name] = value;
    }
    if (this.#settings.token) headers.Authorization = `Bearer ${this.#settings.token}`;
    if (!route.isFallback) headers["Mangrove-Majority"] = "required";
    if (shouldClose) headers.Connection = "close";
    return this.#settings.send(route.url, request.target, { method: request.method, headers, body: request.body });
  }

  /**
   * @template T
   * @param {Route} route
   * @param {Request<T>} request
   * @param {Promise<Reply>} reply
   * @param {number} wait
   * @param {boolean} shouldClose
   */
  async #receive(route, request, reply, wait, shouldClose) {
    const { body, repeatable } = request;
    const patience = repeatable || request.isUrgent ? wait : this.#writeTimeout;
    const response = await within(patience + (body?.length ?? 0) / UPLOAD_BYTES_PER_SECOND_MIN, reply);
    route.respondedAt = now();
    route.hasFailed = false;
    route.wasRefused = false;
    route.isSuspect ||= !shouldClose && response.headers.get("Connection")?.toLowerCase() === "close";
    if (response.status >= 200 && response.status < 300) return request.read(response);
    throw responseError(route.url, response, await readText(response), repeatable);
  }
}
