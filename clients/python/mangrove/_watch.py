"""Streams the changes below a prefix, across reconnections."""

import json
import math
import time
from collections import deque
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from typing import Literal

from ._errors import MangroveError, UnavailableError
from ._exchange import RESPONSE_FAILURES, SILENCE_TIMEOUT, Request, Route
from ._runtime import Response, run_blocking
from ._transport import Transport, backoff
from ._wire import MESSAGE_BYTES_MAX, Entry, Key, Reply, decode_key, parse_entry, target

# A connection that has lasted this many seconds is reopened without a delay.
STABLE_AFTER = 2.0
# A stale node gets this many seconds to recover once a majority is reachable. Right after a partition, the majority
# lacks that node's writes.
RECOVERY_GRACE = 5.0
# The node's clock is assumed to be slower than the client's by at most this fraction.
CLOCK_DRIFT_MAX = 0.001


@dataclass(frozen=True)
class Event:
    """An event of a watch.

    `put` has `key` and `entry`, and `delete` has `key`. `reset` means that changes may have been missed. `synced` and
    `heartbeat` have `stale`, and `staleness` in seconds if the node knows it. `disconnected` has `error`.
    """

    type: Literal["put", "delete", "reset", "synced", "heartbeat", "disconnected"]
    key: str = ""
    entry: Entry | None = None
    staleness: float | None = None
    stale: bool = False
    error: MangroveError | None = None


class StreamClock:
    """Bounds the time that the events of one connection spend in transit and in buffers.

    The origin is the earliest time at which the node can have opened the stream. It advances slowly to absorb drift.
    """

    def __init__(self, requested_at: float) -> None:
        self._origin = self._updated_at = requested_at
        self._setup_time = time.monotonic() - requested_at
        # The latest time at which the node can have sent the last heartbeat.
        self.heard_at = time.monotonic()

    def delay(self, elapsed_ms: float | None) -> float:
        """Returns the delay of an event that the node sent this long after it opened the stream."""
        now = time.monotonic()
        if elapsed_ms is None:
            self.heard_at = now
            return 0
        elapsed = elapsed_ms / 1000
        self._origin = min(self._origin + (now - self._updated_at) * CLOCK_DRIFT_MAX, now - elapsed)
        self._updated_at, self.heard_at = now, min(now, self._origin + elapsed + self._setup_time)
        return now - elapsed - self._origin


class Connection:
    """One response of a watch."""

    def __init__(self, response: Response, route: Route, requested_at: float) -> None:
        self.response, self.route, self.clock = response, route, StreamClock(requested_at)
        self.in_snapshot, self.is_stale, self.needed_at = False, True, time.monotonic()
        self._lines: deque[bytearray] = deque()
        self._pending = bytearray()
        self._fields: dict[str, str] = {}
        self._silent_since: float | None = None

    async def read_message(self) -> dict[str, str]:
        """Returns the fields of the next server-sent event. A node sends each field on a single line."""
        while True:
            while not self._lines:
                await self._read_lines()
            name, colon, value = self._lines.popleft().decode().removesuffix("\r").partition(":")
            if name in ("event", "id", "data"):
                self._fields[name] = value.removeprefix(" ")
            elif not name and not colon:
                fields, self._fields = self._fields, {}
                return fields

    async def _read_lines(self) -> None:
        # The silence also counts across reads that the caller cancels.
        self._silent_since = self._silent_since or time.monotonic()
        chunk = await self.response.read(max(0.01, self._silent_since + SILENCE_TIMEOUT - time.monotonic()))
        if not chunk:
            raise UnavailableError(f"{self.route.url} ended the watch")
        self._silent_since = None
        self._pending += chunk
        if len(self._pending) > MESSAGE_BYTES_MAX:
            raise ValueError("an event is too long")
        if b"\n" in chunk:
            *lines, self._pending = self._pending.split(b"\n")
            self._lines.extend(lines)


