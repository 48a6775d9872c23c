"""Implements the runtime with asyncio and aiohttp."""

import asyncio
import math
import sys
from collections.abc import Awaitable, Coroutine, Mapping
from contextlib import suppress
from ssl import SSLContext
from typing import Any, TypeVar

import aiohttp
from yarl import URL

from ._runtime import ConnectError, Timeouts

# Before Python 3.12, `asyncio.wait_for` drops a cancellation that arrives together with the result.
if sys.version_info >= (3, 11):
    from asyncio import timeout as time_limit
else:
    from async_timeout import timeout as time_limit

T = TypeVar("T")


class AsyncioResponse:
    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self.status = response.status
        self.headers: Mapping[str, str] = response.headers
        self._response = response

    @property
    def is_complete(self) -> bool:
        return self._response.content.at_eof()

    async def read(self, timeout: float) -> bytes:
        return await within(timeout, self._response.content.readany())

    def interrupt(self) -> None:
        self._response.close()

    def close(self) -> None:
        # aiohttp has already released the connection of a complete response.
        self._response.close()


class AsyncioSignal(asyncio.Event):
    async def wait_for(self, timeout: float) -> bool:
        with suppress(asyncio.TimeoutError):
            async with time_limit(timeout):
                await self.wait()
        return self.is_set()


class AsyncioSemaphore(asyncio.Semaphore):
    async def acquire_within(self, timeout: float) -> bool:
        try:
            async with time_limit(timeout):
                return await self.acquire()
        except asyncio.TimeoutError:
            return False


class AsyncioRuntime:
    def __init__(self) -> None:
        self._loop: asyncio.AbstractEventLoop | None = None
        self._session: aiohttp.ClientSession | None = None
        # The event loop has only weak references to its tasks.
        self._tasks: set[asyncio.Task[None]] = set()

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
        if not self._session or self._loop is not self.scope():
            # The transport limits the connections, so that a wait for one does not count as the node's silence.
            connector = aiohttp.TCPConnector(limit=0, use_dns_cache=False)
            self._loop = self.scope()
            self._session = aiohttp.ClientSession(
                connector=connector,
                cookie_jar=aiohttp.DummyCookieJar(),
                skip_auto_headers=("Accept-Encoding", "Content-Type"),
                middlewares=(send_once,),
            )
        if self._session.closed:
            raise ConnectError("the client is closed")
        request = self._session.request(
            method,
            URL(url + target, encoded=True),
            headers=headers,
            data=body,
            ssl=tls,
            allow_redirects=False,
            timeout=aiohttp.ClientTimeout(connect=timeouts[0], ceil_threshold=math.inf),
        )
        return AsyncioResponse(await within(timeouts[1], request))

    def scope(self) -> asyncio.AbstractEventLoop:
        return asyncio.get_running_loop()

    def spawn(self, name: str, task: Coroutine[Any, Any, None], is_short: bool = False) -> None:
        running = asyncio.create_task(task, name=f"mangrove-{name}")
        self._tasks.add(running)
        running.add_done_callback(self._tasks.discard)

    def signal(self) -> AsyncioSignal:
        return AsyncioSignal()

    def semaphore(self, permits: int) -> AsyncioSemaphore:
        return AsyncioSemaphore(permits)

    async def close(self) -> None:
        tasks = self._tasks - {asyncio.current_task()}
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._session:
            await self._session.close()


async def send_once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Hides connection errors from aiohttp, which would repeat a PUT or DELETE that may have been stored."""
    try:
        return await send(request)
    except aiohttp.ClientError as error:
        is_unsent = isinstance(error, aiohttp.ClientConnectorError | aiohttp.ConnectionTimeoutError)
        raise HiddenError(ConnectError(str(error)) if is_unsent else OSError(str(error))) from error


class HiddenError(Exception):
    """Carries an `OSError` through aiohttp, which would wrap it."""


async def within(timeout: float, awaitable: Awaitable[T]) -> T:
    try:
        async with time_limit(timeout):
            return await awaitable
    except HiddenError as error:
        raise error.args[0] from error.__cause__
    except asyncio.TimeoutError:
        raise TimeoutError(f"nothing arrived for {timeout:.1f} s") from None
    except aiohttp.ClientError as error:
        raise OSError(str(error)) from error
