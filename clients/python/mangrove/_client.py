"""Defines the operations on keys."""

import json
import math
import os
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Literal, TypeVar, overload

from urllib3 import BaseHTTPResponse

from . import _wire as wire
from ._errors import RejectedError
from ._mirror import Mirror
from ._registration import Registration
from ._transport import Request, TlsFiles, Transport
from ._watch import Watch
from ._wire import Entry, Siblings, WriteResult

T = TypeVar("T")
Tags = str | Sequence[str] | None
Members = int | str | None

# A node waits this many seconds for the other members that a read needs.
MEMBERS_TIMEOUT = 5.0


class Client:
    """A client of one cluster, which threads and forked children can share.

    The arguments default to MANGROVE_ENDPOINTS, MANGROVE_TOKEN and MANGROVE_CA, which is the path of a PEM file.
    `cert` and `key` are the paths of a client certificate and, unless it is in the same file, of its private key.
    They default to MANGROVE_CLIENT_CERT and MANGROVE_CLIENT_KEY.
    `timeout` limits the retries of a request, and the wait for the response to a write. All times are in seconds.
    Keys that are not UTF-8 are returned with surrogate escapes, and are accepted in that form or as bytes.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        cert: str | os.PathLike[str] | None = None,
        key: str | os.PathLike[str] | None = None,
        timeout: float = 10,
    ) -> None:
        if not 0 < timeout < math.inf:
            raise ValueError("the timeout must be a positive number of seconds")
        if endpoints is None:
            endpoints = os.environ.get("MANGROVE_ENDPOINTS", "127.0.0.1:7710")
        if cert is None:
            cert, key = os.environ.get("MANGROVE_CLIENT_CERT"), key or os.environ.get("MANGROVE_CLIENT_KEY")
        if key and not cert:
            raise ValueError("a private key needs its client certificate")
        self._transport = Transport(
            endpoints.split(",") if isinstance(endpoints, str) else endpoints,
            (os.environ.get("MANGROVE_TOKEN", "") if token is None else token).strip(),
            TlsFiles(os.environ.get("MANGROVE_CA") if ca is None else ca, cert, key),
            timeout,
        )

    def get(self, key: str | bytes, *, r: Members = None, context: str | None = None) -> Entry | None:
        """Returns the latest value, or None. With `context`, the result is no older than that context token."""

        def read(response: BaseHTTPResponse) -> Entry:
            headers = response.headers
            return Entry(
                key=wire.decode_key(wire.encode_key(key)),
                value=wire.read_body(response),
                etag=wire.parse_etag(headers["ETag"]),
                content_type=headers["Content-Type"],
                expires=wire.parse_time(headers.get("Mangrove-Expires")),
                siblings=int(headers["Mangrove-Siblings"]),
                context=headers.get("Mangrove-Context"),
            )

        return self._read(wire.key_target(key, r=r), read, r, context)

    def siblings(self, key: str | bytes, *, r: Members = None, context: str | None = None) -> Siblings:
        """Returns all concurrent values. To merge them, `put` a value with the result's `context`."""

        def read(response: BaseHTTPResponse) -> Siblings:
            body = json.loads(wire.read_body(response))
            shared = {"key": body["key"], "siblings": len(body["siblings"])}
            entries = [wire.parse_entry(row | shared) for row in body["siblings"]]
            return Siblings(entries, response.headers.get("Mangrove-Context"))

        return self._read(wire.key_target(key, siblings="true", r=r), read, r, context) or Siblings([], None)

    def put(
        self,
        key: str | bytes,
        value: str | bytes,
        *,
        ttl: float | None = None,
        content_type: str | None = None,
        context: str | None = None,
        if_match: Tags = None,
        if_none_match: Tags = None,
        w: Members = None,
    ) -> WriteResult:
        """Stores a value. A condition is an `etag`, several of them, or "*" for any value."""
        body, default_type = wire.encode_value(value)
        headers = write_headers(context, if_match, if_none_match) | {"Content-Type": content_type or default_type}
        target = wire.key_target(key, ttl=wire.duration(ttl), w=w)
        return self._send(Request("PUT", target, wire.read_write_result, headers, body, repeatable=False))

    def delete(
        self,
        key: str | bytes,
        *,
        context: str | None = None,
        if_match: Tags = None,
        if_none_match: Tags = None,
        w: Members = None,
    ) -> WriteResult:
        """Deletes the key's values, if it has any."""
        target, headers = wire.key_target(key, w=w), write_headers(context, if_match, if_none_match)
        return self._send(Request("DELETE", target, wire.read_write_result, headers, repeatable=False))

    def increment(self, key: str | bytes, amount: int = 1, *, ttl: float | None = None, w: Members = None) -> int:
        """Adds to a counter, and returns its value on this node. `ttl` applies only if the key has none yet."""
        target = wire.key_target(key, incr=str(amount), ttl=wire.duration(ttl), w=w)
        return self._send(Request("PATCH", target, lambda response: int(wire.read_body(response)), repeatable=False))

    def list(self, prefix: str | bytes = "") -> Iterator[Entry]:
        """Yields the entries below a prefix in the order of their keys, and fetches pages as it needs them."""
        start = None
        while True:
            target = wire.target("/v1/kv", prefix=prefix, start=start, values="text", limit=1000)
            entries, start = self._send(Request("GET", target, read_page))
            yield from entries
            if start is None:
                return

    def watch(self, prefix: str | bytes = "", *, initial: bool = False) -> Watch:
        """Streams all later changes. With `initial`, the current values come first, and again after each `reset`."""
        return Watch(self._transport, prefix, initial)

    @overload
    def mirror(self, prefix: str | bytes, *, binary: Literal[False] = False, timeout: float = 30) -> Mirror[str]: ...
    @overload
    def mirror(self, prefix: str | bytes, *, binary: Literal[True], timeout: float = 30) -> Mirror[bytes]: ...
    def mirror(self, prefix: str | bytes, *, binary: bool = False, timeout: float = 30) -> Mirror[Any]:
        """Loads a prefix, and keeps it current until it is closed. Loading fails after `timeout` without progress."""
        return Mirror(self._transport, prefix, lambda entry: entry.value if binary else entry.text, timeout)

    def register(self, key: str | bytes, value: str | bytes, ttl: float = 30) -> Registration:
        """Stores a value, and renews it three times per `ttl` until the registration is closed."""
        return Registration(self._transport, key, value, ttl)

    def _send(self, request: Request[T]) -> T:
        return self._transport.send(request)[0]

    def _read(self, target: str, read: Callable[[BaseHTTPResponse], T], r: Members, context: str | None) -> T | None:
        request = Request("GET", target, read, {"Mangrove-Context": context})
        if r or context:
            request.attempt_timeout += MEMBERS_TIMEOUT
        try:
            return self._send(request)
        except RejectedError as error:
            if error.type == "key-not-found":
                return None
            raise


def read_page(response: BaseHTTPResponse) -> tuple[list[Entry], str | None]:
    page = json.loads(wire.read_body(response))
    return [wire.parse_entry(row) for row in page["items"]], page["next"] and wire.decode_key(page["next"])


def write_headers(context: str | None, if_match: Tags, if_none_match: Tags) -> dict[str, str | None]:
    return {"Mangrove-Context": context, "If-Match": quote_tags(if_match), "If-None-Match": quote_tags(if_none_match)}


def quote_tags(tags: Tags) -> str | None:
    if tags is None:
        return None
    # An empty list becomes a tag that matches nothing, because a proxy may drop an empty header.
    return "*" if tags == "*" else '"' + '", "'.join([tags] if isinstance(tags, str) else tags) + '"'