class EventStream:
    """The events of all connections of a watch."""

    def __init__(self, transport: Transport, prefix: Key, initial: bool, is_mirror: bool = False) -> None:
        self._transport, self._initial = transport, initial
        self._target = target(
            "/v1/watch",
            prefix=prefix,
            values="text",
            heartbeat="1s",
            initial="true" if initial else None,
            metadata="false" if is_mirror else None,
            renewals="false" if is_mirror else None,
        )
        self._last_id: str | None = None
        self._connection: Connection | None = None
        self._closed = transport.runtime.signal()
        self._is_reading, self._failures, self._started_at = False, 0, time.monotonic()

    @property
    def heard_at(self) -> float:
        return connection.clock.heard_at if (connection := self._connection) else -math.inf

    async def connect(self, retry_for: float | None = None, deadline: float = math.inf) -> None:
        headers = {"Last-Event-ID": self._last_id}
        request = Request("GET", self._target, check_event_stream, headers, deadline=deadline, is_stream=True)
        _, route = await self._transport.send(request, self._closed, retry_for)
        assert request.stream
        self._connection = Connection(request.stream, route, request.sent_at)
        if self._closed.is_set():
            self._disconnect()

    async def next(self) -> Event | None:
        """Returns None once the stream is closed. It raises `RejectedError` if a node refuses the watch."""
        self._is_reading = True
        try:
            while not self._closed.is_set():
                try:
                    event = await (self._read(self._connection) if self._connection else self._reconnect())
                except UnavailableError as error:
                    self._disconnect()
                    event = Event("disconnected", error=error)
                if event and not self._closed.is_set():
                    return event
            return None
        finally:
            self._is_reading = False
            if self._closed.is_set():
                self._disconnect()

    async def next_or_failure(self) -> Event | None:
        """Reports a refusal as `disconnected` too. The next call tries again, because a token may be replaced."""
        try:
            return await self.next()
        except MangroveError as error:
            return Event("disconnected", error=error)

    def interrupt(self) -> None:
        if connection := self._connection:
            connection.response.interrupt()

    async def aclose(self) -> None:
        self._closed.set()
        self.interrupt()
        if not self._is_reading:
            self._disconnect()

    def _disconnect(self) -> None:
        connection, self._connection = self._connection, None
        if connection:
            connection.response.close()

    async def _reconnect(self) -> Event | None:
        if time.monotonic() - self._started_at > STABLE_AFTER:
            self._failures = 0
        if self._failures and await self._closed.wait_for(backoff(self._failures)):
            return None
        self._failures, self._started_at = self._failures + 1, time.monotonic()
        await self.connect()
        return None if self._last_id or self._initial else Event("reset")

    async def _read(self, connection: Connection) -> Event | None:
        route = connection.route
        if not route.is_fallback or self._transport.current_route().is_fallback:
            connection.needed_at = time.monotonic()
        is_overdue = time.monotonic() - connection.needed_at > RECOVERY_GRACE
        if is_overdue and connection.is_stale and not connection.in_snapshot:
            raise UnavailableError("the watch is moving to a node in the majority")
        try:
            fields = await connection.read_message()
            event = parse_event(fields, connection.clock)
        except RESPONSE_FAILURES as cause:
            # After any failure but silence, the same node is tried first, because only it can resume the watch.
            route.has_failed |= isinstance(cause, TimeoutError)
            raise UnavailableError(f"the watch at {route.url} failed: {cause!r}") from cause
        if event and event.type in ("reset", "synced"):
            connection.in_snapshot = self._initial and event.type == "reset"
        if event and event.type in ("synced", "heartbeat"):
            connection.is_stale = event.stale
        # An interrupted snapshot cannot be resumed.
        self._last_id = None if connection.in_snapshot else fields.get("id", self._last_id) or None
        return event


class Watch(Iterator[Event]):
    """An iterator of events that reconnects by itself. It raises `RejectedError` if a node refuses the watch."""

    def __init__(self, stream: EventStream) -> None:
        self._stream = stream

    def __next__(self) -> Event:
        if event := run_blocking(self._stream.next()):
            return event
        raise StopIteration

    def close(self) -> None:
        """Ends the iteration. Any thread may call this."""
        run_blocking(self._stream.aclose())

    def __enter__(self) -> "Watch":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class AsyncWatch(AsyncIterator[Event]):
    """A `Watch` for asyncio. Cancelling the wait for an event loses none."""

    def __init__(self, stream: EventStream) -> None:
        self._stream = stream

    async def __anext__(self) -> Event:
        if event := await self._stream.next():
            return event
        raise StopAsyncIteration

    async def close(self) -> None:
        """Ends the iteration. Any task may call this."""
        await self._stream.aclose()

    async def __aenter__(self) -> "AsyncWatch":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def check_event_stream(reply: Reply) -> None:
    if not reply.headers.get("content-type", "").startswith("text/event-stream"):
        raise ValueError("the response is not an event stream")


def parse_event(fields: dict[str, str], clock: StreamClock) -> Event | None:
    match fields.get("event"):
        case "put":
            # A mirror asks for no metadata, so that it loads in fewer round trips.
            entry = parse_entry({"etag": "", "siblings": 0} | json.loads(fields["data"]))
            return Event("put", entry.key, entry)
        case "delete":
            return Event("delete", decode_key(json.loads(fields["data"])["key"]))
        case "reset":
            return Event("reset")
        case "synced" | "heartbeat" as name:
            data = json.loads(fields["data"])
            delay = clock.delay(data.get("elapsed_ms"))
            staleness = None if data["staleness_ms"] is None else data["staleness_ms"] / 1000 + delay
            return Event(name, staleness=staleness, stale=data["stale"])
        case "cut":
            data = json.loads(fields["data"])
            raise UnavailableError(f"the node ended the watch: {data.get('detail')}", data.get("reason"))
    return None
