"""Waits for a lock in turn with other programs, and leaves nothing behind if the wait stops.

The wait runs in a background task, so that a cancellation or `KeyboardInterrupt` never interrupts one of its writes.
"""

import math
import os
import random
import secrets
import threading
import time
from contextlib import suppress

from . import _wire as wire
from ._errors import LockHeldError, MangroveError, QuotaExceededError, RejectedError
from ._lease import RENEWAL_SHARE, TRANSIENT, Grant, Lease
from ._lease_requests import LeaseRequests
from ._lock_queue import TICKET_TTL_MAX, TICKET_TTL_MIN, Place
from ._log import Health, logger
from ._race import Race
from ._transport import Transport, backoff

# All times are in seconds.
TTL_MIN = 1
TTL_MAX = 86_400
# A waiter without a ticket asks the majority at least this often.
POLL_TIME_MAX = 5.0
# The pause after a write that has lost is from once to twice this time.
LOSS_PAUSE = 0.1
# A poll that ends sooner than this is followed by a pause, if it is the third in a row.
QUICK_POLL_TIME = 0.1
# A waiter whose token has stopped working waits this long for the token's file to be replaced.
ROTATION_TIME = 15.0
# A waiter tries again this often after a quota has refused the lock, because tickets count towards it.
QUOTA_RETRIES_MAX = 10


