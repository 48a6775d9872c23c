"""Implements the runtime with asyncio and aiohttp."""

import asyncio
import math
import socket
import sys
import time
import weakref
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine, Mapping
from ssl import SSLContext
from typing import Any, TypeVar

import aiohttp
from aiohttp.abc import AbstractResolver, ResolveResult
from aiohttp.connector import Connection
from yarl import URL

from ._asyncio_sync import AsyncioSemaphore, AsyncioSignal, call_in
from ._network import NEXT_ADDRESS_DELAY, look_up
from ._runtime import ConnectError, Timeouts

T = TypeVar("T")

# Closing waits this many seconds for the cancelled tasks and the connections.
CLEANUP_TIMEOUT = 0.1
# A program may abandon event loops without closing them. Only this many keep their connections.
STOPPED_LOOPS_MAX = 16


class AsyncioResponse:
    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.status = response.status
        self.headers: Mapping[str, str] = response.headers
        self._response, self._loop = response, asyncio.get_running_loop()

    @property
    def is_complete(self) -> bool:
        return self._response.content.at_eof()

    async def read(self, timeout: float) -> bytes:
        if self._loop is not asyncio.get_running_loop():
            raise OSError("the connection belongs to another event loop")
        return await within(timeout, self._response.content.readany())

    def interrupt(self) -> None:
        self.close()

    def close(self) -> None:
        # aiohttp has already released the connection of a complete response.
        call_in(self._loop, self._response.close)


class Resolver(AbstractResolver):
    """Replaces aiohttp's resolver, whose abandoned lookups fill the loop's executor and delay the loop's end."""

    async def resolve(
        self, host: str, port: int = 0, family: socket.AddressFamily = socket.AF_UNSPEC
    ) -> list[ResolveResult]:
        results = []
        for found, address in await asyncio.wrap_future(look_up(host, port)):
            # The fourth field is the zone of a link-local IPv6 address.
            ip = f"{address[0]}%{address[3]}" if any(address[3:]) else address[0]
            results.append(ResolveResult(hostname=host, host=ip, port=port, family=found, proto=0, flags=0))
        return results

    async def close(self) -> None:
        pass


class Connector(aiohttp.TCPConnector):
    """Drops the connections that have been idle since before a request to their endpoint failed.

    A machine that loses power closes none of its connections, so each would cost another attempt.
    """

    def __init__(self) -> None:
        # The transport limits the connections, so that a wait for one does not count as the node's silence.
        super().__init__(limit=0, use_dns_cache=False, resolver=Resolver(), happy_eyeballs_delay=NEXT_ADDRESS_DELAY)
        self._failed_at: dict[URL, float] = {}
        self._idle_since = weakref.WeakKeyDictionary[object, float]()

    def record_failure(self, url: URL, started_at: float) -> None:
        self._failed_at[url.origin()] = max(started_at, self._failed_at.get(url.origin(), started_at))

    async def connect(self, req: aiohttp.ClientRequest, *arguments: Any, **keywords: Any) -> Connection:
        failed_at = self._failed_at.get(req.url.origin(), -math.inf) if self._failed_at else -math.inf
        while True:
            connection = await super().connect(req, *arguments, **keywords)
            protocol = connection.protocol
            if self._idle_since.get(protocol, math.inf) >= failed_at:
                break
            connection.close()
        connection.add_callback(lambda: self._idle_since.update({protocol: time.monotonic()}))
        return connection


class LoopState:
    """The connections, tasks and other state of one event loop."""

    def __init__(self) -> None:
        self.session: aiohttp.ClientSession | None = None
        self.locals: dict[object, Any] = {}
        # The event loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()
        self._keeper: AsyncGenerator[aiohttp.ClientSession, None] | None = None

    async def open_session(self) -> aiohttp.ClientSession:
        self._keeper = self._keep_session()
        return await anext(self._keeper)

    async def close_session(self) -> None:
        keeper, self._keeper = self._keeper, None
        if keeper:
            await keeper.aclose()

    def spawn(self, name: str, task: Coroutine[Any, Any, None]) -> None:
        running = asyncio.create_task(task, name=f"mangrove-{name}")
        self._tasks.add(running)
        running.add_done_callback(self._tasks.discard)

    def start_closing(self) -> set[asyncio.Task[None]]:
        """Returns the tasks that have yet to end."""
        for task in self._tasks - {asyncio.current_task()}:
            task.cancel()
        self.spawn("close", self.close_session())
        return self._tasks - {asyncio.current_task()}

    async def _keep_session(self) -> AsyncGenerator[aiohttp.ClientSession, None]:
        """This is a generator because an event loop closes its generators before it ends."""
        async with aiohttp.ClientSession(
            connector=Connector(),
            cookie_jar=aiohttp.DummyCookieJar(),
            skip_auto_headers=("Accept-Encoding", "Content-Type"),
            middlewares=(send_once,),
        ) as self.session:
            try:
                yield self.session
            finally:
                self.session = None


