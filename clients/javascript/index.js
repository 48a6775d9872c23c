export { Client } from "./src/client.js";
export {
  AccessDeniedError,
  ConditionFailedError,
  LockHeldError,
  LockLostError,
  MangroveError,
  OutcomeUnknownError,
  QuotaExceededError,
  RejectedError,
  TooFewCopiesError,
  UnavailableError,
} from "./src/errors.js";
