// Declares the public API, against which the source is type-checked. All times are in seconds.

/** In a string, the lone surrogates U+DC80 to U+DCFF stand for the bytes of a key that are not UTF-8. */
export type Key = string | Uint8Array;
export type Value = string | Uint8Array;

export interface ClientOptions {
  /** The default is MANGROVE_ENDPOINTS, or else 127.0.0.1:7710. */
  endpoints?: string | readonly string[];
  /** The default is MANGROVE_TOKEN. */
  token?: string;
  /** The path of a PEM file with the only certificates to trust. The default is MANGROVE_CA. */
  ca?: string;
  /** The path of a PEM file with a client certificate. The default is MANGROVE_CLIENT_CERT. */
  cert?: string;
  /** The path of its private key, unless that is in the same file. Without `cert`, the default is MANGROVE_CLIENT_KEY. */
  key?: string;
  /** Limits the retries of a request, and the wait for the response to a write. The default is 10. */
  timeout?: number;
  /** Replaces the global `fetch`, for example to use a proxy. `ca`, `cert` and `key` are then ignored. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface ReadOptions {
  r?: number | "quorum" | "all";
  /** The result is no older than this context token. */
  context?: string;
}

export interface WriteOptions {
  w?: number | "quorum" | "all" | "two-zones";
  /** The write replaces exactly the values that this context token covers. */
  context?: string;
  /** A condition is an `etag`, several of them, or "*" for any value. */
  ifMatch?: string | readonly string[];
  ifNoneMatch?: string | readonly string[];
}

export interface Entry {
  readonly key: string;
  readonly value: Uint8Array;
  /** The value as UTF-8, with U+FFFD in place of invalid bytes. */
  readonly text: string;
  readonly etag: string;
  readonly contentType: string;
  readonly expires?: Date;
  readonly siblings: number;
  /** Only `get` sets this, and only if the key has no other siblings. */
  readonly context?: string;
}

export interface WriteResult {
  etag?: string;
  context?: string;
  /** The number of values that the key now has. */
  siblings: number;
}

/** `reset` means that changes may have been missed. `staleness` is absent if the node does not know it. */
export type WatchEvent =
  | { type: "put"; key: string; entry: Entry }
  | { type: "delete"; key: string }
  | { type: "reset" }
  | { type: "synced" | "heartbeat"; staleness?: number; stale: boolean }
  | { type: "disconnected"; error: MangroveError };

/** A watch reconnects by itself, and throws `RejectedError` if a node refuses it. Leaving the loop closes it. */
export interface Watch extends AsyncIterable<WatchEvent> {
  close(): void;
}

/** A map from full keys to values. It keeps the process alive until it is closed. */
export interface Mirror<V = string> extends ReadonlyMap<string, V> {
  /** The mirror has every write that a majority had this many seconds ago. It is infinite if that is unknown. */
  readonly age: number;
  /** Whether the mirror is disconnected or reloading, or its node is cut off or has not synced yet. */
  readonly stale: boolean;
  /** The reason why the mirror is disconnected. */
  readonly error?: MangroveError;
  /** Returns a copy that does not change. */
  snapshot(): Map<string, V>;
  /** Stops the updates. The values remain readable. */
  close(): void;
}

/** A registration keeps the process alive until it is closed. */
export interface Registration {
  /** The reason why the last renewal or the final delete failed. */
  readonly error?: MangroveError;
  /** Stops the renewals and deletes the key. If the delete fails, `error` is set, and the key expires. */
  close(): Promise<void>;
}

export class Client {
  constructor(options?: ClientOptions);
  /** Returns the latest value, if there is one. */
  get(key: Key, options?: ReadOptions): Promise<Entry | undefined>;
  /** Returns all concurrent values, the latest first. To merge them, `put` a value with the result's `context`. */
  siblings(key: Key, options?: ReadOptions): Promise<{ entries: Entry[]; context?: string }>;
  put(key: Key, value: Value, options?: WriteOptions & { ttl?: number; contentType?: string }): Promise<WriteResult>;
  delete(key: Key, options?: WriteOptions): Promise<WriteResult>;
  /** Adds to a 64-bit counter, and returns its value on this node. `ttl` applies only if the key has none yet. */
  increment(key: Key, amount?: number | bigint, options?: { ttl?: number; w?: WriteOptions["w"] }): Promise<bigint>;
  /** Yields the entries below a prefix in the order of their keys, and fetches pages as it needs them. */
  list(prefix?: Key): AsyncGenerator<Entry, void>;
  /** Streams all later changes. With `initial`, the current values come first, and again after each `reset`. */
  watch(prefix?: Key, options?: { initial?: boolean }): Promise<Watch>;
  /** Loads a prefix, and keeps it current. Loading fails after `timeout`, by default 30, without progress. */
  mirror<Binary extends boolean = false>(
    prefix: Key,
    options?: { binary?: Binary; timeout?: number },
  ): Promise<Mirror<Binary extends true ? Uint8Array : string>>;
  /** Stores a value, and renews it three times per `ttl`, by default 30, until the registration is closed. */
  register(key: Key, value: Value, options?: { ttl?: number }): Promise<Registration>;
}

export class MangroveError extends Error {
  /** The node's problem type, such as `bad-ttl`. */
  readonly type?: string;
  readonly status?: number;
}
/** No node could serve the request in time. A write was not stored. */
export class UnavailableError extends MangroveError {}
/** The write may have been stored. Read the key before you repeat it. */
export class OutcomeUnknownError extends MangroveError {}
/** The write was stored, but on fewer members than `w` requires so far. */
export class TooFewCopiesError extends MangroveError {}
/** The node refused the request, and stored nothing. */
export class RejectedError extends MangroveError {}
/** The access token is missing or invalid, or does not allow the request. */
export class AccessDeniedError extends RejectedError {}
/** The condition `ifMatch` or `ifNoneMatch` was not met. */
export class ConditionFailedError extends RejectedError {}
