// Chooses an endpoint for each request, and retries where that is safe.
//
// A route is an endpoint together with the decision whether its node must reach a majority. A fallback is a route
// without that requirement. A probe is a request for `/readyz`, which shows whether a route works and risks no write.
// A repeatable request may be sent again even if a node may have executed it.
// A refusal is a connection that fails without a timeout. After one, also of another request, an eager request tries
// the next endpoint before any probe.

/** @import * as api from "../index.js" */
import {
  CutOffError,
  connectionError,
  MangroveError,
  OutcomeUnknownError,
  responseError,
  UnavailableError,
} from "./errors.js";
import { backoff, now, sleep, TimeoutError, within } from "./time.js";
import { readBody, readText } from "./wire.js";

/**
 * @typedef {{url: string, isFallback?: boolean, respondedAt: number, hasFailed?: boolean, wasRefused?: boolean}} Route
 */
/** @typedef {Map<string, MangroveError>} Errors */
/**
 * @template T
 * @typedef {{method: string, target: string, read: (response: Response) => Promise<T>, repeatable: boolean,
 *   headers?: Record<string, string | undefined>, body?: Uint8Array<ArrayBuffer>, attemptTimeout?: number,
 *   isEager?: boolean}} Request
 */

// All times are in seconds.
export const ATTEMPT_TIMEOUT = 2;
const PROBE_AFTER_IDLE = 1;
const FALLBACK_PROBE_INTERVAL = 2;
const UPLOAD_BYTES_PER_SECOND_MIN = 4000;
const CUT_OFF_RETRIES = 5;
const PROBE = { method: "GET", target: "/readyz", read: readBody, repeatable: true };

