"""Hedges requests: while one has no response, copies of it go out on other connections.

A balancer hides which node is silent, so the client cannot avoid that node. It can only try often enough.
"""

import time
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TypeVar

from ._errors import RejectedError, UnavailableError
from ._exchange import Request
from ._race import Race
from ._runtime import Signal
from ._transport import Transport, is_outside_scope

T = TypeVar("T")

# The seconds between two copies stay within these limits.
INTERVAL_MIN = 0.1
INTERVAL_MAX = 10.0
COPIES_MAX = 16


class Hedger:
    """Sends a copy every `interval`, or every two response times if the nodes are slow."""

    def __init__(self, transport: Transport, interval: float) -> None:
        self._transport, self._interval = transport, max(interval, INTERVAL_MIN)
        self._response_time = 0.0

    async def send(self, request: Request[T], stop: Signal | None, retry_for: float | None) -> tuple[T, float]:
        """Works like `Transport.send`, and returns the first result with the time at which its request was sent."""
        race = Race[tuple[T, float]](self._transport.runtime)

        async def send_copy(number: int) -> tuple[T, float]:
            own = replace(request, withdrawn=race.ended)
            result = await (self._transport.send_directly(own, number) if number else self._send(own, stop, retry_for))
            if not race.ended.is_set():
                self.record_response(own)
            return result, own.sent_at

        interval = min(max(self._interval, 2 * self._response_time), INTERVAL_MAX)
        try:
            race.start("request", partial(send_copy, 0))
            for number in range(1, COPIES_MAX + 1):
                if await race.ended.wait_for(interval):
                    break
                race.start("request", partial(send_copy, number), is_refusal)
            return await race.result()
        finally:
            race.ended.set()

    def record_response(self, request: Request[T]) -> None:
        self._response_time = time.monotonic() - request.sent_at

    async def _send(self, request: Request[T], stop: Signal | None, retry_for: float | None) -> T:
        started_at = time.monotonic()
        try:
            return (await self._transport.send(request, stop, retry_for))[0]
        except UnavailableError:
            # The request may only have joined an earlier probe of a silent node, which left no time for copies.
            if time.monotonic() - started_at < request.attempt_timeout:
                with suppress(UnavailableError):
                    return await self._transport.send_directly(request, 0)
            raise


def is_refusal(error: Exception) -> bool:
    """Returns whether a node has answered, so that the first request need not continue."""
    return isinstance(error, RejectedError) and not is_outside_scope(error)
