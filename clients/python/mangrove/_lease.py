"""Takes, renews and releases a lease, which is a lock or a waiter's ticket.

A lease is a key with a TTL, whose value is unique to its holder. A majority decides each write of it. After a write
without a confirmation, a linearizable read shows whose value the key has.
"""

import copy
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from . import _wire as wire
from ._errors import (
    ConditionFailedError,
    LockHeldError,
    LockLostError,
    MangroveError,
    OutcomeUnknownError,
    TooFewCopiesError,
    UnavailableError,
)
from ._exchange import Request
from ._lease_requests import LeaseRequests
from ._runtime import Signal

T = TypeVar("T")

# A lease is renewed once this share of its TTL has passed since its last confirmed write was sent.
RENEWAL_SHARE = 0.25
# The number of writes in one attempt to take, renew or release the lease.
WRITES_MAX = 3
HOLDER_CHARACTERS_MAX = 200
# After these errors, the key may have this holder's value. Even a condition may fail because of its earlier write.
UNCONFIRMED = (OutcomeUnknownError, TooFewCopiesError, ConditionFailedError)
TRANSIENT = (UnavailableError, *UNCONFIRMED)


@dataclass(frozen=True)
class Grant:
    """A write that a majority has confirmed. Its TTL has started no earlier than `sent_at`."""

    fence: int
    sent_at: float


@dataclass(frozen=True)
class KeyState:
    """The ETag of this holder's value, or the entry of another holder. A free key has neither."""

    own_etag: str | None = None
    other: wire.Entry | None = None


class Lease:
    """One program's claim to a key. It does not create the key once `stopped` is set."""

    def __init__(self, requests: LeaseRequests, key: str, value: bytes, stopped: Signal) -> None:
        self.key, self.value, self.ttl = key, value, requests.ttl
        self._requests, self._stopped = requests, stopped
        # This is None while the last write has no confirmation.
        self._state: KeyState | None = KeyState()
        self._not_creating = requests.runtime.signal()
        self._not_creating.set()

    @property
    def other(self) -> wire.Entry | None:
        """The entry of another holder, if the last read has found one."""
        return state.other if (state := self._state) else None

    async def acquire(self, unless_prefix: str | None = None) -> Grant:
        """Raises `LockHeldError` if another program has the key, or if the node has a key below `unless_prefix`."""
        was_refused = False

        async def acquire_once() -> Grant:
            nonlocal was_refused
            if not (state := self._state):
                state = await self.refresh()
                if state.other or (was_refused and not state.own_etag):
                    raise self.held_error()
            try:
                # If an earlier write has stored the value, a renewal supplies the fencing token that was lost.
                return await (self._replace(state.own_etag) if state.own_etag else self._create(unless_prefix))
            except ConditionFailedError:
                was_refused = not state.own_etag
                raise

        try:
            return await repeat_if_unconfirmed(acquire_once)
        except ConditionFailedError as error:
            raise self.held_error() from error

    async def renew(self) -> Grant:
        """Raises `LockLostError` if the key no longer has this holder's value."""
        return await repeat_if_unconfirmed(self._renew_once)

    async def release(self) -> None:
        """Deletes the key if it has this holder's value. Another task may still be using the lease."""
        # A creation in flight could otherwise arrive after the delete. The condition of a late renewal fails.
        await self._not_creating.wait_for(WRITES_MAX * self._requests.timeout)
        release_once = copy.copy(self)._release_once
        # A balancer's other nodes may work, although one attempt has reached none.
        retries_end_at = time.monotonic() + 2 * self._requests.timeout
        for _ in range(WRITES_MAX - 1):
            try:
                return await repeat_if_unconfirmed(release_once)
            except UnavailableError:
                if time.monotonic() >= retries_end_at:
                    raise
        await repeat_if_unconfirmed(release_once)

    async def refresh(self) -> KeyState:
        entry = await self._requests.read(self.key)
        state = self._state = KeyState(entry.etag) if entry and entry.value == self.value else KeyState(None, entry)
        return state

    def held_error(self) -> LockHeldError:
        holder = repr(other.text[:HOLDER_CHARACTERS_MAX]) if (other := self.other) else "other programs in turn"
        return LockHeldError(f"the lock {self.key!r} is held by {holder}")

    async def _renew_once(self) -> Grant:
        if not (etag := (self._state or await self.refresh()).own_etag):
            raise LockLostError(f"the lock {self.key!r} was deleted or overwritten, or has expired early")
        return await self._replace(etag)

    async def _release_once(self) -> None:
        if etag := (self._state or await self.refresh()).own_etag:
            self._state = None
            target, headers = self._requests.target(self.key, w="quorum"), wire.write_headers(None, etag, None)
            await self._requests.send_hedged(Request("DELETE", target, bool, headers, repeatable=False))

    async def _create(self, unless_prefix: str | None) -> Grant:
        """Sends no copies, because one that waits at a paused node would succeed again after the release."""
        condition = {"If-None-Match": "*", "Mangrove-Unless-Prefix": unless_prefix and wire.encode_key(unless_prefix)}
        request = self._put_request(condition)
        request.withdrawn = self._stopped
        self._not_creating.clear()
        self._state = None
        try:
            written, sent_at = await self._requests.send_once(request)
            self._record(written)
        except MangroveError as error:
            if not isinstance(error, UNCONFIRMED):
                self._state = KeyState()
            raise
        finally:
            self._not_creating.set()
        return to_grant(written, sent_at)

    async def _replace(self, etag: str) -> Grant:
        self._state = None
        written, sent_at = await self._requests.send_hedged(self._put_request(wire.write_headers(None, etag, None)))
        self._record(written)
        return to_grant(written, sent_at)

    def _put_request(self, condition: dict[str, str | None]) -> Request[wire.WriteResult]:
        headers = condition | {"Content-Type": "text/plain; charset=utf-8"}
        target = self._requests.target(self.key, ttl=wire.encode_ttl(self.ttl), w="quorum")
        return Request("PUT", target, wire.read_write_result, headers, self.value, repeatable=False)

    def _record(self, written: wire.WriteResult) -> None:
        self._state = KeyState(written.etag) if written.etag else None


def to_grant(written: wire.WriteResult, sent_at: float) -> Grant:
    if written.fence is None:
        raise MangroveError("the cluster does not decide conditions, which a lock needs; upgrade all members")
    return Grant(written.fence, sent_at)


async def repeat_if_unconfirmed(step: Callable[[], Awaitable[T]]) -> T:
    for _ in range(WRITES_MAX - 1):
        with suppress(*UNCONFIRMED):
            return await step()
    return await step()
