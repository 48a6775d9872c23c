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
  if (seconds === Infinity) return () => {};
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
 * Waits for the network. It rejects after this time, or with the reason of a signal that is aborted.
 *
 * A late timer shows that the event loop was blocked, so the wait then makes up for that time. Even a punctual timer
 * lets the loop read its sockets once more.
 * @template T
 * @param {number} seconds
 * @param {Promise<T>} promise
 * @param {(AbortSignal | undefined)[]} signals
 * @returns {Promise<T>}
 */
export function within(seconds, promise, ...signals) {
  return new Promise((resolve, reject) => {
    const endsAt = now() + seconds;
    let stopTimer = startTimer(seconds, () => {
      const expire = () => fail(new TimeoutError(`nothing arrived for ${seconds.toFixed(1)} s`));
      stopTimer = startTimer(Math.min(now() - endsAt, seconds), expire);
    });
    const removers = signals.map((signal) => onAbort(signal, () => fail(signal?.reason)));
    const cleanUp = () => {
      stopTimer();
      for (const remove of removers) remove();
    };
    /** @param {unknown} error */
    const fail = (error) => {
      cleanUp();
      reject(error);
    };
    promise.then((value) => {
      cleanUp();
      resolve(value);
    }, fail);
  });
}

/**
 * Returns early if a signal is aborted.
 * @param {number} seconds
 * @param {(AbortSignal | undefined)[]} signals
 */
export function sleep(seconds, ...signals) {
  let stopTimer = () => {};
  const elapsed = new Promise((resolve) => {
    stopTimer = startTimer(seconds, () => resolve(undefined));
  });
  return within(Infinity, elapsed, ...signals).catch(stopTimer);
}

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
