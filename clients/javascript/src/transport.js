// Chooses a route for each request, and retries where that is safe.
//
// A probe is a request for `/readyz`, which shows whether a route works and risks no write. A search probes all
// endpoints.

/** @import * as api from "../index.js" */
/** @import { Attempt, Request } from "./exchange.js" */
import { AccessDeniedError, CutOffError, MangroveError, UnavailableError } from "./errors.js";
import { ATTEMPT_TIMEOUT, Exchanger, Route } from "./exchange.js";
import { defaultLogger } from "./log.js";
import { Settings } from "./settings.js";
import { backoff, now, Semaphore, sleep, within } from "./time.js";
import { readBody } from "./wire.js";

/** @typedef {Map<string, MangroveError>} Errors */
/** @typedef {{route: Route, error?: MangroveError}} Probe Its route is a fallback if the node is not ready. */
/** @typedef {api.CallOptions & {retryFor?: number, stop?: AbortSignal}} Limits `stop` prevents further rounds. */

// All times are in seconds.
const PROBE_INTERVAL = 1;
const RELOAD_INTERVAL = 1;
const FALLBACK_SEARCH_INTERVAL = 2;
const SAME_ROUTE_RETRIES = 5;
// The nodes are probed if a clean-up takes longer than this.
const CLEAN_UP_PROBE_DELAY = 0.1;
// The wait for it ends after the first of these times if no node responds, and otherwise after the second.
const CLEAN_UP_TIME_OFFLINE = 0.8;
const CLEAN_UP_TIME_MAX = 5;
const PROBE = { method: "GET", target: "/readyz", read: readBody, repeatable: true };

/** @param {number} timeout */
function checkTimeout(timeout) {
  if (Number.isFinite(timeout) && timeout > 0) return timeout;
  throw new TypeError("the timeout must be a positive number of seconds");
}

export class Transport {
  #settings;
  #exchanger;
  #connectionsMax;
  #closed = new AbortController();
  #searchedAt = -Infinity;
  #reloadedAt = -Infinity;
  /** @type {Map<string, Promise<Probe>>} All requests share a probe while it runs. */
  #probes = new Map();
  /** @type {Map<string, Semaphore>} */
  #permits = new Map();
  // The first request sets the URL.
  #route = new Route("");

  /** @param {api.ClientOptions} options */
  constructor(options) {
    const { timeout = 10, connectionsMax = 32, logger = defaultLogger } = options;
    if (!(connectionsMax >= 1)) throw new TypeError("connectionsMax must be at least 1");
    this.timeout = checkTimeout(timeout);
    this.logger = logger;
    this.closed = this.#closed.signal;
    this.#settings = new Settings(options, logger);
    this.#exchanger = new Exchanger(this.#settings, timeout, this.closed);
    this.#connectionsMax = connectionsMax;
  }

  close() {
    this.#closed.abort(new MangroveError("the client is closed"));
    this.#settings.close();
  }

