// Provides monotonic time and bounded waits, in seconds.

export const now = () => performance.now() / 1000;

/** @param {number} failures */
export const backoff = (failures) => Math.min(1, 0.1 * 2 ** failures) * (0.5 + Math.random() / 2);

/**
 * Returns a function that stops the timer. `setTimeout` can fire a millisecond early, and at once if its delay overflows.
 * @param {number} seconds
 * @param {() => void} callback
 */
function startTimer(seconds, callback) {
  const endsAt = now() + seconds;
  const delay = () => Math.max(0, Math.min((endsAt - now()) * 1000, 2 ** 31 - 1));
  const check = () => {
    if (now() < endsAt) timer = setTimeout(check, delay());
    else callback();
  };
  let timer = setTimeout(check, delay());
  return () => clearTimeout(timer);
}

/** @type {WeakMap<AbortSignal, Set<() => void>>} */
const abortListeners = new WeakMap();

/**
 * Returns a function that removes the listener. Node.js would warn if each of many calls added its own to the signal.
 * @param {AbortSignal | undefined} signal
 * @param {() => void} listener
 */
export function onAbort(signal, listener) {
  if (signal?.aborted) queueMicrotask(listener);
  if (!signal || signal.aborted) return () => {};
  const listeners = abortListeners.get(signal) ?? new Set();
  if (!abortListeners.has(signal)) {
    abortListeners.set(signal, listeners);
    signal.addEventListener("abort", () => {
      for (const notify of listeners) notify();
    });
  }
  listeners.add(listener);
  return () => void listeners.delete(listener);
}

export class TimeoutError extends Error {}

/**
 * Rejects after this time, or with the reason of a signal that is aborted.
 * @template T
 * @param {number} seconds
 * @param {Promise<T>} promise
 * @param {(AbortSignal | undefined)[]} signals
 * @returns {Promise<T>}
 */
export function within(seconds, promise, ...signals) {
  /** @type {(() => void)[]} */
  const cleanups = [];
  return new Promise((resolve, reject) => {
    const stop = startTimer(seconds, () => reject(new TimeoutError(`nothing arrived for ${seconds.toFixed(1)} s`)));
    cleanups.push(stop, ...signals.map((signal) => onAbort(signal, () => reject(signal?.reason))));
    promise.then(resolve, reject);
  }).finally(() => {
    for (const cleanup of cleanups) cleanup();
  });
}

/**
 * Returns early if a signal is aborted.
 * @param {number} seconds
 * @param {(AbortSignal | undefined)[]} signals
 */
export const sleep = (seconds, ...signals) => within(seconds, new Promise(() => {}), ...signals).catch(() => {});

/** Grants its permits in the order in which they were requested. */
export class Semaphore {
  #permits;
  /** @type {Set<() => void>} */
  #waiters = new Set();

  /** @param {number} permits */
  constructor(permits) {
    this.#permits = permits;
  }

  /**
   * Returns false if the time is up or the signal is aborted.
   * @param {number} seconds
   * @param {AbortSignal} [signal]
   */
  async acquire(seconds, signal) {
    if (this.#permits > 0) {
      this.#permits--;
      return true;
    }
    const granted = new AbortController();
    const grant = () => granted.abort(true);
    this.#waiters.add(grant);
    await sleep(seconds, granted.signal, signal);
    this.#waiters.delete(grant);
    return granted.signal.aborted;
  }

  release() {
    const [grant] = this.#waiters;
    if (this.#waiters.delete(grant)) grant();
    else this.#permits++;
  }
}
