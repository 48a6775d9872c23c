"""Sends the requests of locks and their queues, within times that suit a TTL. Each tries every endpoint once."""

import time
from collections.abc import Awaitable
from functools import partial
from typing import TypeVar

from . import _wire as wire
from ._errors import RejectedError
from ._exchange import Request
from ._hedger import Hedger
from ._transport import Transport
from ._wire import Entry

T = TypeVar("T")

# A node has an eighth of the lock's TTL to respond, within these limits in seconds, so that a renewal has time for
# other nodes. For a ticket, whose TTL may be shorter, it has at most a quarter of that.
RESPONSE_TIMEOUT_MIN = 0.25
RESPONSE_TIMEOUT_MAX = 10.0
# The node waits for the other members for this share of that time, so that it can still report their silence.
DECISION_SHARE = 0.8
# A request without a response is sent again after this share of the TTL.
HEDGE_SHARE = 1 / 32
PAGE_KEYS = 1000


class LeaseRequests:
    def __init__(self, transport: Transport, ttl: float, lock_ttl: float) -> None:
        self.runtime, self.ttl = transport.runtime, ttl
        self.timeout = min(max(lock_ttl / 8, RESPONSE_TIMEOUT_MIN), ttl / 4, RESPONSE_TIMEOUT_MAX, transport.timeout)
        self._transport, self._hedger = transport, Hedger(transport, HEDGE_SHARE * ttl)

    def target(self, key: str, **parameters: str | None) -> str:
        return wire.key_target(key, **parameters, timeout=wire.encode_ttl(DECISION_SHARE * self.timeout))

    async def send_hedged(self, request: Request[T]) -> tuple[T, float]:
        """Returns the result, and the time at which its request was sent."""
        request.is_urgent, request.attempt_timeout = True, self.timeout
        return await self._hedger.send(request, None, 0)

    async def send_once(self, request: Request[T]) -> tuple[T, float]:
        request.is_urgent, request.attempt_timeout = True, self.timeout
        result, _ = await self._transport.send(request, None, 0)
        self._hedger.record_response(request)
        return result, request.sent_at

    async def read(self, key: str, r: str | None = "linearizable") -> Entry | None:
        request = Request("GET", self.target(key, r=r), partial(wire.read_entry, key))
        return await entry_unless_missing(self.send_hedged(request))

    async def poll(self, entry: Entry, seconds: float) -> Entry | None:
        """Waits until one node has another version than `entry`. If that takes too long, the error has status 304."""
        seconds = max(0.001, min(seconds, self._transport.timeout / 2))
        target = wire.key_target(entry.key, wait=wire.encode_ttl(seconds))
        request = Request(
            "GET", target, partial(wire.read_entry, entry.key), wire.write_headers(None, None, entry.etag)
        )
        request.is_urgent, request.attempt_timeout = True, seconds + self.timeout
        request.deadline = time.monotonic() + request.attempt_timeout
        return await entry_unless_missing(self._transport.send(request, None, 0))

    async def list(self, prefix: str) -> list[Entry]:
        entries, start = [], None
        while True:
            target = wire.target("/v1/kv", prefix=prefix, start=start, values="text", limit=PAGE_KEYS)
            (page, start), _ = await self.send_hedged(Request("GET", target, wire.read_entry_page))
            entries += page
            if start is None:
                return entries


async def entry_unless_missing(sending: Awaitable[tuple[Entry, object]]) -> Entry | None:
    try:
        return (await sending)[0]
    except RejectedError as error:
        if error.type == "key-not-found":
            return None
        raise
