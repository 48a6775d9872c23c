"""Defines the client whose calls block."""

import functools
import inspect
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any, Concatenate, Literal, ParamSpec, TypeVar, overload

from ._blocking_runtime import BlockingRuntime
from ._lock import Lock, OnLost
from ._mirror import Mirror, MirrorOptions, OnChange
from ._operations import BaseClient, Operations, Timeout
from ._registration import Registration
from ._runtime import Runtime, run_blocking
from ._watch import Watch
from ._wire import Duration, Entry, Key, Page, Value

P = ParamSpec("P")
V = TypeVar("V")


def blocking(
    operation: Callable[Concatenate[Any, P], Coroutine[Any, Any, V]],
) -> Callable[Concatenate["Client", P], V]:
    @functools.wraps(operation)
    def method(client: "Client", /, *arguments: P.args, **keywords: P.kwargs) -> V:
        return run_blocking(operation(client, *arguments, **keywords))

    return method


class Client(BaseClient):
    """A client of one cluster, which threads and forked children can share."""

    get = blocking(Operations.get)
    siblings = blocking(Operations.siblings)
    put = blocking(Operations.put)
    delete = blocking(Operations.delete)
    delete_prefix = blocking(Operations.delete_prefix)
    increment = blocking(Operations.increment)
    expire = blocking(Operations.expire)
    get_field = blocking(Operations.get_field)
    fields = blocking(Operations.fields)
    put_field = blocking(Operations.put_field)
    delete_field = blocking(Operations.delete_field)
    has_element = blocking(Operations.has_element)
    elements = blocking(Operations.elements)
    add_element = blocking(Operations.add_element)
    delete_element = blocking(Operations.delete_element)
    batch = blocking(Operations.batch)

    def list(self, prefix: Key = "", *, timeout: Timeout = None) -> Iterator[Entry]:
        """Yields the entries below a prefix in the order of their keys, and fetches pages as it needs them."""
        return self._pages(lambda start: self._entry_page(prefix, start, timeout))

    def keys(self, prefix: Key = "", *, delimiter: Key | None = None, timeout: Timeout = None) -> Iterator[str]:
        """Yields only the keys. With a `delimiter`, each folder appears once, and ends with that delimiter."""
        return self._pages(lambda start: self._key_page(prefix, delimiter, start, timeout))

    def watch(self, prefix: Key = "", *, initial: bool = False, timeout: Timeout = None) -> Watch:
        """Streams all later changes. With `initial`, the current values come first, and again after each `reset`."""
        return Watch(run_blocking(self._watch(prefix, initial, timeout)))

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
    ) -> Mirror[str]: ...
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
    ) -> Mirror[bytes]: ...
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
    ) -> Mirror[V]: ...
    def mirror(
        self,
        prefix: Key,
        *,
        binary: bool = False,
        decode: Callable[[Any], Any] | None = None,
        defaults: Mapping[str, Any] | None = None,
        on_change: OnChange[Any] | None = None,
        timeout: Duration = 30,
    ) -> Mirror[Any]:
        """Loads a prefix, and keeps it current until it is closed. Loading fails after `timeout` without progress.

        `decode` converts each text, or each `bytes` with `binary`. If it raises an error, the key keeps its last value.
        `defaults` has the values of the keys that the store lacks. With it, the mirror also starts during an outage.
        The mirror's thread calls `on_change(key, value)` after each later change, with None for a removed key.
        """
        if inspect.iscoroutinefunction(on_change):
            raise TypeError("only AsyncClient can await on_change")
        mirror = Mirror(self._transport, prefix, MirrorOptions(binary, decode, defaults, on_change))
        return run_blocking(self._mirror(mirror, timeout))

    def register(self, key: Key, value: Value, ttl: Duration = 30, *, start_offline: bool = False) -> Registration:
        """Stores a value, and renews it three times per `ttl` until the registration is closed.

        With `start_offline`, an outage sets the registration's `error`, and the value is stored once a node responds.
        """
        return run_blocking(self._register(Registration, key, value, ttl, start_offline))

    def lock(
        self,
        key: Key,
        ttl: Duration = 15,
        *,
        wait: Duration | None = None,
        holder: str | None = None,
        on_lost: OnLost | None = None,
    ) -> Lock:
        """Takes a lock, and renews it four times per `ttl` until it is released or lost.

        Waiters get the lock in the order of their arrival.
        `wait` limits the wait for other programs, or for the end of an outage, and 0 means a single attempt.
        `holder` names this program in the key's value. A background thread calls `on_lost(error)` at most once.
        A call that fails or is interrupted deletes what it has stored. During an outage, that may remain for one TTL.
        """
        return run_blocking(self._lock(Lock, key, ttl, wait, holder, on_lost))

    def close(self) -> None:
        """Closes the client's mirrors, watches, registrations and connections, and loses its locks.

        Later requests fail.
        """
        run_blocking(self._close())

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _create_runtime(self, connections_max: int) -> Runtime:
        return BlockingRuntime(connections_max)

    def _pages(self, fetch: Callable[[str | None], Coroutine[Any, Any, Page[V]]]) -> Iterator[V]:
        start = None
        while True:
            items, start = run_blocking(fetch(start))
            yield from items
            if start is None:
                return