  /**
   * Tries all routes in rounds, until one works or a limit is reached.
   * @template T
   * @param {Request<T>} request
   * @param {Limits} limits
   */
  async send(request, { timeout, signal, stop, retryFor = timeout ?? this.timeout } = {}) {
    await this.#settings.load();
    this.#route.url ||= this.#settings.urls[0];
    for (const [name, value] of Object.entries({ ...request.headers, Authorization: this.#settings.token })) {
      if (value && /[^ -~]/.test(value)) throw new TypeError(`the header ${name} must be printable ASCII`);
    }
    const startedAt = now();
    const deadline = startedAt + (timeout === undefined ? Infinity : checkTimeout(timeout));
    const endsAt = startedAt + retryFor;
    /** @type {Errors} */
    const errors = new Map();
    let rounds = 0;
    do {
      const earlierErrors = [...errors];
      // Later rounds wait longer, in case the nodes are slow rather than dead.
      const wait = Math.min(this.timeout, Math.max(request.attemptTimeout ?? ATTEMPT_TIMEOUT, (now() - startedAt) / 2));
      const attempt = { wait, deadline, signal };
      const current = this.currentRoute();
      // Most requests end at the current route, and never start this generator.
      const others = this.#alternatives(current, attempt, errors, request.isStream && !rounds);
      const next = async () => (await others.next()).value;
      for (let route = current.hasFailed ? await next() : current; route; route = await next()) {
        try {
          const sentAt = now();
          const result = await this.#attempt(route, request, attempt, endsAt);
          this.#adopt(route, current);
          return { result, route, sentAt };
        } catch (error) {
          // The refusal of a scoped follower is final only once all endpoints have given it.
          if (error instanceof AccessDeniedError && isOutsideScope(error)) {
            errors.set(route.url, error);
            if (!this.#settings.urls.every((url) => isOutsideScope(errors.get(url)))) continue;
          }
          if (!(error instanceof UnavailableError)) {
            this.#adopt(route, current);
            throw error;
          }
          errors.set(route.url, error);
          if (now() >= deadline) break;
        }
      }
      // The deadline has cut this round short, so the previous one has the real causes.
      if (now() >= deadline) for (const [url, error] of earlierErrors) errors.set(url, error);
      await sleep(Math.min(backoff(rounds++), endsAt - now()), stop, signal, this.closed);
      signal?.throwIfAborted();
      this.closed.throwIfAborted();
    } while (now() < endsAt && !stop?.aborted);
    const causes = [...errors.values()];
    const failures = causes.filter((error) => !isOutsideScope(error));
    const cause = failures.find((error) => error.type) ?? failures[0] ?? causes[0];
    throw new UnavailableError(causes.map((error) => error.message).join("; "), { ...cause, cause });
  }

  /**
   * Tries only the endpoint that is `offset` places after the current one, without a probe.
   * @template T
   * @param {Request<T>} request
   * @param {number} offset
   * @param {AbortSignal} signal
   */
  async sendDirectly(request, offset, signal) {
    const { urls } = this.#settings;
    const sentAt = now();
    const route = new Route(urls[(urls.indexOf(this.#route.url) + offset) % urls.length]);
    route.isFallback = this.#route.isFallback;
    route.respondedAt = sentAt;
    const attempt = { wait: request.attemptTimeout ?? ATTEMPT_TIMEOUT, deadline: Infinity, signal };
    return { result: await this.#attempt(route, request, attempt, sentAt), sentAt };
  }

  /** Returns the route that worked last. If that is a fallback, a background task looks for a better one. */
  currentRoute() {
    if (this.#route.isFallback && now() - this.#searchedAt > FALLBACK_SEARCH_INTERVAL) {
      this.#searchedAt = now();
      this.#leaveFallback();
    }
    return this.#route;
  }

  /**
   * Waits for tasks that delete keys, within the time that a program has to stop.
   * @param {Promise<unknown>} ended
   */
  async waitForCleanUp(ended) {
    const startedAt = now();
    const done = ended.then(() => true);
    /** @param {number} seconds */
    const hasEndedAfter = (seconds) => within(startedAt + seconds - now(), done).catch(() => false);
    if (await hasEndedAfter(CLEAN_UP_PROBE_DELAY)) return;
    for (const url of this.#settings.urls) this.#probe(url, { wait: ATTEMPT_TIMEOUT, deadline: Infinity }, false);
    if (!(await hasEndedAfter(CLEAN_UP_TIME_OFFLINE)) && this.#exchanger.answeredAt >= startedAt) {
      await hasEndedAfter(CLEAN_UP_TIME_MAX);
    }
  }

  async #leaveFallback() {
    const previous = this.#route;
    const { value: best } = await this.#search({ wait: ATTEMPT_TIMEOUT, deadline: Infinity }, new Map()).next();
    if (best && !best.isFallback) this.#adopt(best, previous);
  }

  /**
   * @param {Route} route
   * @param {Route} previous
   */
  #adopt(route, previous) {
    // A request that ends late must not undo the choice that another has made meanwhile.
    if (this.#route !== previous && !this.#route.hasFailed) return;
    if (route.url !== this.#route.url) this.logger.info?.(`The client moves from ${this.#route.url} to ${route.url}.`);
    this.#route = route;
  }

  /**
   * @param {Route} current
   * @param {Attempt} attempt
   * @param {Errors} errors
   * @param {boolean} isEager After a refusal, also of another request, it tries the next endpoint before any probe.
   */
  async *#alternatives(current, attempt, errors, isEager = false) {
    const { urls } = this.#settings;
    if (isEager && current.wasRefused && !current.isFallback) {
      yield new Route(urls[(urls.indexOf(current.url) + 1) % urls.length]);
    }
    yield* this.#search(attempt, errors);
  }

  /**
   * @template T
   * @param {Route} route
   * @param {Request<T>} request
   * @param {Attempt} attempt
   * @param {number} endsAt
   */
  async #attempt(route, request, attempt, endsAt) {
    if (request.isStream) return this.#exchange(route, request, attempt);
    if (request.isUrgent) {
      await this.#check(route, request.repeatable, attempt);
      return this.#exchange(route, request, attempt);
    }
    const permit = this.#permits.get(route.url) ?? new Semaphore(this.#connectionsMax);
    this.#permits.set(route.url, permit);
    if (!(await permit.acquire(endsAt - now(), attempt.signal))) {
      throw new UnavailableError(`all ${this.#connectionsMax} connections to ${route.url} are busy`);
    }
    try {
      await this.#check(route, request.repeatable, attempt);
      return await this.#exchange(route, request, attempt);
    } finally {
      permit.release();
    }
  }

  /**
   * Throws if the request should avoid this route.
   * @param {Route} route
   * @param {boolean} repeatable
   * @param {Attempt} attempt
   */
  async #check(route, repeatable, attempt) {
    if (route.hasFailed) throw new UnavailableError(`${route.url} has failed another request`);
    // A pooled connection to a dead machine would accept the write, whose outcome would then be unknown.
    const isIdle = !repeatable && now() - route.respondedAt > PROBE_INTERVAL;
    if (!isIdle && !(route.isSuspect && !route.isFallback && now() - route.probedAt > PROBE_INTERVAL)) return;
    const { route: probed, error } = await this.#probe(route.url, attempt, false);
    if (probed.hasFailed) throw error;
    route.respondedAt = route.probedAt = now();
    route.isSuspect = false;
    // The request itself finds out if the node is cut off, and then tries a balancer's other nodes.
    if (error && !(error instanceof CutOffError) && !route.isFallback) {
      route.hasFailed = true;
      throw error;
    }
  }

  /**
   * @template T
   * @param {Route} route
   * @param {Request<T>} request
   * @param {Attempt} attempt
   */
  async #exchange(route, request, attempt) {
    let shouldClose = false;
    for (let retries = 0; ; retries++) {
      const { token } = this.#settings;
      try {
        return await this.#exchanger.exchange(route, request, attempt, shouldClose);
      } catch (error) {
        if (error instanceof AccessDeniedError) this.#settings.reload();
        const hasNewToken = error instanceof AccessDeniedError && this.#settings.token !== token;
        // The endpoint may be a balancer, which has other nodes.
        shouldClose = error instanceof CutOffError;
        if (!(shouldClose || hasNewToken) || retries === SAME_ROUTE_RETRIES) throw error;
      }
    }
  }

  /**
   * Yields the ready nodes of the majority as they respond, and then the other live nodes as fallbacks. A node that
   * has just lacked a majority is yielded among the fallbacks even if it is ready.
   * @param {Attempt} attempt
   * @param {Errors} errors
   * @returns {AsyncGenerator<Route, void>}
   */
  async *#search(attempt, errors) {
    // The failure may be due to a replaced member, CA or client certificate.
    if (now() - this.#reloadedAt > RELOAD_INTERVAL) {
      this.#reloadedAt = now();
      this.#settings.reload();
    }
    const pending = new Map(this.#settings.urls.map((url) => [url, this.#probe(url, attempt, this.#route.isFallback)]));
    // The request may end at its deadline before this generator is resumed.
    for (const [url, probe] of pending) probe.then(({ error }) => error && !errors.has(url) && errors.set(url, error));
    const doubtedUrl = this.#route.lacksMajority ? this.#route.url : undefined;
    const fallbacks = [];
    while (pending.size) {
      const { route, error } = await Promise.race(pending.values());
      pending.delete(route.url);
      if (!error && route.url !== doubtedUrl) yield route;
      else if (error && route.hasFailed) errors.set(route.url, error);
      else if (route.url === this.#route.url) fallbacks.unshift(route);
      else fallbacks.push(route);
    }
    yield* fallbacks;
  }

  /**
   * Starts or joins a probe, which continues even if this attempt gives up on it.
   * @param {string} url
   * @param {Attempt} attempt
   * @param {boolean} shouldClose
   * @returns {Promise<Probe>}
   */
  #probe(url, { wait, deadline, signal }, shouldClose) {
    const probe = this.#probes.get(url) ?? this.#runProbe(url, wait, shouldClose);
    this.#probes.set(url, probe);
    return within(Math.min(wait, deadline - now()), probe, signal).catch(() => ({
      route: Object.assign(new Route(url), { hasFailed: true }),
      error: new UnavailableError(`${url} did not respond`),
    }));
  }

  /**
   * @param {string} url
   * @param {number} wait
   * @param {boolean} shouldClose
   * @returns {Promise<Probe>}
   */
  async #runProbe(url, wait, shouldClose) {
    const route = new Route(url);
    try {
      await this.#exchanger.exchange(route, PROBE, { wait, deadline: Infinity }, shouldClose);
      // `fetch` frees the connection for the next request only in a later turn of the event loop.
      await sleep(0);
      return { route };
    } catch (error) {
      // A proxy may expose only the paths below /v1.
      if (!(error instanceof UnavailableError)) return { route };
      route.isFallback = true;
      // An error without a type does not come from a node.
      route.hasFailed = !error.type;
      if (route.hasFailed && this.#route.url === url) this.#route.hasFailed = true;
      return { route, error };
    } finally {
      route.probedAt = now();
      this.#probes.delete(url);
    }
  }
}

/** @param {{type?: string} | undefined} error */
export function isOutsideScope(error) {
  return error?.type === "outside-scope";
}