class AsyncioRuntime:
    def __init__(self) -> None:
        self._states: dict[asyncio.AbstractEventLoop, LoopState] = {}
        self._is_closed = False

    async def request(
        self,
        method: str,
        url: str,
        target: str,
        headers: dict[str, str],
        body: bytes | None,
        tls: SSLContext,
        timeouts: Timeouts,
    ) -> AsyncioResponse:
        if self._is_closed:
            raise ConnectError("the client is closed")
        state = self._state()
        if not state.session:
            await self._forget_stopped_loops()
        session = state.session or await state.open_session()
        location, started_at = URL(url + target, encoded=True), time.monotonic()
        request = session.request(
            method,
            location,
            headers=headers,
            data=body,
            ssl=tls,
            allow_redirects=False,
            timeout=aiohttp.ClientTimeout(connect=timeouts[0], ceil_threshold=math.inf),
        )
        try:
            return AsyncioResponse(await within(timeouts[1], request))
        except OSError:
            if isinstance(session.connector, Connector):
                session.connector.record_failure(location, started_at)
            raise

    def local(self, create: Callable[[], T]) -> T:
        values = self._state().locals
        value: T = values.get(create) or values.setdefault(create, create())
        return value

    def spawn(self, name: str, task: Coroutine[Any, Any, None], is_short: bool = False) -> None:
        self._state().spawn(name, task)

    def signal(self) -> AsyncioSignal:
        return AsyncioSignal()

    def semaphore(self, permits: int) -> AsyncioSemaphore:
        return AsyncioSemaphore(permits)

    async def close(self) -> None:
        self._is_closed = True
        await self._forget_stopped_loops()
        own = self._state()
        for loop, state in self._states.copy().items():
            if state is not own:
                call_in(loop, state.start_closing)
        await asyncio.wait(own.start_closing(), timeout=CLEANUP_TIMEOUT)

    def _state(self) -> LoopState:
        loop = asyncio.get_running_loop()
        return self._states.get(loop) or self._states.setdefault(loop, LoopState())

    async def _forget_stopped_loops(self) -> None:
        for loop in self._states.copy():
            if loop.is_closed() and (state := self._states.pop(loop, None)):
                await state.close_session()
        stopped = [loop for loop in self._states.copy() if not loop.is_running()]
        for loop in stopped[:-STOPPED_LOOPS_MAX]:
            self._states.pop(loop, None)


async def send_once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Hides connection errors from aiohttp, which would repeat a PUT or DELETE that may have been stored."""
    try:
        return await send(request)
    except aiohttp.ClientError as error:
        if isinstance(error, aiohttp.ClientConnectorDNSError):
            raise HiddenError(ConnectError(str(error.os_error))) from error
        is_unsent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
        raise HiddenError(ConnectError(str(error)) if is_unsent else OSError(str(error))) from error


class HiddenError(Exception):
    """Carries an `OSError` through aiohttp, which would wrap it."""


class TimeLimit:
    """Limits a wait for the network, as `asyncio.timeout` does.

    A late timer shows that the loop was blocked, so the wait then makes up for that time. Even a punctual timer lets
    the loop read its sockets once more.
    """

    def __init__(self, timeout: float) -> None:
        task = asyncio.current_task()
        assert task
        self._task, self._loop, self._timeout, self._has_expired = task, task.get_loop(), timeout, False
        self._earlier_cancellations = task.cancelling() if sys.version_info >= (3, 11) else 0

    def __enter__(self) -> None:
        self._ends_at = self._loop.time() + self._timeout
        self._timer = self._loop.call_at(self._ends_at, self._extend)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._timer.cancel()
        if not self._has_expired:
            return
        # Another cancellation takes precedence. Before Python 3.11, a task does not count them.
        if sys.version_info >= (3, 11) and self._task.uncancel() > self._earlier_cancellations:
            return
        if kind is asyncio.CancelledError:
            raise asyncio.TimeoutError

    def _extend(self) -> None:
        delay = self._loop.time() - self._ends_at
        self._timer = self._loop.call_later(max(0.001, min(delay, self._timeout)), self._expire)

    def _expire(self) -> None:
        self._has_expired = self._task.cancel()


async def within(timeout: float, awaitable: Awaitable[T]) -> T:
    try:
        with TimeLimit(timeout):
            return await awaitable
    except HiddenError as error:
        raise error.args[0] from error.__cause__
    except asyncio.TimeoutError:
        raise TimeoutError(f"nothing arrived for {timeout:.1f} s") from None
    except aiohttp.ClientError as error:
        raise OSError(str(error)) from error
