"""Sends the requests that take, renew and release a lock.

A lock is a key with a TTL, whose value is unique to its holder. A majority decides each write of it. After a write
without a confirmation, a linearizable read shows whose value the key has.
"""

import os
import secrets
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from . import _wire as wire
from ._errors import (
    ConditionFailedError,
    LockHeldError,
    LockLostError,
    MangroveError,
    OutcomeUnknownError,
    RejectedError,
    TooFewCopiesError,
)
from ._exchange import Request
from ._transport import Transport

T = TypeVar("T")

# All times are in seconds.
TTL_MIN = 1
TTL_MAX = 86_400
# A node has an eighth of the TTL to respond, within these limits, so that a renewal has time for other nodes.
RESPONSE_TIMEOUT_MIN = 0.25
RESPONSE_TIMEOUT_MAX = 10.0
# The node waits for the other members for this share of that time, so that it can still report their silence.
DECISION_SHARE = 0.8
# The number of writes in one attempt to take, renew or release the lock.
WRITES_MAX = 3
HOLDER_CHARACTERS_MAX = 200
# After these errors, the key may have this holder's value. Even a condition may fail because of its earlier write.
UNCONFIRMED = (OutcomeUnknownError, TooFewCopiesError, ConditionFailedError)


@dataclass(frozen=True)
class Grant:
    """A write that a majority has confirmed. Its TTL has started no earlier than `sent_at`."""

    fence: int
    sent_at: float


class Lease:
    """One program's claim to a lock. It sends one request at a time."""

    def __init__(self, transport: Transport, key: wire.Key, ttl: float, holder: str | None) -> None:
        if not TTL_MIN <= ttl <= TTL_MAX:
            raise ValueError("the TTL of a lock must be from 1 s to 24 h")
        self.key, self.ttl = wire.decode_key(wire.encode_key(key)), ttl
        self._transport = transport
        self._value = f"{holder or f'process {os.getpid()}'} {secrets.token_hex(16)}".encode()
        self._response_timeout = min(max(ttl / 8, RESPONSE_TIMEOUT_MIN), RESPONSE_TIMEOUT_MAX, transport.timeout)
        # The key's value and ETag as of the last response. They count only while `_is_known` is set.
        self._seen: tuple[bytes, str] | None = None
        self._is_known = True

    async def acquire(self) -> Grant:
        """Raises `LockHeldError` if another program has the lock."""
        try:
            return await self._repeat_if_unconfirmed(self._acquire_once)
        except ConditionFailedError as error:
            raise LockHeldError(f"the lock {self.key!r} is held by other programs in turn") from error

    async def renew(self) -> Grant:
        """Raises `LockLostError` if the key no longer has this holder's value."""
        return await self._repeat_if_unconfirmed(self._renew_once)

    async def release(self) -> None:
        """Deletes the key if it has this holder's value."""
        await self._repeat_if_unconfirmed(self._release_once)

    async def _repeat_if_unconfirmed(self, step: Callable[[], Awaitable[T]]) -> T:
        for _ in range(WRITES_MAX - 1):
            with suppress(*UNCONFIRMED):
                return await step()
        return await step()

    async def _acquire_once(self) -> Grant:
        value, etag = await self._take_state()
        if value not in (None, self._value):
            holder = value.decode(errors="replace")[:HOLDER_CHARACTERS_MAX]
            raise LockHeldError(f"the lock {self.key!r} is held by {holder!r}")
        # If an earlier write has stored the value, a renewal supplies the fencing token that was lost.
        if grant := await self._put(etag):
            return grant
        with suppress(MangroveError):
            await self._release_once()
        raise self._unsupported()

    async def _renew_once(self) -> Grant:
        value, etag = await self._take_state()
        if value != self._value:
            raise LockLostError(f"the lock {self.key!r} was deleted or overwritten, or has expired early")
        if grant := await self._put(etag):
            return grant
        raise self._unsupported()

    async def _release_once(self) -> None:
        value, etag = await self._take_state()
        if value == self._value:
            headers = wire.write_headers(None, etag, None)
            await self._send(Request("DELETE", self._target(w="quorum"), bool, headers, repeatable=False))

    async def _take_state(self) -> tuple[bytes, str] | tuple[None, None]:
        """Returns the key's value and ETag. The next call reads them again, unless a write is confirmed before."""
        is_known, self._is_known = self._is_known, False
        if is_known:
            return self._seen or (None, None)
        request = Request("GET", self._target(r="linearizable"), partial(wire.read_entry, self.key))
        try:
            entry = await self._send(request)
        except RejectedError as error:
            if error.type == "key-not-found":
                return None, None
            raise
        return entry.value, entry.etag

    async def _put(self, etag: str | None) -> Grant | None:
        """Creates the key, or replaces the version `etag`. Returns None if no majority has decided the write."""
        condition = wire.write_headers(None, etag, None if etag else "*")
        headers = condition | {"Content-Type": "text/plain; charset=utf-8"}
        target = self._target(ttl=wire.encode_ttl(self.ttl), w="quorum")
        request = Request("PUT", target, wire.read_write_result, headers, self._value, repeatable=False)
        written = await self._send(request)
        if written.etag:
            self._seen, self._is_known = (self._value, written.etag), True
        return None if written.fence is None else Grant(written.fence, request.sent_at)

    def _unsupported(self) -> MangroveError:
        return MangroveError("the cluster does not decide conditions, which a lock needs; upgrade all members")

    def _target(self, **parameters: str | None) -> str:
        timeout = wire.encode_ttl(DECISION_SHARE * self._response_timeout)
        return wire.key_target(self.key, **parameters, timeout=timeout)

    async def _send(self, request: Request[T]) -> T:
        """Tries each endpoint once."""
        request.is_urgent, request.attempt_timeout = True, self._response_timeout
        return (await self._transport.send(request, None, 0))[0]
