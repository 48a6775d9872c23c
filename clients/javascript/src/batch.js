// Converts the operations of a batch and their results.

/** @import * as api from "../index.js" */
/** @import { Reply } from "./fetch.js" */
import { responseError } from "./errors.js";
import { duration, encodeKey, encodeValue, parseEntry, parseFence, readText, ttlUpdate } from "./wire.js";

/**
 * Returns JSON. It passes unknown fields on, so that the node refuses them.
 * @param {api.Operation} operation
 */
export function encodeOperation(operation) {
  const { op, key, field, element, value, amount, ttl, contentType, ifMatch, ifNoneMatch, ...others } = operation;
  const encoded = value === undefined ? undefined : encodeValue(value);
  const json = JSON.stringify({
    ...others,
    op: op === "increment" || op === "expire" ? "patch" : op,
    key: encodeKey(key),
    // An undefined field or element is refused, because the operation would apply to the whole key without it.
    field: "field" in operation ? encodeKey(/** @type {api.Key} */ (field)) : undefined,
    element: "element" in operation ? encodeKey(/** @type {api.Key} */ (element)) : undefined,
    value: encoded && btoa(Array.from(encoded.body, (byte) => String.fromCharCode(byte)).join("")),
    content_type: contentType ?? (field === undefined ? encoded?.type : undefined),
    ttl: op === "expire" ? ttlUpdate(/** @type {number | null} */ (ttl)) : duration(ttl ?? undefined),
    if_match: ifMatch,
    if_none_match: ifNoneMatch,
  });
  // `JSON.stringify` cannot write a 64-bit integer.
  return op === "increment" ? `{"incr":${BigInt(amount ?? 1)},${json.slice(1)}` : json;
}

/**
 * @param {api.Operation[]} operations
 * @param {Reply} response
 * @returns {Promise<api.BatchResult[]>}
 */
export async function readResults(operations, response) {
  const { results } = JSON.parse(await readText(response));
  return operations.map(({ op }, index) => {
    const row = results[index];
    const error = row.problem
      ? responseError(`the ${op} of ${row.key}`, row, JSON.stringify(row.problem), op === "get")
      : undefined;
    return {
      error: op === "get" && error?.type === "key-not-found" ? undefined : error,
      entry: op === "get" && !error ? parseEntry(row) : undefined,
      count: op === "increment" && !error ? BigInt(row.text) : undefined,
      etag: row.etag,
      context: row.context,
      fence: parseFence(row.fence),
    };
  });
}
