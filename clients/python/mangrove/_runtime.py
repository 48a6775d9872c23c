"""Defines the I/O on which all other modules are built.

Their logic is written once, as coroutines. On the runtime of `AsyncClient`, these suspend. On that of `Client`,
every wait blocks the thread instead, so a coroutine runs to its end without an event loop.
"""

import sys
import threading
from collections.abc import Callable, Coroutine, Mapping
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
    # The names are looked up in lower case.
    headers: Mapping[str, str]

    @property
    def is_complete(self) -> bool:
        """Whether the body was read to its end."""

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
        self,
        method: str,
        url: str,
        target: str,
        headers: dict[str, str],
        body: bytes | None,
        tls: SSLContext,
        timeouts: Timeouts,
    ) -> Response:
        """Sends a request once to the endpoint `url`, and follows no redirect."""

    def local(self, create: Callable[[], T]) -> T:
        """Returns the value that `create` has made for this process or event loop, and calls it if there is none."""

    def spawn(self, name: str, task: Coroutine[Any, Any, None], is_short: bool = False) -> None:
        """Runs a task in the background. A short one runs at once if that is impossible."""

    def signal(self) -> Signal: ...
    def semaphore(self, permits: int) -> Semaphore: ...
    async def close(self) -> None: ...


def spawn_thread(name: str, task: Coroutine[Any, Any, None], is_short: bool) -> None:
    """Implements `Runtime.spawn` for a coroutine that blocks."""
    if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
        # In a fork hook, starting a patched thread would run gevent's event loop before gevent has reset it.
        sys.modules["gevent"].spawn(run_blocking, task)
        return
    try:
        threading.Thread(target=run_blocking, args=(task,), name=f"mangrove-{name}", daemon=True).start()
    except RuntimeError:
        if not is_short:
            raise
        # Python may refuse new threads in an `atexit` handler, where programs close their registrations.
        run_blocking(task)


def run_blocking(coroutine: Coroutine[Any, Any, T]) -> T:
    """Runs a coroutine whose runtime blocks."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    coroutine.close()
    raise RuntimeError("a blocking client cannot wait for an event loop; use AsyncClient")