class Waiter:
    """One call's wait for a lock. `has_left` is set once it has deleted what it no longer needs, or has failed to."""

    def __init__(self, transport: Transport, key: wire.Key, ttl: float, holder: str | None) -> None:
        if not TTL_MIN <= ttl <= TTL_MAX:
            raise ValueError("the TTL of a lock must be from 1 s to 24 h")
        self._transport, self._pid = transport, os.getpid()
        self._race = Race[Grant](transport.runtime)
        value = f"{holder or f'process {self._pid}'} {secrets.token_hex(16)}".encode()
        key = wire.decode_key(wire.encode_key(key))
        self.lease = Lease(LeaseRequests(transport, ttl, ttl), key, value, self._race.ended)
        self.has_left = transport.runtime.signal()
        self._requests = LeaseRequests(transport, min(max(ttl, TICKET_TTL_MIN), TICKET_TTL_MAX), ttl)
        self._place = Place(self._requests, self.lease, self._race.ended)
        self._health = Health(f"The wait for the lock {key!r}")
        self._ends_at = math.inf
        self._was_refused = False
        # The lock's entry as of the last response.
        self._holder: wire.Entry | None = None
        self._quick_polls = self._quota_retries = 0
        # Whoever takes this mutex first starts the clean-up. Nobody waits for it, so a fork may copy it.
        self._leaving = threading.Lock()

    async def acquire(self, wait: float) -> Grant:
        """The caller must call `leave` afterwards, whatever the outcome."""
        self._ends_at = time.monotonic() + wait
        self._race.start("lock-wait", self._wait)
        return await self._race.result()

    def leave(self, keeps_lock: bool) -> None:
        """Ends the wait. A background task deletes the ticket and, unless the caller keeps it, the lock."""
        if self._pid != os.getpid() or not self._leaving.acquire(blocking=False):
            return
        self._race.fail(MangroveError("the client is closed"))
        leases = [lease for lease in (None if keeps_lock else self.lease, self._place.ticket) if lease]
        if leases:
            self._transport.runtime.spawn("lock-leave", self._delete(leases), is_short=True)
        else:
            self.has_left.set()

    async def _delete(self, leases: list[Lease]) -> None:
        try:
            for lease in leases:
                try:
                    await lease.release()
                except MangroveError as error:
                    logger.warning("The key %r may not have been deleted, and will expire: %s", lease.key, error)
        finally:
            self.has_left.set()

    async def _wait(self) -> Grant:
        failures, served_at = 0, -math.inf
        while True:
            try:
                grant = await self._step()
                self._health.recover()
                if grant:
                    return grant
                failures, served_at = 0, time.monotonic()
            except MangroveError as error:
                may_be_rotation = error.status == 401 and time.monotonic() - served_at < ROTATION_TIME
                if not (isinstance(error, TRANSIENT) or may_be_rotation) or self._is_over():
                    raise
                self._health.fail(error)
                await self._pause(backoff(failures))
                failures += 1
                if self._is_over():
                    raise

    async def _step(self) -> Grant | None:
        """Takes the lock, or gets closer to it. It raises `LockHeldError` at the end of the wait."""
        place = self._place
        if not self._was_refused:
            return await self._try_lock(place.prefix if place.is_usable else None)
        if self._is_over():
            # The error names the current holder.
            if not self._race.ended.is_set():
                await self.lease.refresh()
            raise self.lease.held_error()
        if place.is_usable and (time.monotonic() >= place.renew_at or place.ahead is None):
            await self._keep_place()
        elif place.is_usable and place.ahead:
            await self._wait_for_predecessor(place.ahead)
        else:
            return await self._wait_as_first()
        return None

    async def _try_lock(self, unless_prefix: str | None) -> Grant | None:
        try:
            return await self.lease.acquire(unless_prefix)
        except LockHeldError:
            if self._is_over():
                raise
        except QuotaExceededError:
            self._quota_retries += 1
            if not self._was_refused or self._quota_retries > QUOTA_RETRIES_MAX:
                raise
            self._place.is_usable = False
            if self._place.ticket:
                await self._place.ticket.release()
            return None
        self._was_refused, self._holder = True, self.lease.other
        return None

    async def _keep_place(self) -> None:
        try:
            if time.monotonic() >= self._place.renew_at:
                await self._place.renew()
            else:
                await self._place.find_predecessors()
        except RejectedError as error:
            if isinstance(error, TRANSIENT) or error.status == 401:
                raise
            logger.info("The wait for the lock %r continues without a turn: %s", self.lease.key, error)
            self._place.is_usable = False

    async def _wait_for_predecessor(self, ahead: list[wire.Entry]) -> None:
        entry = await self._poll(ahead[-1])
        if entry and entry.value == ahead[-1].value:
            ahead[-1] = entry
            return
        ahead.pop()
        self._quick_polls = 0
        if ahead:
            await self._place.find_predecessors()

    async def _wait_as_first(self) -> Grant | None:
        # Without a version to compare, a poll would wait for the key to exist.
        self._holder = await (self._poll(self._holder) if self._holder else self._requests.read(self.lease.key, None))
        if self._holder and self._holder.value != self.lease.value:
            return None
        if self._holder:
            # An earlier write of this waiter has arrived late.
            self._holder = None
            await self.lease.refresh()
        if not (grant := await self._try_lock(None)):
            await self._pause(LOSS_PAUSE * random.uniform(1, 2))
        return grant

    async def _poll(self, entry: wire.Entry) -> wire.Entry | None:
        """Returns the key's entry once it has changed, the ticket is due for renewal, or the wait ends."""
        # A node that refuses polls, or nodes that disagree, must not make the waiter spin.
        if self._quick_polls > 2:
            await self._pause(min(backoff(self._quick_polls - 3), RENEWAL_SHARE * self._requests.ttl))
        started_at = time.monotonic()
        ends_at = min(self._ends_at, self._place.renew_at if self._place.is_usable else started_at + POLL_TIME_MAX)
        try:
            with suppress(MangroveError):
                return await self._requests.poll(entry, ends_at - started_at)
        finally:
            self._quick_polls = self._quick_polls + 1 if time.monotonic() - started_at < QUICK_POLL_TIME else 0
        # The node's copy may be stale.
        return entry if self._race.ended.is_set() else await self._requests.read(entry.key)

    async def _pause(self, seconds: float) -> None:
        await self._race.ended.wait_for(min(seconds, self._ends_at - time.monotonic()))

    def _is_over(self) -> bool:
        # Under gevent, the task survives a fork.
        return self._race.ended.is_set() or self._pid != os.getpid() or time.monotonic() >= self._ends_at
