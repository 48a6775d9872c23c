"""Keeps a waiter's place in the queue of a lock. The queue only orders the waiters; exclusion never depends on it.

A ticket is a lease on the key `<lock's key>#waiters/<slot>`, with the value `<number> <lock's value>`. Tickets are
ordered by their number, and then by their value. Slots are reused, so a busy lock leaves few tombstones.
"""

import math
import random
import re
from contextlib import suppress

from ._errors import LockHeldError, LockLostError
from ._lease import RENEWAL_SHARE, Grant, Lease
from ._lease_requests import LeaseRequests
from ._runtime import Signal
from ._wire import Entry

QUEUE_SUFFIX = "#waiters/"
# With shorter TTLs, the renewals of many waiters would crowd out the holder's.
TICKET_TTL_MIN = 5.0
# A killed waiter delays the others for at most this many seconds.
TICKET_TTL_MAX = 15.0
SPARE_SLOTS = 16
# A key has at most 1,024 bytes, of which a slot may need six.
PREFIX_BYTES_MAX = 1018
TICKET_NUMBER = re.compile(rb"([0-9]{1,20}) ")


class Place:
    """One waiter's ticket, and the tickets ahead of it."""

    def __init__(self, requests: LeaseRequests, lock: Lease, stopped: Signal) -> None:
        self.prefix = lock.key + QUEUE_SUFFIX
        # A waiter that cannot use the queue competes with the first in it.
        self.is_usable = len(self.prefix.encode(errors="surrogateescape")) <= PREFIX_BYTES_MAX
        self.ticket: Lease | None = None
        self.renew_at = -math.inf
        # The nearest ticket is the last. This is None until the queue has been listed with this waiter in it.
        self.ahead: list[Entry] | None = None
        self._requests, self._lock_value, self._stopped = requests, lock.value, stopped
        self._value = b""
        self._is_stored = False

    async def renew(self) -> None:
        """Renews or creates the ticket. If its slot is taken or it has expired, the next call chooses a new slot."""
        self.ticket = ticket = self.ticket or await self._choose_slot()
        with suppress(LockHeldError, LockLostError):
            return self._record(await (ticket.renew() if self._is_stored else ticket.acquire()))
        self.ticket, self._is_stored = None, False

    async def find_predecessors(self) -> None:
        """Lists the queue. A ticket that was not ahead in the first listing never gets ahead."""
        own, tickets = rank(self._value), await self._requests.list(self.prefix)
        known = None if self.ahead is None else {entry.value for entry in self.ahead}
        ahead = (entry for entry in tickets if is_ticket(entry) and rank(entry.value) < own)
        self.ahead = sorted(
            (entry for entry in ahead if known is None or entry.value in known), key=lambda entry: rank(entry.value)
        )

    def _record(self, grant: Grant) -> None:
        self.renew_at, self._is_stored = grant.sent_at + RENEWAL_SHARE * self._requests.ttl, True

    async def _choose_slot(self) -> Lease:
        listed = await self._requests.list(self.prefix)
        if not self._value:
            number = max((rank(entry.value)[0] for entry in listed if is_ticket(entry)), default=0) + 1
            self._value = b"%d %s" % (number, self._lock_value)
        slots = {f"{self.prefix}{slot}" for slot in range(2 * len(listed) + SPARE_SLOTS)}
        key = random.choice(list(slots - {entry.key for entry in listed}))
        return Lease(self._requests, key, self._value, self._stopped)


def is_ticket(entry: Entry) -> bool:
    return TICKET_NUMBER.match(entry.value) is not None


def rank(value: bytes) -> tuple[int, bytes]:
    return int(value.partition(b" ")[0]), value
