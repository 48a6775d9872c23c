// Reports what happens in the background, where no caller could catch an error.

/** @import * as api from "../index.js" */
import { now } from "./time.js";

const REPEAT_INTERVAL = 60;

/**
 * It has no `info`, because the console would mix that into the program's output.
 * @type {api.Logger}
 */
export const defaultLogger = { warn: (message) => console.warn(`mangrove: ${message}`) };

/** The last error of a task that keeps retrying. It logs a lasting failure once a minute. */
export class Health {
  /** @type {api.MangroveError | undefined} */
  error;
  #logger;
  #subject;
  #loggedAt = -Infinity;

  /**
   * @param {api.Logger} logger
   * @param {string} subject
   */
  constructor(logger, subject) {
    this.#logger = logger;
    this.#subject = subject;
  }

  /** @param {unknown} cause */
  fail(cause) {
    const error = /** @type {api.MangroveError} */ (cause);
    if (error.name !== this.error?.name || now() - this.#loggedAt > REPEAT_INTERVAL) {
      this.#loggedAt = now();
      this.#logger.warn(`${this.#subject} has failed: ${error.message}`);
    }
    this.error = error;
  }

  recover() {
    if (this.error) this.#logger.info?.(`${this.#subject} works again.`);
    this.error = undefined;
  }
}
