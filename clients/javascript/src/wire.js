// Converts keys, values and results to and from their form in the HTTP API.

/** @import * as api from "../index.js" */
/** @import { Reply } from "./fetch.js" */
import { RejectedError } from "./errors.js";
import { onAbort, within } from "./time.js";

// This allows for the largest value, 16 MiB, even if JSON escapes each of its bytes.
export const MESSAGE_BYTES_MAX = 128 << 20;
export const SILENCE_TIMEOUT = 5;
const ESCAPED_CHARACTER = /%[CD].%[89AB].|%E.(?:%[89AB].){2}|%F.(?:%[89AB].){3}|%../gi;
const EMPTY_OR_DOT_SEGMENT = /(?:^|\/)\.{0,2}(?:\/|$)/;
const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

/** @param {number} byte */
function encodeByte(byte) {
  const character = String.fromCharCode(byte);
  return /[\w.~/-]/.test(character) ? character : `%${byte.toString(16).toUpperCase().padStart(2, "0")}`;
}

/**
 * @param {api.Key} key
 * @returns {string}
 */
export function encodeKey(key) {
  if (key instanceof Uint8Array) return Array.from(key, encodeByte).join("");
  if (typeof key !== "string") throw new TypeError("a key, prefix, field or element must be a string or a Uint8Array");
  return key.replace(/[^\w.~/-]/gu, (character) => {
    const code = character.charCodeAt(0);
    return code < 0x80 || (code >= 0xdc80 && code <= 0xdcff) ? encodeByte(code & 0xff) : encodeURIComponent(character);
  });
}

/** @param {string} encoded */
export function decodeKey(encoded) {
  return encoded.replace(ESCAPED_CHARACTER, (sequence) => {
    try {
      return decodeURIComponent(sequence);
    } catch {
      return sequence.replace(/%(..)/g, (_, hex) => String.fromCharCode(0xdc00 + Number.parseInt(hex, 16)));
    }
  });
}

/** @typedef {Record<string, api.Key | number | undefined>} Query */

/**
 * @param {string} path
 * @param {Query} parameters
 */
export function target(path, parameters) {
  let query = "";
  for (const [name, value] of Object.entries(parameters)) {
    if (value !== undefined) query += `&${name}=${typeof value === "number" ? value : encodeKey(value)}`;
  }
  return query ? `${path}?${query.slice(1)}` : path;
}

/**
 * Puts the key in the path, by which balancers route, unless `fetch` or a proxy would normalize it there.
 * @param {api.Key} key
 * @param {Query} parameters
 */
export function keyTarget(key, parameters = {}) {
  const encoded = encodeKey(key);
  const wouldBeNormalized = EMPTY_OR_DOT_SEGMENT.test(encoded);
  return wouldBeNormalized ? target("/v1/kv", { key, ...parameters }) : target(`/v1/kv/${encoded}`, parameters);
}

/** @param {api.Value} value */
export function encodeValue(value) {
  if (typeof value === "string") return { body: encoder.encode(value), type: "text/plain; charset=utf-8" };
  if (value instanceof Uint8Array) return { body: new Uint8Array(value), type: "application/octet-stream" };
  throw new TypeError("a value must be a string or a Uint8Array");
}

/** @param {number} [seconds] */
export const duration = (seconds) => (seconds === undefined ? undefined : `${Math.round(seconds * 1000)}ms`);

/** @param {number | null} seconds */
export function ttlUpdate(seconds) {
  if (seconds === undefined) throw new TypeError("the TTL must be a number of seconds, or null to remove it");
  return seconds === null ? "none" : duration(seconds);
}

/** @param {api.WriteOptions} options */
export function writeHeaders({ context, ifMatch, ifNoneMatch }) {
  return { "Mangrove-Context": context, "If-Match": quoteTags(ifMatch), "If-None-Match": quoteTags(ifNoneMatch) };
}

/** @param {api.WriteOptions["ifMatch"]} tags */
function quoteTags(tags) {
  // An empty list becomes a tag that matches nothing, because a proxy may drop an empty header.
  return tags === undefined || tags === "*" ? tags : `"${[tags].flat().join('", "')}"`;
}

/**
 * @typedef {{key: string, etag: string, siblings: number, content_type: string | null, expires: string | null,
 *   text?: string, value?: string, context?: string}} Row
 * @param {Row} row
 * @param {Uint8Array} value
 * @returns {api.Entry}
 */
export function parseEntry(row, value = parseValue(row)) {
  return {
    key: decodeKey(row.key),
    value,
    get text() {
      return decoder.decode(value);
    },
    etag: row.etag,
    contentType: row.content_type ?? "application/octet-stream",
    expires: row.expires ? new Date(row.expires) : undefined,
    siblings: row.siblings,
    context: row.context,
  };
}

/** @param {{text?: string, value?: string}} row */
function parseValue({ text, value }) {
  if (text !== undefined) return encoder.encode(text);
  if (value === undefined) throw new Error("an entry has no value");
  const binary = atob(value);
  return new Uint8Array(binary.length).map((_, index) => binary.charCodeAt(index));
}

