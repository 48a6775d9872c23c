"""A client for Mangrove, a leaderless replicated key-value store. Start with `Client`."""

from ._client import Client
from ._errors import (
    AccessDeniedError,
    ConditionFailedError,
    MangroveError,
    OutcomeUnknownError,
    RejectedError,
    TooFewCopiesError,
    UnavailableError,
)
from ._mirror import Mirror
from ._registration import Registration
from ._watch import Event, Watch
from ._wire import Entry, Siblings, WriteResult

__all__ = [
    "AccessDeniedError",
    "Client",
    "ConditionFailedError",
    "Entry",
    "Event",
    "MangroveError",
    "Mirror",
    "OutcomeUnknownError",
    "Registration",
    "RejectedError",
    "Siblings",
    "TooFewCopiesError",
    "UnavailableError",
    "Watch",
    "WriteResult",
]
