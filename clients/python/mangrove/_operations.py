"""Defines the operations on keys, which both clients share."""

import json
import math
import os
import time
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, Generic, TypeVar

from . import _batch as batches
from . import _wire as wire
from ._errors import MangroveError, OutcomeUnknownError, RejectedError, TooFewCopiesError, UnavailableError
from ._exchange import Request
from ._lock import BaseLock, OnLost
from ._mirror import BaseMirror
from ._registration import BaseRegistration
from ._runtime import Runtime
from ._settings import Path, Settings
from ._transport import Transport
from ._waiter import Waiter
from ._watch import EventStream
from ._wire import DeleteResult, Duration, Entry, Key, Members, Reply, Siblings, Tags, Value, WriteResult

T = TypeVar("T")
R = TypeVar("R", bound=BaseRegistration)
L = TypeVar("L", bound=BaseLock)
M = TypeVar("M", bound=BaseMirror[Any])
Timeout = Duration | None

# A node waits this many seconds for the other members that a read needs.
MEMBERS_TIMEOUT = 5.0
PAGE_KEYS = 1000
# Each of these registrations has a connection of its own.
WATCHED_REGISTRATIONS_MAX = 16


class WeakCollection(Generic[T]):
    """Unlike a `WeakSet`, it can hold a mapping, and can be iterated while another thread adds an item."""

    def __init__(self) -> None:
        self._items: weakref.WeakValueDictionary[int, T] = weakref.WeakValueDictionary()

    def add(self, item: T) -> None:
        self._items[id(item)] = item

    def __iter__(self) -> Iterator[T]:
        return (item for reference in self._items.valuerefs() if (item := reference()) is not None)


class BaseClient:
    """Holds a client's transport, and everything that closes with it."""

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        token_file: Path | None = None,
        ca: Path | None = None,
        cert: Path | None = None,
        key: Path | None = None,
        timeout: Duration = 10,
        connections_max: int = 32,
    ) -> None:
        """The arguments default to MANGROVE_ENDPOINTS, MANGROVE_TOKEN or else MANGROVE_TOKEN_FILE, and MANGROVE_CA.

        `token_file` may be an access file, which also supplies the endpoints and the CA. `ca` names a PEM file.
        `cert` and `key` are the paths of a client certificate and, unless it is in the same file, of its private key.
        They default to MANGROVE_CLIENT_CERT and MANGROVE_CLIENT_KEY. All files are read again after a failure.
        `timeout` limits the retries of a request, and the wait for the response to a write. A method's own `timeout`
        limits all waits of each request that it sends. `connections_max` limits the concurrent requests to one node.
        All times are seconds or a `timedelta`.
        Keys that are not UTF-8 are returned with surrogate escapes, and are accepted in that form or as bytes.
        """
        if connections_max < 1:
            raise ValueError("connections_max must be at least 1")
        settings = Settings(endpoints, token, token_file, ca, cert, key)
        runtime = self._create_runtime(connections_max)
        self._transport = Transport(runtime, settings, wire.to_timeout(timeout), connections_max)
        self._registrations = WeakCollection[BaseRegistration]()
        self._locks = WeakCollection[BaseLock]()
        self._streams = WeakCollection[EventStream]()
        self._mirrors = WeakCollection[BaseMirror[Any]]()
        self._is_closing = False

    def _create_runtime(self, connections_max: int) -> Runtime:
        raise NotImplementedError

    async def _close(self) -> None:
        self._is_closing = True
        for lock in self._locks:
            lock._abandon()
        try:
            await self._delete_keys()
        finally:
            self._transport.is_closed = True
            for mirror in self._mirrors:
                await mirror._close()
            for stream in self._streams:
                await stream.aclose()
            await self._transport.runtime.close()

    async def _delete_keys(self) -> None:
        """Closes all registrations at once, and waits for them and for the waiters of locks."""
        registrations = [registration for registration in self._registrations if registration._pid == os.getpid()]
        for registration in registrations:
            self._transport.runtime.spawn("close", registration._close(), is_short=True)
        waiters = [lock._waiter.has_left for lock in self._locks if lock._pid == os.getpid()]
        # The program may have begun to close some of them itself.
        await self._transport.wait_for_clean_up([registration._ended for registration in registrations] + waiters)
        for registration in registrations:
            registration._abandon()

    async def _watch(self, prefix: Key, initial: bool, timeout: Timeout) -> EventStream:
        stream = EventStream(self._transport, prefix, initial)
        self._streams.add(stream)
        await stream.connect(*to_limits(timeout))
        return stream

    async def _mirror(self, mirror: M, timeout: Duration) -> M:
        self._mirrors.add(mirror)
        await mirror._load(wire.to_seconds("timeout", timeout))
        return mirror

    async def _register(self, kind: type[R], key: Key, value: Value, ttl: Duration, start_offline: bool) -> R:
        is_watched = sum(other._is_active() for other in self._registrations) < WATCHED_REGISTRATIONS_MAX
        registration = kind(self._transport, key, value, wire.to_seconds("TTL", ttl), is_watched)
        self._registrations.add(registration)
        if self._is_closing:
            await registration._close()
            raise MangroveError("the client is closed")
        await registration._start(start_offline)
        return registration

    async def _lock(
        self, kind: type[L], key: Key, ttl: Duration, wait: Timeout, holder: str | None, on_lost: OnLost | None
    ) -> L:
        seconds = math.inf if wait is None else wire.to_seconds("wait", wait)
        if not seconds >= 0:
            raise ValueError("the wait must not be negative")
        lock = kind(self._transport, Waiter(self._transport, key, wire.to_seconds("TTL", ttl), holder), on_lost)
        self._locks.add(lock)
        if self._is_closing:
            lock._abandon()
        await lock._acquire(seconds)
        return lock

    async def _entry_page(self, prefix: Key, start: str | None, timeout: Timeout) -> wire.Page[Entry]:
        target = wire.target("/v1/kv", prefix=prefix, start=start, values="text", limit=PAGE_KEYS)
        return await self._send(Request("GET", target, wire.read_entry_page), timeout)

    async def _key_page(
        self, prefix: Key, delimiter: Key | None, start: str | None, timeout: Timeout
    ) -> wire.Page[str]:
        target = wire.target("/v1/kv", prefix=prefix, delimiter=delimiter, start=start, keys="true", limit=PAGE_KEYS)
        return await self._send(Request("GET", target, wire.read_key_page), timeout)

    async def _send(self, request: Request[T], timeout: Timeout) -> T:
        retry_for, request.deadline = to_limits(timeout)
        return (await self._transport.send(request, None, retry_for))[0]

    async def _read(
        self, target: str, read: Callable[[Reply], T], r: Members, context: str | None, timeout: Timeout
    ) -> T | None:
        return await self._send_unless_missing(read_request(target, read, r, context), timeout)

    async def _write(
        self,
        method: str,
        target: str,
        timeout: Timeout,
        headers: Mapping[str, str | None] | None = None,
        body: bytes | None = None,
    ) -> WriteResult:
        request = Request(method, target, wire.read_write_result, headers or {}, body, repeatable=False)
        return await self._send(request, timeout)

    async def _send_unless_missing(self, request: Request[T], timeout: Timeout) -> T | None:
        try:
            return await self._send(request, timeout)
        except RejectedError as error:
            if error.type == "key-not-found":
                return None
            raise


