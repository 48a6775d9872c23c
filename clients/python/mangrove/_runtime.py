"""Defines the I/O on which all other modules are built.

Their logic is written once, as coroutines. On the runtime of `AsyncClient`, these suspend. On that of `Client`,
every wait blocks the thread instead, so a coroutine runs to its end without an event loop.
"""

from collections.abc import Coroutine, Mapping
from ssl import SSLContext
from typing import Any, Protocol, TypeVar

T = TypeVar("T")
# The seconds in which a connection must be established, and in which the response must start.
Timeouts = tuple[float, float]


class ConnectError(OSError):
    """No connection was established, so the request was not sent."""


class Response(Protocol):
    """An HTTP response whose body is still unread. Failures raise `OSError`, and silence raises `TimeoutError`."""

    status: int
    headers: Mapping[str, str]

    async def read(self, timeout: float) -> bytes:
        """Returns the next part of the body, which is empty at its end."""

    def interrupt(self) -> None:
        """Makes a pending `read` return or fail. In a forked child, the parent's connection is unaffected."""

    def close(self) -> None:
        """Frees the connection, which is reused if the body was read to its end."""


class Signal(Protocol):
    def set(self) -> None: ...
    def clear(self) -> None: ...
    def is_set(self) -> bool: ...
    async def wait_for(self, timeout: float) -> bool: ...


class Semaphore(Protocol):
    async def acquire_within(self, timeout: float) -> bool: ...
    def release(self) -> None: ...


class Runtime(Protocol):
    async def request(
        self, method: str, url: str, headers: dict[str, str], body: bytes | None, tls: SSLContext, timeouts: Timeouts
    ) -> Response:
        """Sends a request once, and follows no redirect."""

    def scope(self) -> object:
        """Identifies the process or the event loop, outside which connections, signals and tasks are unusable."""

    def spawn(self, name: str, task: Coroutine[Any, Any, None], is_short: bool = False) -> None:
        """Runs a task in the background. A short one runs at once if that is impossible."""

    def signal(self) -> Signal: ...
    def semaphore(self, permits: int) -> Semaphore: ...
    async def close(self) -> None: ...


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine whose runtime blocks."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise RuntimeError("a blocking client cannot wait for an event loop; use AsyncClient")
