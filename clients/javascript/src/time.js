// Provides monotonic time and timers, in seconds.

export const now = () => performance.now() / 1000;

/** @param {number} failures */
export const backoff = (failures) => Math.min(1, 0.1 * 2 ** failures) * (0.5 + Math.random() / 2);

/**
 * `setTimeout` would fire at once if the delay overflowed.
 * @param {number} seconds
 * @param {() => void} callback
 */
export const startTimer = (seconds, callback) =>
  setTimeout(callback, Math.max(0, Math.min(seconds * 1000, 2 ** 31 - 1)));

/**
 * Returns early if the signal is aborted.
 * @param {number} seconds
 * @param {AbortSignal} [signal]
 * @returns {Promise<void>}
 */
export function sleep(seconds, signal) {
  return new Promise((resolve) => {
    const wake = () => {
      clearTimeout(timer);
      signal?.removeEventListener("abort", wake);
      resolve();
    };
    const timer = startTimer(signal?.aborted ? 0 : seconds, wake);
    signal?.addEventListener("abort", wake);
  });
}

export class TimeoutError extends Error {}

/**
 * @template T
 * @param {number} seconds
 * @param {Promise<T>} promise
 * @returns {Promise<T>}
 */
export function within(seconds, promise) {
  return new Promise((resolve, reject) => {
    const timer = startTimer(seconds, () => reject(new TimeoutError(`nothing arrived for ${seconds.toFixed(1)} s`)));
    promise.then(resolve, reject).finally(() => clearTimeout(timer));
  });
}