def read_request(target: str, read: Callable[[Reply], T], r: Members, context: str | None) -> Request[T]:
    request = Request("GET", target, read, {"Mangrove-Context": context})
    if r or context:
        request.attempt_timeout += MEMBERS_TIMEOUT
    return request


class Operations(BaseClient):
    """The methods that return one result. `AsyncClient` inherits them, and `Client` wraps them."""

    async def get(
        self, key: Key, *, r: Members = None, context: str | None = None, timeout: Timeout = None
    ) -> Entry | None:
        """Returns the latest value, or None. With `context`, the result is no older than that context token.

        With `r="linearizable"`, it reflects every conditional write that an earlier request has seen.
        """
        return await self._read(wire.key_target(key, r=r), partial(wire.read_entry, key), r, context, timeout)

    async def siblings(
        self, key: Key, *, r: Members = None, context: str | None = None, timeout: Timeout = None
    ) -> Siblings:
        """Returns all concurrent values. To merge them, `put` a value with the result's `context`."""
        target = wire.key_target(key, siblings="true", r=r)
        try:
            return await self._send(read_request(target, wire.read_siblings, r, context), timeout)
        except RejectedError as error:
            if error.type == "key-not-found":
                return Siblings([], error._context)
            raise

    async def put(
        self,
        key: Key,
        value: Value,
        *,
        ttl: Duration | None = None,
        content_type: str | None = None,
        context: str | None = None,
        if_match: Tags = None,
        if_none_match: Tags = None,
        w: Members = None,
        timeout: Timeout = None,
    ) -> WriteResult:
        """Stores a value. A condition is an `etag`, several of them, or "*" for any value."""
        body, default_type = wire.encode_value(value)
        headers = wire.write_headers(context, if_match, if_none_match) | {"Content-Type": content_type or default_type}
        return await self._write("PUT", wire.key_target(key, ttl=wire.encode_ttl(ttl), w=w), timeout, headers, body)

    async def delete(
        self,
        key: Key,
        *,
        context: str | None = None,
        if_match: Tags = None,
        if_none_match: Tags = None,
        w: Members = None,
        timeout: Timeout = None,
    ) -> WriteResult:
        """Deletes the key's values, if it has any."""
        headers = wire.write_headers(context, if_match, if_none_match)
        return await self._write("DELETE", wire.key_target(key, w=w), timeout, headers)

    async def delete_prefix(self, prefix: Key, *, w: Members = None, timeout: Timeout = None) -> DeleteResult:
        """Deletes all keys below a prefix, which must not be empty. It is not atomic."""
        result, start = DeleteResult(0, None), None
        while True:
            target = wire.target("/v1/kv", prefix=prefix, start=start, undo=result.undo_id, w=w)
            request = Request("DELETE", target, wire.read_delete_page, repeatable=False)
            try:
                part, start = await self._send(request, timeout)
            except TooFewCopiesError as error:
                raise OutcomeUnknownError(f"some keys may remain: {error}", error.type, error.status) from error
            except (RejectedError, UnavailableError) as error:
                if not result.keys:
                    raise
                message = f"the delete stopped after {result.keys} keys: {error}"
                raise OutcomeUnknownError(message, error.type, error.status) from error
            result = DeleteResult(result.keys + part.keys, part.undo_id or result.undo_id)
            if start is None:
                return result

    async def increment(
        self, key: Key, amount: int = 1, *, ttl: Duration | None = None, w: Members = None, timeout: Timeout = None
    ) -> int:
        """Adds to a counter, and returns its value on this node. `ttl` applies only if the key has none yet."""
        target = wire.key_target(key, incr=str(amount), ttl=wire.encode_ttl(ttl), w=w)
        return await self._send(Request("PATCH", target, lambda reply: int(reply.body), repeatable=False), timeout)

    async def expire(self, key: Key, ttl: Duration | None, *, w: Members = None, timeout: Timeout = None) -> bool:
        """Sets the key's TTL, or removes it if `ttl` is None. Returns whether the key exists."""
        target = wire.key_target(key, ttl=wire.encode_ttl(ttl) or "none", w=w)
        request = Request("PATCH", target, wire.read_write_result, repeatable=False)
        return await self._send_unless_missing(request, timeout) is not None

    async def get_field(self, key: Key, field: Key, *, r: Members = None, timeout: Timeout = None) -> bytes | None:
        """Returns one field of a hash, or None."""
        target = wire.key_target(key, field=required(field), r=r)
        entry = await self._read(target, partial(wire.read_entry, key), r, None, timeout)
        return entry.value if entry else None

    async def fields(self, key: Key, *, r: Members = None, timeout: Timeout = None) -> dict[str, bytes]:
        """Returns all fields of a hash. A missing key has none."""
        return await self._read(wire.key_target(key, r=r), wire.read_fields, r, None, timeout) or {}

    async def put_field(
        self, key: Key, field: Key, value: Value, *, w: Members = None, timeout: Timeout = None
    ) -> WriteResult:
        """Stores one field of a hash."""
        target = wire.key_target(key, field=required(field), w=w)
        return await self._write("PUT", target, timeout, body=wire.encode_value(value)[0])

    async def delete_field(self, key: Key, field: Key, *, w: Members = None, timeout: Timeout = None) -> WriteResult:
        """Deletes one field of a hash, if it exists."""
        return await self._write("DELETE", wire.key_target(key, field=required(field), w=w), timeout)

    async def has_element(self, key: Key, element: Key, *, r: Members = None, timeout: Timeout = None) -> bool:
        """Returns whether a set contains an element."""
        target = wire.key_target(key, element=required(element), r=r)
        return await self._read(target, partial(wire.read_entry, key), r, None, timeout) is not None

    async def elements(self, key: Key, *, r: Members = None, timeout: Timeout = None) -> set[str]:
        """Returns all elements of a set. A missing key has none."""
        return await self._read(wire.key_target(key, r=r), wire.read_elements, r, None, timeout) or set()

    async def add_element(self, key: Key, element: Key, *, w: Members = None, timeout: Timeout = None) -> WriteResult:
        """Adds an element to a set."""
        return await self._write("PUT", wire.key_target(key, element=required(element), w=w), timeout)

    async def delete_element(
        self, key: Key, element: Key, *, w: Members = None, timeout: Timeout = None
    ) -> WriteResult:
        """Deletes an element of a set, if it exists."""
        return await self._write("DELETE", wire.key_target(key, element=required(element), w=w), timeout)

    async def batch(
        self, operations: Iterable[batches.Operation], *, w: Members = None, timeout: Timeout = None
    ) -> list[batches.BatchResult]:
        """Runs operations in order, in one request. Each can fail by itself, so check the `error` of each result."""
        operations = list(operations)
        body = json.dumps({"operations": [batches.encode_operation(operation) for operation in operations]})
        request = Request(
            "POST",
            wire.target("/v1/batch", w=w),
            partial(batches.read_results, operations),
            {"Content-Type": "application/json"},
            body.encode(),
            repeatable=all(operation["op"] == "get" for operation in operations),
        )
        return await self._send(request, timeout)


def required(name: Key) -> Key:
    """Refuses None, which would make a request for a field or an element apply to the whole key."""
    wire.encode_key(name)
    return name


def to_limits(timeout: Timeout) -> tuple[float | None, float]:
    """Returns how long a call with this timeout is retried, and its deadline."""
    if timeout is None:
        return None, math.inf
    seconds = wire.to_timeout(timeout)
    return seconds, time.monotonic() + seconds