/** @param {string} endpoint */
function parseEndpoint(endpoint) {
  if (endpoint.includes("@")) throw new TypeError("an endpoint must not contain credentials; use an access token");
  if (!/^(https?:\/\/[^/?#]+|[^/?#]+:\d+)(\/[^?#]*)?$/i.test(endpoint)) {
    throw new TypeError(`the endpoint "${endpoint}" is neither host:port nor an HTTP or HTTPS URL`);
  }
  return new URL(endpoint.includes("://") ? endpoint : `http://${endpoint}`).href.replace(/\/+$/, "");
}

export class Transport {
  #urls;
  #authorization;
  #tlsFiles;
  #fetch;
  #timeout;
  #probedAt = -Infinity;
  /** @type {Route} */
  #route;

  /** @param {api.ClientOptions} options */
  constructor(options) {
    const env = globalThis.process?.env ?? {};
    const {
      endpoints = env.MANGROVE_ENDPOINTS ?? "127.0.0.1:7710",
      token = env.MANGROVE_TOKEN,
      cert = env.MANGROVE_CLIENT_CERT,
      key = options.cert === undefined ? env.MANGROVE_CLIENT_KEY : undefined,
      timeout = 10,
    } = options;
    const list = typeof endpoints === "string" ? endpoints.split(",") : endpoints;
    this.#urls = list.flatMap((endpoint) => (endpoint.trim() ? parseEndpoint(endpoint.trim()) : []));
    if (!this.#urls.length) throw new TypeError("the list of endpoints is empty");
    if (!(Number.isFinite(timeout) && timeout > 0))
      throw new TypeError("the timeout must be a positive number of seconds");
    this.#authorization = token ? `Bearer ${token.trim()}` : undefined;
    if (key && !cert) throw new TypeError("a private key needs its client certificate");
    const ca = options.ca ?? env.MANGROVE_CA;
    this.#tlsFiles = this.#urls.some((url) => url.startsWith("https:")) && (ca || cert) && { ca, cert, key };
    this.#fetch = options.fetch;
    this.#timeout = timeout;
    this.#route = { url: this.#urls[0], respondedAt: -Infinity };
  }

  /**
   * Tries all routes in rounds, until one works, the time is up or `stop` is aborted.
   * @template T
   * @param {Request<T>} request
   * @param {AbortSignal} [stop]
   */
  async send(request, stop, timeout = this.#timeout) {
    for (const [name, value] of Object.entries({ ...request.headers, Authorization: this.#authorization })) {
      if (value && /[^ -~]/.test(value)) throw new TypeError(`the header ${name} must be printable ASCII`);
    }
    if (this.#tlsFiles && !this.#fetch) {
      const { fetchWithCertificates } = await import("./private-ca.js");
      this.#fetch ??= fetchWithCertificates(this.#tlsFiles);
    }
    const startedAt = now();
    /** @type {Errors} */
    const errors = new Map();
    let rounds = 0;
    do {
      // Later rounds wait longer, in case the nodes are slow rather than dead.
      const wait = Math.min(
        this.#timeout,
        Math.max(request.attemptTimeout ?? ATTEMPT_TIMEOUT, (now() - startedAt) / 2),
      );
      const current = this.currentRoute();
      for await (const route of this.#candidates(current, wait, errors, request.isEager && !rounds)) {
        try {
          const sentAt = now();
          const result = await this.#attempt(route, request, wait);
          this.#adopt(route, current);
          return { result, route, sentAt };
        } catch (error) {
          if (!(error instanceof UnavailableError)) {
            this.#adopt(route, current);
            throw error;
          }
          errors.set(route.url, error);
        }
      }
      await sleep(Math.min(backoff(rounds++), startedAt + timeout - now()), stop);
    } while (now() < startedAt + timeout && !stop?.aborted);
    const causes = [...errors.values()];
    const cause = causes.find((error) => error.type) ?? causes[0];
    throw new UnavailableError(causes.map((error) => error.message).join("; "), { ...cause, cause });
  }

  /** Returns the route that worked last. If that is a fallback, a background task looks for a better one. */
  currentRoute() {
    if (this.#route.isFallback && now() - this.#probedAt > FALLBACK_PROBE_INTERVAL) {
      this.#probedAt = now();
      this.#leaveFallback();
    }
    return this.#route;
  }

  async #leaveFallback() {
    const { value: best } = await this.#probeAll(ATTEMPT_TIMEOUT, new Map()).next();
    if (best && !best.isFallback && this.#route.isFallback) this.#route = best;
  }

  /**
   * @param {Route} route
   * @param {Route} previous
   */
  #adopt(route, previous) {
    // A request that ends late must not undo the choice that another has made meanwhile.
    if (this.#route === previous || this.#route.hasFailed) this.#route = route;
  }

  /**
   * @param {Route} current
   * @param {number} wait
   * @param {Errors} errors
   */
  async *#candidates(current, wait, errors, isEager = false) {
    if (!current.hasFailed) yield current;
    if (isEager && current.wasRefused && !current.isFallback) {
      yield { url: this.#urls[(this.#urls.indexOf(current.url) + 1) % this.#urls.length], respondedAt: -Infinity };
    }
    yield* this.#probeAll(wait, errors);
  }

  /**
   * Yields the ready nodes of the majority as they respond, and then the other live nodes as fallbacks.
   * @param {number} wait
   * @param {Errors} errors
   * @returns {AsyncGenerator<Route, void>}
   */
  async *#probeAll(wait, errors) {
    /**
     * @param {string} url
     * @returns {Promise<Route>}
     */
    const probe = (url) =>
      this.#probe({ url, respondedAt: -Infinity }, wait).then(
        (isReady) => ({ url, isFallback: !isReady, respondedAt: now() }),
        (error) => {
          errors.set(url, error);
          return { url, hasFailed: true, respondedAt: -Infinity };
        },
      );
    const pending = new Map(this.#urls.map((url) => [url, probe(url)]));
    const fallbacks = [];
    while (pending.size) {
      const route = await Promise.race(pending.values());
      pending.delete(route.url);
      if (route.hasFailed) continue;
      if (!route.isFallback) yield route;
      else if (route.url === this.#route.url) fallbacks.unshift(route);
      else fallbacks.push(route);
    }
    yield* fallbacks;
  }

  /**
   * Returns whether the node is ready, and throws if no node responds.
   * @param {Route} route
   * @param {number} wait
   */
  async #probe(route, wait) {
    try {
      await this.#exchange(route, PROBE, wait, this.#route.isFallback && !route.isFallback);
      // `fetch` frees the connection for the next request only in a later turn of the event loop.
      await sleep(0);
      return true;
    } catch (error) {
      // A proxy may expose only the paths below /v1.
      if (!(error instanceof UnavailableError)) return true;
      if (!error.type) throw error;
      return false;
    }
  }

  /**
   * @template T
   * @param {Route} route
   * @param {Request<T>} request
   * @param {number} wait
   */
  async #attempt(route, request, wait) {
    // A pooled connection to a dead machine would accept the write, whose outcome would then be unknown.
    if (!request.repeatable && now() - route.respondedAt > PROBE_AFTER_IDLE) await this.#probe(route, wait);
    // The endpoint may be a balancer, which has other nodes.
    for (let retries = 0; ; retries++) {
      try {
        return await this.#exchange(route, request, wait, retries > 0);
      } catch (error) {
        if (!(error instanceof CutOffError) || retries === CUT_OFF_RETRIES) throw error;
      }
    }
  }

  /**
   * @template T
   * @param {Route} route
   * @param {Request<T>} request
   * @param {number} wait
   */
  async #exchange(route, request, wait, shouldClose = false) {
    const { method, body, repeatable } = request;
    /** @type {Record<string, string>} */
    const headers = {};
    for (const [name, value] of Object.entries({ ...request.headers, Authorization: this.#authorization })) {
      if (value !== undefined) headers[name] = value;
    }
    if (!route.isFallback) headers["Mangrove-Majority"] = "required";
    // A TCP balancer chooses another node only for a new connection.
    if (shouldClose) headers.Connection = "close";
    const timeout = (repeatable ? wait : this.#timeout) + (body?.length ?? 0) / UPLOAD_BYTES_PER_SECOND_MIN;
    const controller = new AbortController();
    /** @type {RequestInit} */
    const init = { method, headers, body, redirect: "manual", signal: controller.signal };
    try {
      const response = await within(timeout, (this.#fetch ?? fetch)(route.url + request.target, init));
      route.respondedAt = now();
      route.hasFailed = false;
      route.wasRefused = false;
      if (response.ok) return await request.read(response);
      throw responseError(route.url, response, await readText(response), repeatable);
    } catch (error) {
      route.hasFailed = error instanceof OutcomeUnknownError || !(error instanceof MangroveError);
      if (error instanceof MangroveError) throw error;
      route.wasRefused = !(error instanceof TimeoutError);
      controller.abort();
      throw connectionError(route.url, error, repeatable);
    }
  }
}
