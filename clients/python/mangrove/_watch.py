"""Streams the changes below a prefix, across reconnections."""

import json
import os
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Literal

from urllib3 import BaseHTTPResponse
from urllib3.exceptions import ReadTimeoutError

from ._errors import MangroveError, UnavailableError
from ._transport import RESPONSE_FAILURES, Request, Route, Transport, backoff
from ._wire import CHUNK_BYTES, MESSAGE_BYTES_MAX, Entry, decode_key, parse_entry, target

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

    def delay(self, elapsed: float) -> float:
        """Returns the delay of an event that the node sent `elapsed` seconds after it opened the stream."""
        now = time.monotonic()
        self._origin = min(self._origin + (now - self._updated_at) * CLOCK_DRIFT_MAX, now - elapsed)
        self._updated_at = now
        return now - elapsed - self._origin


class Watch(Iterator[Event]):
    """An iterator of events that reconnects by itself. It raises `RejectedError` if a node refuses the watch."""

    def __init__(
        self,
        transport: Transport,
        prefix: str | bytes,
        initial: bool,
        timeout: float | None = None,
        metadata: bool = True,
    ) -> None:
        self._transport = transport
        self._initial = initial
        self._target = target(
            "/v1/watch",
            prefix=prefix,
            values="text",
            heartbeat="1s",
            initial="true" if initial else None,
            metadata=None if metadata else "false",
        )
        self._last_id: str | None = None
        self._closed = threading.Event()
        self._pid = os.getpid()
        self._events = self._run(self._connect(timeout))

    def __next__(self) -> Event:
        event = next(self._events)
        if self._closed.is_set():
            raise StopIteration
        return event

    def close(self) -> None:
        """Ends the iteration. Any thread may call this."""
        self._closed.set()
        self._disconnect()

    def __enter__(self) -> "Watch":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _connect(self, timeout: float | None = None) -> Route:
        request = Request("GET", self._target, check_event_stream, {"Last-Event-ID": self._last_id}, is_eager=True)
        self._response, route = self._transport.send(request, self._closed, timeout)
        self._clock = StreamClock(request.sent_at)
        return route

    def _disconnect(self) -> None:
        # Unlike closing, a shutdown wakes the reader, and ends a connection that child processes have inherited.
        if self._pid == os.getpid() and (sock := getattr(self._response.connection, "sock", None)):
            with suppress(OSError):
                socket.socket.shutdown(sock, socket.SHUT_RDWR)

    def _run(self, route: Route | None) -> Iterator[Event]:
        failures = 0
        while not self._closed.is_set():
            started_at = time.monotonic()
            try:
                if route is None:
                    route = self._connect()
                    if not self._last_id and not self._initial:
                        yield Event("reset")
                yield from self._read(route)
            except UnavailableError as error:
                yield Event("disconnected", error=error)
            if time.monotonic() - started_at > STABLE_AFTER:
                failures = 0
            self._closed.wait(backoff(failures) if failures else 0)
            route, failures = None, failures + 1

    def _read(self, route: Route) -> Iterator[Event]:
        in_snapshot, is_stale, needed_at = False, True, time.monotonic()
        try:
            for fields in read_messages(self._response):
                event = parse_event(fields, self._clock)
                if event and event.type in ("reset", "synced"):
                    in_snapshot = self._initial and event.type == "reset"
                # An interrupted snapshot cannot be resumed.
                self._last_id = None if in_snapshot else fields.get("id", self._last_id) or None
                if self._closed.is_set():
                    return
                if event:
                    yield event
                if event and event.type in ("synced", "heartbeat"):
                    is_stale = event.stale
                if not route.is_fallback or self._transport.current_route().is_fallback:
                    needed_at = time.monotonic()
                elif is_stale and not in_snapshot and time.monotonic() - needed_at > RECOVERY_GRACE:
                    raise UnavailableError("the watch is moving to a node in the majority")
            raise UnavailableError(f"{route.url} ended the watch")
        except RESPONSE_FAILURES as cause:
            if not self._closed.is_set():
                # After any failure but silence, the same node is tried first, because only it can resume the watch.
                route.has_failed |= isinstance(cause, ReadTimeoutError)
                raise UnavailableError(f"the watch at {route.url} failed: {cause!r}") from cause
        finally:
            self._disconnect()
            self._response.close()
            self._response.release_conn()


def check_event_stream(response: BaseHTTPResponse) -> BaseHTTPResponse:
    if not response.headers.get("Content-Type", "").startswith("text/event-stream"):
        raise ValueError("the response is not an event stream")
    return response


def read_messages(response: BaseHTTPResponse) -> Iterator[dict[str, str]]:
    """Yields the fields of each complete server-sent event. A node sends each field on a single line."""
    fields: dict[str, str] = {}
    pending = bytearray()
    while chunk := response.read1(CHUNK_BYTES):
        pending += chunk
        if len(pending) > MESSAGE_BYTES_MAX:
            raise ValueError("an event is too long")
        if b"\n" not in chunk:
            continue
        *lines, pending = pending.split(b"\n")
        for line in lines:
            name, colon, value = line.decode().removesuffix("\r").partition(":")
            if name in ("event", "id", "data"):
                fields[name] = value.removeprefix(" ")
            elif not name and not colon:
                yield fields
                fields = {}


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
            delay = 0 if data.get("elapsed_ms") is None else clock.delay(data["elapsed_ms"] / 1000)
            staleness = None if data["staleness_ms"] is None else data["staleness_ms"] / 1000 + delay
            return Event(name, staleness=staleness, stale=data["stale"])
        case "cut":
            data = json.loads(fields["data"])
            raise UnavailableError(f"the node ended the watch: {data.get('detail')}", data.get("reason"))
    return None
