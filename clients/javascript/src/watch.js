// Streams the changes below a prefix, across reconnections.

/** @import * as api from "../index.js" */
/** @import { Route } from "./exchange.js" */
/** @import { Reply } from "./fetch.js" */
/** @import { Transport } from "./transport.js" */
import { connectionError, UnavailableError } from "./errors.js";
import { backoff, now, onAbort, sleep, TimeoutError } from "./time.js";
import { decodeKey, MESSAGE_BYTES_MAX, parseEntry, readChunks, target } from "./wire.js";

// A connection that has lasted this many seconds is reopened without a delay.
const STABLE_AFTER = 2;
// A stale node gets this many seconds to recover once a majority is reachable. Right after a partition, the majority
// lacks that node's writes.
const RECOVERY_GRACE = 5;
// The node's clock is assumed to be slower than the client's by at most this fraction.
const CLOCK_DRIFT_MAX = 0.001;

/** Bounds the time that the events of one connection spend in transit and in buffers. */
class StreamClock {
  // This is the earliest time at which the node can have opened the stream. It advances slowly to absorb drift.
  #origin;
  #updatedAt;
  #setupTime;
  /** The latest time at which the node can have sent the last heartbeat. */
  heardAt = now();

  /** @param {number} requestedAt */
  constructor(requestedAt) {
    this.#origin = requestedAt;
    this.#updatedAt = requestedAt;
    this.#setupTime = now() - requestedAt;
  }

  /**
   * Returns the delay of an event that the node sent this long after it opened the stream.
   * @param {unknown} elapsedMs
   */
  delay(elapsedMs) {
    const time = now();
    this.heardAt = time;
    if (typeof elapsedMs !== "number") return 0;
    const elapsed = elapsedMs / 1000;
    this.#origin = Math.min(this.#origin + (time - this.#updatedAt) * CLOCK_DRIFT_MAX, time - elapsed);
    this.#updatedAt = time;
    this.heardAt = Math.min(time, this.#origin + elapsed + this.#setupTime);
    return time - elapsed - this.#origin;
  }
}

/** @implements {api.Watch} */
export class Watch {
  #transport;
  #target;
  #initial;
  #lastId = "";
  #closed = new AbortController();
  /** @type {{response: Reply, route: Route, clock: StreamClock} | undefined} */
  #connection;
  #detach;

