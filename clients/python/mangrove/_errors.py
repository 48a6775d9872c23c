"""Defines the errors. The class of an error tells whether a write was stored."""

import json

NOT_STORED = {"not-ready", "overloaded", "too-few-members", "disk-nearly-full", "too-many-hops", "undecided"}


class MangroveError(Exception):
    """A request failed. `type` is the node's problem type, such as `bad-ttl`, and `status` is the HTTP status."""

    def __init__(self, message: str, type: str | None = None, status: int | None = None) -> None:
        super().__init__(message)
        self.type = type
        self.status = status
        # The context token of the response, which a missing key has too.
        self._context: str | None = None


class UnavailableError(MangroveError):
    """No node could serve the request in time. A write was not stored."""


class CutOffError(UnavailableError):
    """The node cannot reach a majority of the members."""


class OutcomeUnknownError(MangroveError):
    """The write may have been stored. Read the key before you repeat it."""


class TooFewCopiesError(MangroveError):
    """The write was stored, but on fewer members than `w` requires so far."""


class RejectedError(MangroveError):
    """The node refused the request, and stored nothing."""


class AccessDeniedError(RejectedError):
    """The access token is missing or invalid, or does not allow the request."""


class ConditionFailedError(RejectedError):
    """The condition `if_match` or `if_none_match` was not met."""


class QuotaExceededError(RejectedError):
    """The quota of a prefix has no room for the write. The message has the prefix, its usage and its limit."""


class LockHeldError(MangroveError):
    """Another program had the lock at the end of the wait, or was ahead in its queue. The message names a holder."""


class LockLostError(MangroveError):
    """The holder can no longer rely on its lock, and must stop its work."""


def response_error(url: str, status: int, body: str | bytes, repeatable: bool) -> MangroveError:
    """Classifies an error response, which may also come from a proxy."""
    try:
        problem = json.loads(body)
        name, detail = problem["type"].split("urn:mangrove:problem:")[1], problem["detail"]
    except (ValueError, LookupError, TypeError, AttributeError):
        name, detail = None, "The response has no problem document."
    kind: type[MangroveError]
    if name == "too-few-copies":
        kind = TooFewCopiesError
    elif name == "outcome-unknown":
        kind = OutcomeUnknownError
    elif name == "condition-failed":
        kind = ConditionFailedError
    elif name == "quota-exceeded":
        kind = QuotaExceededError
    elif status in (401, 403):
        kind = AccessDeniedError
    elif name in NOT_STORED or status == 429:
        kind = UnavailableError
    elif status >= 500:
        kind = UnavailableError if repeatable else OutcomeUnknownError
    else:
        kind = RejectedError
    return kind(f"{url} responded with {status} ({name or 'unknown'}): {detail}", name, status)
