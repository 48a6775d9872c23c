// Declares the public API, against which the source is type-checked. All times are in seconds.

/** In a string, the lone surrogates U+DC80 to U+DCFF stand for the bytes of a key that are not UTF-8. */
export type Key = string | Uint8Array;
export type Value = string | Uint8Array;

export interface ClientOptions {
  /** The default is MANGROVE_ENDPOINTS, the endpoints of an access file, or else 127.0.0.1:7710. */
  endpoints?: string | readonly string[];
  /** The default is MANGROVE_TOKEN. */
  token?: string;
  /**
   * The path of a file with a token, or of an access file. Without a token, the default is MANGROVE_TOKEN_FILE.
   * The first request reads all files, and they are read again after a failure.
   */
  tokenFile?: string;
  /** The path of a PEM file with the only certificates to trust. The default is MANGROVE_CA. */
  ca?: string;
  /** The path of a PEM file with a client certificate. The default is MANGROVE_CLIENT_CERT. */
  cert?: string;
  /** The path of its private key, unless that is in the same file. Without `cert`, the default is MANGROVE_CLIENT_KEY. */
  key?: string;
  /** Limits the retries of a request, and the wait for the response to a write. The default is 10. */
  timeout?: number;
  /** Limits the concurrent requests to one node. The default is 32. */
  connectionsMax?: number;
  /** Receives the failures of background tasks. The default is `console.warn`. */
  logger?: Logger;
  /** Sends the requests, for example through a proxy. `ca`, `cert` and `key` are then ignored. */
  fetch?: (url: string, init: RequestInit) => Promise<Response>;
}

export interface Logger {
  warn(message: string): void;
  info?(message: string): void;
}

export interface CallOptions {
  /** Limits all waits of each request that the call sends. */
  timeout?: number;
  /** Makes the call throw the signal's reason. A write may then have been stored. */
  signal?: AbortSignal;
}

export interface ReadOptions extends CallOptions {
  /** With "linearizable", the result reflects every conditional write that an earlier request has seen. */
  r?: number | "quorum" | "all" | "linearizable";
  /** The result is no older than this context token. */
  context?: string;
}

export interface UpdateOptions extends CallOptions {
  w?: number | "quorum" | "all" | "two-zones";
}

export interface WriteOptions extends UpdateOptions {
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
  /** Only `get` sets this. A write with it, or with `ifMatch: etag`, keeps the key's other siblings. */
  readonly context?: string;
}

export interface WriteResult {
  etag?: string;
  context?: string;
  /** The number of values that the key now has. */
  siblings: number;
  /** The fencing token of a conditional write that a majority has decided. It rises with each write of a key. */
  fence?: bigint;
}

/** A method's name and arguments. With `field` or `element`, a get, put or delete applies to a hash or a set. */
export interface Operation extends Pick<WriteOptions, "context" | "ifMatch" | "ifNoneMatch"> {
  op: "get" | "put" | "delete" | "increment" | "expire";
  key: Key;
  value?: Value;
  amount?: number | bigint;
  ttl?: number | null;
  contentType?: string;
  field?: Key;
  element?: Key;
}

