"""A client for Mangrove, a leaderless replicated key-value store. Start with `Client` or `AsyncClient`."""

from ._async_client import AsyncClient
from ._batch import BatchResult, Operation
from ._client import Client
from ._errors import (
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
)
from ._lock import AsyncLock, Lock
from ._mirror import AsyncMirror, Mirror
from ._registration import AsyncRegistration, Registration
from ._watch import AsyncWatch, Event, Watch
from ._wire import DeleteResult, Entry, Siblings, WriteResult

__all__ = [
    "AccessDeniedError",
    "AsyncClient",
    "AsyncLock",
    "AsyncMirror",
    "AsyncRegistration",
    "AsyncWatch",
    "BatchResult",
    "Client",
    "ConditionFailedError",
    "DeleteResult",
    "Entry",
    "Event",
    "Lock",
    "LockHeldError",
    "LockLostError",
    "MangroveError",
    "Mirror",
    "Operation",
    "OutcomeUnknownError",
    "QuotaExceededError",
    "Registration",
    "RejectedError",
    "Siblings",
    "TooFewCopiesError",
    "UnavailableError",
    "Watch",
    "WriteResult",
]
