"""Defines the client for asyncio."""

from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Mapping
from contextlib import AbstractAsyncContextManager
from typing import Any, Literal, TypeVar, overload

from ._lock import AsyncLock, OnLost
from ._mirror import AsyncMirror, MirrorOptions, OnChange
from ._operations import Operations, Timeout
from ._registration import AsyncRegistration
from ._runtime import Runtime
from ._watch import AsyncWatch
from ._wire import Duration, Entry, Key, Page, Value

V = TypeVar("V")
C = TypeVar("C", bound=AbstractAsyncContextManager[Any])


class Opening(Coroutine[Any, Any, C]):
    """A coroutine that also works in `async with`, which closes its result at the end."""

    def __init__(self, coroutine: Coroutine[Any, Any, C]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, Any, C]:
        return self._coroutine.__await__()

    def send(self, value: Any) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    async def __aenter__(self) -> C:
        self._result = await self._coroutine
        await self._result.__aenter__()
        return self._result

    async def __aexit__(self, *error: Any) -> None:
        await self._result.__aexit__(*error)


class AsyncClient(Operations):
    """A client with the methods of `Client`, which event loops can share. A cancelled write may have been stored."""

    def list(self, prefix: Key = "", *, timeout: Timeout = None) -> AsyncIterator[Entry]:
        """See `Client.list`."""
        return self._pages(lambda start: self._entry_page(prefix, start, timeout))

    def keys(self, prefix: Key = "", *, delimiter: Key | None = None, timeout: Timeout = None) -> AsyncIterator[str]:
        """See `Client.keys`."""
        return self._pages(lambda start: self._key_page(prefix, delimiter, start, timeout))

    def watch(self, prefix: Key = "", *, initial: bool = False, timeout: Timeout = None) -> Opening[AsyncWatch]:
        """See `Client.watch`."""

        async def connect() -> AsyncWatch:
            return AsyncWatch(await self._watch(prefix, initial, timeout))

        return Opening(connect())

    @overload
    def mirror(
        self,
        prefix: Key,
        *,
        binary: Literal[False] = False,
        decode: None = None,
        defaults: Mapping[str, str] | None = None,
        on_change: OnChange[str] | None = None,
        timeout: Duration = 30,
    ) -> Opening[AsyncMirror[str]]: ...
    @overload
    def mirror(
        self,
        prefix: Key,
        *,
        binary: Literal[True],
        decode: None = None,
        defaults: Mapping[str, bytes] | None = None,
        on_change: OnChange[bytes] | None = None,
        timeout: Duration = 30,
    ) -> Opening[AsyncMirror[bytes]]: ...
    @overload
    def mirror(
        self,
        prefix: Key,
        *,
        binary: bool = False,
        decode: Callable[[Any], V],
        defaults: Mapping[str, V] | None = None,
        on_change: OnChange[V] | None = None,
        timeout: Duration = 30,
    ) -> Opening[AsyncMirror[V]]: ...
    def mirror(
        self,
        prefix: Key,
        *,
        binary: bool = False,
        decode: Callable[[Any], Any] | None = None,
        defaults: Mapping[str, Any] | None = None,
        on_change: OnChange[Any] | None = None,
        timeout: Duration = 30,
    ) -> Opening[AsyncMirror[Any]]:
        """See `Client.mirror`. `on_change` may be a coroutine function, for which the next change waits."""
        mirror = AsyncMirror(self._transport, prefix, MirrorOptions(binary, decode, defaults, on_change))
        return Opening(self._mirror(mirror, timeout))

    def register(
        self, key: Key, value: Value, ttl: Duration = 30, *, start_offline: bool = False
    ) -> Opening[AsyncRegistration]:
        """See `Client.register`."""
        return Opening(self._register(AsyncRegistration, key, value, ttl, start_offline))

    def lock(
        self,
        key: Key,
        ttl: Duration = 15,
        *,
        wait: Duration | None = None,
        holder: str | None = None,
        on_lost: OnLost | None = None,
    ) -> Opening[AsyncLock]:
        """See `Client.lock`. A loss also cancels the lock's `async with` block."""
        return Opening(self._lock(AsyncLock, key, ttl, wait, holder, on_lost))

    async def close(self) -> None:
        """Closes the client's mirrors, watches, registrations and connections, and loses its locks.

        Later requests fail.
        """
        await self._close()

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    def _create_runtime(self, connections_max: int) -> Runtime:
        try:
            from ._asyncio_runtime import AsyncioRuntime
        except ImportError as error:
            raise ImportError("AsyncClient needs aiohttp: install mangrove-client with the extra [asyncio]") from error
        return AsyncioRuntime()

    async def _pages(self, fetch: Callable[[str | None], Coroutine[Any, Any, Page[V]]]) -> AsyncIterator[V]:
        start = None
        while True:
            items, start = await fetch(start)
            for item in items:
                yield item
            if start is None:
                return