/** The outcome of one operation. A get sets `entry` if it finds a value, and an increment sets `count`. */
export interface BatchResult {
  error?: MangroveError;
  entry?: Entry;
  count?: bigint;
  etag?: string;
  context?: string;
  fence?: bigint;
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

export interface MirrorOptions<V, Binary extends boolean = false> {
  binary?: Binary;
  /** Converts each text, or the bytes with `binary`. If it throws, the key keeps its last value. */
  decode?(raw: Binary extends true ? Uint8Array : string): V;
  /** The values of the keys that the store lacks. With this option, the mirror also starts during an outage. */
  defaults?: Readonly<Record<string, V>> | ReadonlyMap<string, V>;
  /** Runs after each change that follows the start. If it returns a promise, the next change waits for that. */
  onChange?(key: string, value: V | undefined): unknown;
  /** Loading fails after this time without progress. The default is 30. */
  timeout?: number;
}

/** A map from full keys to values. It keeps the process alive until it is closed. */
export interface Mirror<V = string> extends ReadonlyMap<string, V> {
  /** The mirror has every write that a majority had this many seconds ago. It is infinite if that is unknown. */
  readonly age: number;
  /** Whether the mirror is disconnected, reloading or stalled, or its node is cut off or has not synced yet. */
  readonly stale: boolean;
  /** The reason why the mirror is disconnected. */
  readonly error?: MangroveError;
  /** The keys whose current value cannot be decoded, with the reasons. */
  readonly decodeErrors: ReadonlyMap<string, unknown>;
  /** Returns a copy that does not change. */
  snapshot(): Map<string, V>;
  /** Stops the updates. The values remain readable. */
  close(): void;
}

/** A registration keeps the process alive until it is closed. */
export interface Registration {
  /** The reason why the last write or the final delete failed, or why the key has expired. */
  readonly error?: MangroveError;
  /** Stores a new value. During an outage, it sets `error` and leaves the write to the renewals. */
  update(value: Value): Promise<void>;
  /** Stops the renewals and deletes its value. If the delete fails, `error` is set, and the value expires. */
  close(): Promise<void>;
}

export interface LockOptions {
  /** The lock expires this long after its last renewal. It is from 1 s to 24 h, and 15 by default. */
  ttl?: number;
  /** Limits the wait for other programs, or for the end of an outage. 0 means a single attempt. */
  wait?: number;
  /** Names this program in the key's value. The default is the process ID. */
  holder?: string;
  /** Ends the wait, and makes the call throw the signal's reason after its clean-up. It does not affect a held lock. */
  signal?: AbortSignal;
}

/** A lock keeps the process alive until it is released or lost. */
export interface Lock {
  /** The fencing token, which exceeds that of every earlier holder. Renewals do not change it. */
  readonly fence: bigint;
  /** Is aborted with a `LockLostError` when the lock is lost or released. Pass it to the work that needs the lock. */
  readonly signal: AbortSignal;
  /** Whether the lock is neither released nor lost. It reads the clock, so it is also right after a pause. */
  readonly held: boolean;
  /** The reason why the lock was lost. */
  readonly error?: LockLostError;
  /** Throws `LockLostError` unless the lock is held. It sends no request. */
  check(): void;
  /** Stops the renewals and deletes its value. If the delete fails, a warning is logged, and the value expires. */
  release(): Promise<void>;
}

export class Client {
  constructor(options?: ClientOptions);
  /** Returns the latest value, if there is one. */
  get(key: Key, options?: ReadOptions): Promise<Entry | undefined>;
  /** Returns all concurrent values, the latest first. To merge them, `put` a value with the result's `context`. */
  siblings(key: Key, options?: ReadOptions): Promise<{ entries: Entry[]; context?: string }>;
  put(key: Key, value: Value, options?: WriteOptions & { ttl?: number; contentType?: string }): Promise<WriteResult>;
  delete(key: Key, options?: WriteOptions): Promise<WriteResult>;
  /** Deletes all keys below a prefix, which must not be empty. It is not atomic. `undoId` is for `mangrove undo`. */
  deletePrefix(prefix: Key, options?: UpdateOptions): Promise<{ keys: number; undoId?: string }>;
  /** Adds to a 64-bit counter, and returns its value on this node. `ttl` applies only if the key has none yet. */
  increment(key: Key, amount?: number | bigint, options?: UpdateOptions & { ttl?: number }): Promise<bigint>;
  /** Sets the key's TTL, or removes it if `ttl` is null. Returns whether the key exists. */
  expire(key: Key, ttl: number | null, options?: UpdateOptions): Promise<boolean>;
  getField(key: Key, field: Key, options?: Omit<ReadOptions, "context">): Promise<Uint8Array | undefined>;
  /** Returns all fields of a hash. A missing key has none. */
  fields(key: Key, options?: Omit<ReadOptions, "context">): Promise<Map<string, Uint8Array>>;
  putField(key: Key, field: Key, value: Value, options?: UpdateOptions): Promise<WriteResult>;
  deleteField(key: Key, field: Key, options?: UpdateOptions): Promise<WriteResult>;
  hasElement(key: Key, element: Key, options?: Omit<ReadOptions, "context">): Promise<boolean>;
  /** Returns all elements of a set. A missing key has none. */
  elements(key: Key, options?: Omit<ReadOptions, "context">): Promise<Set<string>>;
  addElement(key: Key, element: Key, options?: UpdateOptions): Promise<WriteResult>;
  deleteElement(key: Key, element: Key, options?: UpdateOptions): Promise<WriteResult>;
  /** Runs operations in order, in one request. Each can fail by itself, so check the `error` of each result. */
  batch(operations: Iterable<Operation>, options?: UpdateOptions): Promise<BatchResult[]>;
  /** Yields the entries below a prefix in the order of their keys, and fetches pages as it needs them. */
  list(prefix?: Key, options?: CallOptions): AsyncGenerator<Entry, void>;
  /** Yields only the keys. With a `delimiter`, each folder appears once, and ends with that delimiter. */
  keys(prefix?: Key, options?: CallOptions & { delimiter?: Key }): AsyncGenerator<string, void>;
  /**
   * Streams all later changes. With `initial`, the current values come first, and again after each `reset`.
   * Iterate over the result, or await it first to know that the watch is open. `signal` also closes an open watch.
   */
  watch(prefix?: Key, options?: CallOptions & { initial?: boolean }): Promise<Watch> & AsyncIterable<WatchEvent>;
  /** Loads a prefix, and keeps it current. */
  mirror<Binary extends boolean = false, V = Binary extends true ? Uint8Array : string>(
    prefix: Key,
    options?: MirrorOptions<V, Binary>,
  ): Promise<Mirror<V>>;
  /**
   * Stores a value, and renews it three times per `ttl`, by default 30, until the registration is closed.
   * With `startOffline`, an outage sets the registration's `error`, and the value is stored once a node responds.
   */
  register(key: Key, value: Value, options?: { ttl?: number; startOffline?: boolean }): Promise<Registration>;
  /**
   * Takes a lock, and renews it four times per `ttl` until it is released or lost. Waiters get it in the order of their
   * arrival. A call that fails or is aborted deletes what it has stored. During an outage, that may remain for one TTL.
   */
  lock(key: Key, options?: LockOptions): Promise<Lock>;
  /** Runs `work` with a lock, and releases it afterwards. Throws `LockLostError` if the lock was lost meanwhile. */
  withLock<T>(key: Key, work: (lock: Lock) => T | Promise<T>, options?: LockOptions): Promise<T>;
  /** Closes the client's mirrors, watches, registrations and connections, and loses its locks. Later requests fail. */
  close(): Promise<void>;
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
/** The quota of a prefix has no room for the write. The message has the prefix, its usage and its limit. */
export class QuotaExceededError extends RejectedError {}
/** Another program had the lock at the end of the wait, or was ahead in its queue. The message names a holder. */
export class LockHeldError extends MangroveError {}
/** The holder can no longer rely on its lock, and must stop its work. */
export class LockLostError extends MangroveError {}
