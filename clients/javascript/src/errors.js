// Defines the errors. The class of an error tells whether a write was stored.

const NOT_STORED = ["not-ready", "overloaded", "too-few-members", "disk-nearly-full", "too-many-hops", "undecided"];

export class MangroveError extends Error {
  /**
   * @param {string} message
   * @param {{type?: string, status?: number, context?: string, cause?: unknown}} details
   */
  constructor(message, details = {}) {
    super(message, details);
    this.name = new.target.name;
    this.type = details.type;
    this.status = details.status;
    /** The context token of the response, which a missing key has too. */
    this.context = details.context;
  }
}
export class UnavailableError extends MangroveError {}
export class CutOffError extends UnavailableError {}
export class OutcomeUnknownError extends MangroveError {}
export class TooFewCopiesError extends MangroveError {}
export class RejectedError extends MangroveError {}
export class AccessDeniedError extends RejectedError {}
export class ConditionFailedError extends RejectedError {}
export class QuotaExceededError extends RejectedError {}
export class LockHeldError extends MangroveError {}
export class LockLostError extends MangroveError {}

/**
 * @param {unknown} error
 * @returns {undefined}
 */
export function ignoreMissingKey(error) {
  if (!(error instanceof RejectedError && error.type === "key-not-found")) throw error;
}

/**
 * Classifies an error response, which may also come from a proxy.
 * @param {string} url
 * @param {{status: number, headers?: Pick<Headers, "get">}} response
 * @param {string} body
 * @param {boolean} repeatable
 */
export function responseError(url, { status, headers }, body, repeatable) {
  const { type, detail } = parseProblem(body);
  let Kind = RejectedError;
  if (status === 503 && headers?.get("Mangrove-Majority") === "unreachable") Kind = CutOffError;
  else if (type === "too-few-copies") Kind = TooFewCopiesError;
  else if (type === "outcome-unknown") Kind = OutcomeUnknownError;
  else if (type === "condition-failed") Kind = ConditionFailedError;
  else if (type === "quota-exceeded") Kind = QuotaExceededError;
  else if (status === 401 || status === 403) Kind = AccessDeniedError;
  else if (NOT_STORED.includes(type) || status === 429) Kind = UnavailableError;
  else if (status >= 500) Kind = repeatable ? UnavailableError : OutcomeUnknownError;
  const context = headers?.get("Mangrove-Context") ?? undefined;
  return new Kind(`${url} responded with ${status} (${type ?? "unknown"}): ${detail}`, { type, status, context });
}

/** @param {string} body */
function parseProblem(body) {
  try {
    const { type, detail } = JSON.parse(body);
    return { type: type.split("urn:mangrove:problem:")[1], detail };
  } catch {
    return { detail: "The response has no problem document." };
  }
}

/**
 * Classifies a broken connection or a malformed response.
 * @param {string} url
 * @param {unknown} cause
 * @param {boolean} repeatable
 */
export function connectionError(url, cause, repeatable) {
  const reason = (cause instanceof Error && cause.cause) || cause;
  const Kind = repeatable || isConnectFailure(reason) ? UnavailableError : OutcomeUnknownError;
  return new Kind(`${url} failed: ${reason instanceof AggregateError ? reason.errors : reason}`, { cause });
}

/**
 * @param {unknown} error
 * @returns {boolean}
 */
function isConnectFailure(error) {
  if (error instanceof AggregateError) return error.errors.every(isConnectFailure);
  const { syscall, code } = Object(error);
  return syscall === "connect" || syscall === "getaddrinfo" || code === "UND_ERR_CONNECT_TIMEOUT";
}