/**
 * Yields the body until it ends or the signal is aborted.
 * @param {Reply} response
 * @param {AbortSignal} [signal]
 */
export async function* readChunks(response, signal) {
  const removeListener = onAbort(signal, () => response.close());
  try {
    while (!signal?.aborted) {
      const chunk = await within(SILENCE_TIMEOUT, response.read());
      if (!chunk) return;
      yield chunk;
    }
  } finally {
    removeListener();
    response.close();
  }
}

/** @param {Reply} response */
export const readBody = (response) => response.readIfComplete?.() ?? readArrivingBody(response);

/** @param {Reply} response */
async function readArrivingBody(response) {
  const chunks = [];
  let length = 0;
  for await (const chunk of readChunks(response)) {
    chunks.push(chunk);
    length += chunk.length;
    if (length > MESSAGE_BYTES_MAX) throw new Error("the response is too long");
  }
  return concatenate(chunks);
}

/** @param {Uint8Array[]} chunks */
export function concatenate(chunks) {
  const whole = new Uint8Array(chunks.reduce((length, chunk) => length + chunk.length, 0));
  let offset = 0;
  for (const chunk of chunks) {
    whole.set(chunk, offset);
    offset += chunk.length;
  }
  return whole;
}

/** @param {Reply} response */
export const readText = async (response) => decoder.decode(await readBody(response));

/**
 * @param {Reply} response
 * @returns {api.WriteResult}
 */
export function parseVersion({ headers }) {
  if (!headers.get("Mangrove-Siblings")) throw new Error("the response is not from a Mangrove node");
  return {
    // A proxy that compresses a response marks its tag as weak.
    etag: headers.get("ETag")?.replace(/^W\/|"/g, ""),
    context: headers.get("Mangrove-Context") ?? undefined,
    siblings: Number(headers.get("Mangrove-Siblings")),
  };
}

/**
 * @param {Reply} response
 * @returns {Promise<api.WriteResult>}
 */
export async function readWriteResult(response) {
  await readBody(response);
  return { ...parseVersion(response), fence: parseFence(response.headers.get("Mangrove-Fence")) };
}

/** @param {string | null | undefined} text */
export const parseFence = (text) => (text ? BigInt(text) : undefined);

/**
 * @param {api.Key} key
 * @param {Reply} response
 */
export async function readEntry(key, response) {
  const { etag = "", ...version } = parseVersion(response);
  const content_type = response.headers.get("Content-Type");
  const expires = response.headers.get("Mangrove-Expires");
  return parseEntry({ key: encodeKey(key), etag, content_type, expires, ...version }, await readBody(response));
}

/** @param {Reply} response */
export async function readSiblings(response) {
  const { siblings, context } = parseVersion(response);
  /** @type {{key: string, siblings: Row[]}} */
  const body = JSON.parse(await readText(response));
  return { entries: body.siblings.map((row) => parseEntry({ ...row, key: body.key, siblings })), context };
}

/** @param {Reply} response */
export async function readCounter(response) {
  const text = await readText(response);
  if (!text.trim()) throw new Error("the response has no number");
  return BigInt(text);
}

/** @param {Reply} response */
export async function readFields(response) {
  const { fields } = await readCollection(response, "hash");
  return new Map(Object.entries(fields).map(([name, row]) => [decodeKey(name), parseValue(row)]));
}

/**
 * @param {Reply} response
 * @returns {Promise<Set<string>>}
 */
export const readElements = async (response) =>
  new Set((await readCollection(response, "set")).elements.map(decodeKey));

/**
 * @param {Reply} response
 * @param {string} type
 */
async function readCollection(response, type) {
  const text = await readText(response);
  parseVersion(response);
  if (response.headers.get("Content-Type") === `application/vnd.mangrove.${type}+json`) return JSON.parse(text);
  throw new RejectedError(`the key is not a ${type}`, { type: "wrong-type", status: 409 });
}

/** @param {Reply} response */
export async function readEntryPage(response) {
  /** @type {{items: Row[], next: string | null}} */
  const { items, next } = JSON.parse(await readText(response));
  return { items: items.map((row) => parseEntry(row)), next: next ? decodeKey(next) : undefined };
}

/** @param {Reply} response */
export async function readKeyPage(response) {
  /** @type {{items: {key: string}[], prefixes?: string[], next: string | null}} */
  const { items, prefixes = [], next } = JSON.parse(await readText(response));
  const names = [...items.map((row) => row.key), ...prefixes];
  // `unescape` turns each encoded byte into one character.
  names.sort((a, b) => (unescape(a) < unescape(b) ? -1 : 1));
  return { items: names.map(decodeKey), next: next ? decodeKey(next) : undefined };
}

/** @param {Reply} response */
export async function readDeletePage(response) {
  /** @type {{keys: number, undo?: {id: string | null}, next: string | null}} */
  const { keys, undo, next } = JSON.parse(await readText(response));
  if (typeof keys !== "number") throw new Error("the response has no number of keys");
  return { keys, undoId: undo?.id ?? undefined, next: next ? decodeKey(next) : undefined };
}