  /**
   * @param {Transport} transport
   * @param {api.Key} prefix
   * @param {boolean} initial
   * @param {boolean} isMirror A mirror asks for no renewals, and for no metadata so that it loads in fewer round trips.
   */
  constructor(transport, prefix, initial, isMirror = false) {
    this.#transport = transport;
    this.#initial = initial;
    this.#target = target("/v1/watch", {
      prefix,
      values: "text",
      heartbeat: "1s",
      initial: initial ? "true" : undefined,
      metadata: isMirror ? "false" : undefined,
      renewals: isMirror ? "false" : undefined,
    });
    this.#detach = onAbort(transport.closed, () => this.close());
  }

  get heardAt() {
    return this.#connection?.clock.heardAt ?? -Infinity;
  }

  /** @param {import("./transport.js").Limits} limits */
  async connect(limits = {}) {
    const headers = { "Last-Event-ID": this.#lastId || undefined };
    const request = { method: "GET", target: this.#target, headers, read: checkEventStream, repeatable: true };
    const stop = this.#closed.signal;
    const { result, route, sentAt } = await this.#transport.send({ ...request, isStream: true }, { ...limits, stop });
    this.#connection = { response: result, route, clock: new StreamClock(sentAt) };
    if (stop.aborted) this.close();
    return this.#connection;
  }

  /** @param {AbortSignal} [signal] */
  closeOn(signal) {
    const removeListener = onAbort(signal, () => this.close());
    onAbort(this.#closed.signal, removeListener);
  }

  close() {
    this.#closed.abort();
    this.#detach();
    // The signal does not reach a body that has no reader yet.
    this.#connection?.response.close();
  }

  [Symbol.asyncIterator]() {
    return this.events(false);
  }

  /**
   * @param {boolean} survivesRefusal Reports a refusal as `disconnected` too, because a token may be replaced.
   * @returns {AsyncGenerator<api.WatchEvent, void>}
   */
  async *events(survivesRefusal) {
    const { signal } = this.#closed;
    try {
      for (let failures = 0; !signal.aborted; failures++) {
        const startedAt = now();
        try {
          const hasGap = !this.#connection && !this.#lastId && !this.#initial;
          const { response, route, clock } = this.#connection ?? (await this.connect());
          if (hasGap) yield { type: "reset" };
          yield* this.#read(response, route, clock);
        } catch (error) {
          if (signal.aborted) return;
          if (!(error instanceof UnavailableError || survivesRefusal)) throw error;
          yield { type: "disconnected", error: /** @type {api.MangroveError} */ (error) };
        }
        this.#connection = undefined;
        if (now() - startedAt > STABLE_AFTER) failures = 0;
        if (failures) await sleep(backoff(failures), signal);
      }
    } finally {
      this.close();
    }
  }

  /**
   * @param {Reply} response
   * @param {Route} route
   * @param {StreamClock} clock
   */
  async *#read(response, route, clock) {
    let inSnapshot = false;
    let isStale = true;
    let neededAt = now();
    try {
      for await (const fields of readMessages(readChunks(response, this.#closed.signal))) {
        const event = parseEvent(fields, clock);
        if (event?.type === "reset") inSnapshot = this.#initial;
        if (event?.type === "synced") inSnapshot = false;
        // An interrupted snapshot cannot be resumed.
        this.#lastId = inSnapshot ? "" : (fields.id ?? this.#lastId);
        if (this.#closed.signal.aborted) return;
        if (event) yield event;
        if (event && "stale" in event) isStale = event.stale;
        if (!route.isFallback || this.#transport.currentRoute().isFallback) {
          neededAt = now();
        } else if (isStale && !inSnapshot && now() - neededAt > RECOVERY_GRACE) {
          throw new UnavailableError("the watch is moving to a node in the majority");
        }
      }
      throw new UnavailableError(`${route.url} ended the watch`);
    } catch (error) {
      if (error instanceof UnavailableError) throw error;
      // After any failure but silence, the same node is tried first, because only it can resume the watch.
      route.hasFailed ||= error instanceof TimeoutError;
      throw connectionError(route.url, error, true);
    }
  }
}

/** @param {Reply} response */
async function checkEventStream(response) {
  if (response.headers.get("Content-Type")?.startsWith("text/event-stream")) return response;
  throw new Error("the response is not an event stream");
}

/**
 * Yields the fields of each complete server-sent event. A node sends each field on a single line.
 * @param {AsyncIterable<Uint8Array>} chunks
 */
async function* readMessages(chunks) {
  const decoder = new TextDecoder();
  /** @type {Record<string, string>} */
  let fields = {};
  let pending = "";
  for await (const chunk of chunks) {
    const text = decoder.decode(chunk, { stream: true });
    pending += text;
    if (pending.length > MESSAGE_BYTES_MAX) throw new Error("an event is too long");
    if (!text.includes("\n")) continue;
    const lines = pending.split(/\r?\n/);
    pending = lines.pop() ?? "";
    for (const line of lines) {
      const field = /^(event|id|data)(?:: ?|$)/.exec(line);
      if (field) fields[field[1]] = line.slice(field[0].length);
      if (line) continue;
      yield fields;
      fields = {};
    }
  }
}

/**
 * @param {Record<string, string>} fields
 * @param {StreamClock} clock
 * @returns {api.WatchEvent | undefined}
 */
function parseEvent({ event: type, data }, clock) {
  switch (type) {
    case "put": {
      const entry = parseEntry(JSON.parse(data));
      return { type, key: entry.key, entry };
    }
    case "delete":
      return { type, key: decodeKey(JSON.parse(data).key) };
    case "reset":
      return { type };
    case "synced":
    case "heartbeat": {
      const { staleness_ms, stale, elapsed_ms } = JSON.parse(data);
      const delay = clock.delay(elapsed_ms);
      return { type, staleness: typeof staleness_ms === "number" ? staleness_ms / 1000 + delay : undefined, stale };
    }
    case "cut": {
      const { reason, detail } = JSON.parse(data);
      throw new UnavailableError(`the node ended the watch: ${detail}`, { type: reason });
    }
  }
}
