// Keeps a key alive while its process runs.

/** @import * as api from "../index.js" */
/** @import { Transport } from "./transport.js" */
import { now, sleep } from "./time.js";
import { ATTEMPT_TIMEOUT } from "./transport.js";
import { duration, encodeValue, keyTarget, readWriteResult } from "./wire.js";

const RETRY_INTERVAL = 0.5;

/**
 * @param {Transport} transport
 * @param {api.Key} key
 * @param {api.Value} value
 * @param {number} ttl
 * @returns {Promise<api.Registration>}
 */
export async function register(transport, key, value, ttl) {
  const { body, type } = encodeValue(value);
  const deletion = { method: "DELETE", target: keyTarget(key), read: readWriteResult, repeatable: true };
  const renewal = {
    method: "PUT",
    target: keyTarget(key, { ttl: duration(ttl) }),
    headers: { "Content-Type": type },
    body,
    read: readWriteResult,
    repeatable: true,
    // A renewal that meets a silent node must have time left for another one.
    attemptTimeout: Math.min(ATTEMPT_TIMEOUT, Math.max(ttl / 6, 0.25)),
  };
  const closed = new AbortController();
  let dueAt = 0;
  /** @type {string | undefined} */
  let context;
  /** @type {api.MangroveError | undefined} */
  let error;

  async function renew() {
    dueAt = now() + ttl / 3;
    context = (await transport.send(renewal, closed.signal)).result.context;
    error = undefined;
  }

  /** @param {api.MangroveError} cause */
  function recordFailure(cause) {
    error = cause;
    dueAt = now() + RETRY_INTERVAL;
  }

  async function run() {
    for (;;) {
      await sleep(dueAt - now(), closed.signal);
      if (closed.signal.aborted) break;
      await renew().catch(recordFailure);
    }
    // The context token covers the last renewal even on a node that has not received it yet.
    const { result } = await transport.send({ ...deletion, headers: { "Mangrove-Context": context } });
    if (result.siblings) await transport.send(deletion);
    error = undefined;
  }

  await renew();
  const finished = run().catch(recordFailure);
  return {
    get error() {
      return error;
    },
    close() {
      closed.abort();
      return finished;
    },
  };
}
