"""Converts keys, values and results to and from their form in the HTTP API."""

import base64
import json
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any, TypeVar
from urllib.parse import quote, unquote, unquote_to_bytes

from ._errors import RejectedError

T = TypeVar("T")
Key = str | bytes
Value = str | bytes
Duration = float | timedelta
Tags = str | Sequence[str] | None
Members = int | str | None
# A page has its items, and the key at which the next page starts.
Page = tuple[list[T], str | None]

# This allows for the largest value, 16 MiB, even if JSON escapes each of its bytes.
MESSAGE_BYTES_MAX = 128 << 20


@dataclass(frozen=True)
class Reply:
    """A complete HTTP response."""

    headers: Mapping[str, str]
    body: bytes


@dataclass(frozen=True)
class Entry:
    """A value of a key. Only `get` sets `context`. A write with it, or with `if_match=etag`, keeps other siblings."""

    key: str
    value: bytes
    etag: str
    content_type: str
    expires: datetime | None
    siblings: int
    context: str | None = None

    @property
    def text(self) -> str:
        """The value as UTF-8, with U+FFFD in place of invalid bytes."""
        return self.value.decode(errors="replace")


@dataclass(frozen=True)
class Siblings:
    """All values of a key, the latest first, and the context token with which a write replaces them."""

    entries: list[Entry]
    context: str | None


@dataclass(frozen=True)
class WriteResult:
    """The version that was written, and the number of values that the key now has.

    `fence` is the fencing token of a conditional write that a majority has decided. It rises with each write of a key.
    """

    etag: str | None
    context: str | None
    siblings: int
    fence: int | None = None


@dataclass(frozen=True)
class DeleteResult:
    """The number of keys that a prefix delete has removed, and the ID for `mangrove undo` if they were saved."""

    keys: int
    undo_id: str | None


def encode_key(key: Key) -> str:
    if not isinstance(key, str | bytes | bytearray):
        raise TypeError(f"a key, prefix, field or element must be str or bytes, not {type(key).__name__}")
    return quote(key.encode(errors="surrogateescape") if isinstance(key, str) else key)


def decode_key(encoded: str) -> str:
    return unquote(encoded, errors="surrogateescape")


def target(path: str, **parameters: str | bytes | int | None) -> str:
    query = "&".join(
        f"{name}={value if isinstance(value, int) else encode_key(value)}"
        for name, value in parameters.items()
        if value is not None
    )
    return f"{path}?{query}" if query else path


def key_target(key: Key, **parameters: str | bytes | int | None) -> str:
    """Puts the key in the path, by which balancers route, unless a library or a proxy would normalize it there."""
    encoded = encode_key(key)
    if {"", ".", ".."}.isdisjoint(encoded.split("/")):
        return target(f"/v1/kv/{encoded}", **parameters)
    return target("/v1/kv", key=key, **parameters)


def encode_value(value: Value) -> tuple[bytes, str]:
    """Returns the body and its default content type."""
    if isinstance(value, str):
        return value.encode(), "text/plain; charset=utf-8"
    try:
        return bytes(memoryview(value)), "application/octet-stream"
    except TypeError:
        raise TypeError(f"a value must be str or bytes, not {type(value).__name__}") from None


def to_seconds(name: str, time: Duration) -> float:
    if isinstance(time, timedelta):
        return time.total_seconds()
    if not hasattr(time, "__float__"):
        raise TypeError(f"the {name} must be a number of seconds or a timedelta, not {type(time).__name__}")
    return float(time)


def to_timeout(timeout: Duration) -> float:
    if not 0 < (seconds := to_seconds("timeout", timeout)) < math.inf:
        raise ValueError("the timeout must be a positive number of seconds")
    return seconds


def encode_ttl(ttl: Duration | None) -> str | None:
    return None if ttl is None else f"{round(to_seconds('TTL', ttl) * 1000)}ms"


def write_headers(context: str | None, if_match: Tags, if_none_match: Tags) -> dict[str, str | None]:
    return {"Mangrove-Context": context, "If-Match": quote_tags(if_match), "If-None-Match": quote_tags(if_none_match)}


def quote_tags(tags: Tags) -> str | None:
    if tags is None:
        return None
    # An empty list becomes a tag that matches nothing, because a proxy may drop an empty header.
    return "*" if tags == "*" else '"' + '", "'.join([tags] if isinstance(tags, str) else tags) + '"'


def parse_time(text: str | None) -> datetime | None:
    return datetime.fromisoformat(text.replace("Z", "+00:00")) if text else None


def parse_entry(row: dict[str, Any]) -> Entry:
    return Entry(
        key=decode_key(row["key"]),
        value=parse_value(row),
        etag=row["etag"],
        content_type=row.get("content_type") or "application/octet-stream",
        expires=parse_time(row.get("expires")),
        siblings=row["siblings"],
        context=row.get("context"),
    )


def parse_value(row: dict[str, str]) -> bytes:
    return row["text"].encode() if "text" in row else base64.b64decode(row["value"])


def read_entry(key: Key, reply: Reply) -> Entry:
    return Entry(
        key=decode_key(encode_key(key)),
        value=reply.body,
        etag=parse_etag(reply.headers["etag"]),
        content_type=reply.headers["content-type"],
        expires=parse_time(reply.headers.get("mangrove-expires")),
        siblings=int(reply.headers["mangrove-siblings"]),
        context=reply.headers.get("mangrove-context"),
    )


def read_siblings(reply: Reply) -> Siblings:
    body = json.loads(reply.body)
    shared = {"key": body["key"], "siblings": len(body["siblings"])}
    return Siblings([parse_entry(row | shared) for row in body["siblings"]], reply.headers.get("mangrove-context"))


def read_fields(reply: Reply) -> dict[str, bytes]:
    return {decode_key(name): parse_value(row) for name, row in read_collection(reply, "hash")["fields"].items()}


def read_elements(reply: Reply) -> set[str]:
    return set(map(decode_key, read_collection(reply, "set")["elements"]))


def read_collection(reply: Reply, type: str) -> Any:
    if reply.headers["content-type"] != f"application/vnd.mangrove.{type}+json":
        raise RejectedError(f"the key is not a {type}", "wrong-type", 409)
    return json.loads(reply.body)


def read_entry_page(reply: Reply) -> Page[Entry]:
    page = json.loads(reply.body)
    return [parse_entry(row) for row in page["items"]], page["next"] and decode_key(page["next"])


def read_key_page(reply: Reply) -> Page[str]:
    page = json.loads(reply.body)
    names = [row["key"] for row in page["items"]] + page.get("prefixes", [])
    return list(map(decode_key, sorted(names, key=unquote_to_bytes))), page["next"] and decode_key(page["next"])


def read_delete_page(reply: Reply) -> tuple[DeleteResult, str | None]:
    page = json.loads(reply.body)
    return DeleteResult(page["keys"], (page.get("undo") or {}).get("id")), page["next"] and decode_key(page["next"])


def read_write_result(reply: Reply) -> WriteResult:
    headers = reply.headers
    etag = headers.get("etag")
    return WriteResult(
        etag=etag and parse_etag(etag),
        context=headers.get("mangrove-context"),
        siblings=int(headers["mangrove-siblings"]),
        fence=parse_fence(headers.get("mangrove-fence")),
    )


def parse_fence(text: str | None) -> int | None:
    return None if text is None else int(text)


def parse_etag(header: str) -> str:
    # A proxy that compresses a response marks its tag as weak.
    return header.removeprefix("W/").strip('"')
