"""Converts keys, values and results to and from their form in the HTTP API."""

import base64
from dataclasses import dataclass
from datetime import datetime
from typing import Any
from urllib.parse import quote, unquote

from urllib3 import BaseHTTPResponse

# This allows for the largest value, 16 MiB, even if JSON escapes each of its bytes.
MESSAGE_BYTES_MAX = 128 << 20
CHUNK_BYTES = 1 << 16


@dataclass(frozen=True)
class Entry:
    """A value of a key. Only `get` sets `context`, and only if the key has no other siblings."""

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
    """The version that was written, and the number of values that the key now has."""

    etag: str | None
    context: str | None
    siblings: int


def encode_key(key: str | bytes) -> str:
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


def key_target(key: str | bytes, **parameters: str | int | None) -> str:
    """Puts the key in the path, by which balancers route, unless a library or a proxy would normalize it there."""
    encoded = encode_key(key)
    if {"", ".", ".."}.isdisjoint(encoded.split("/")):
        return target(f"/v1/kv/{encoded}", **parameters)
    return target("/v1/kv", key=key, **parameters)


def encode_value(value: str | bytes) -> tuple[bytes, str]:
    """Returns the body and its default content type."""
    if isinstance(value, str):
        return value.encode(), "text/plain; charset=utf-8"
    return bytes(memoryview(value)), "application/octet-stream"


def duration(seconds: float | None) -> str | None:
    return None if seconds is None else f"{round(seconds * 1000)}ms"


def parse_time(text: str | None) -> datetime | None:
    return datetime.fromisoformat(text.replace("Z", "+00:00")) if text else None


def parse_entry(row: dict[str, Any]) -> Entry:
    return Entry(
        key=decode_key(row["key"]),
        value=row["text"].encode() if "text" in row else base64.b64decode(row["value"]),
        etag=row["etag"],
        content_type=row.get("content_type") or "application/octet-stream",
        expires=parse_time(row.get("expires")),
        siblings=row["siblings"],
    )


def read_body(response: BaseHTTPResponse) -> bytes:
    body = bytearray()
    while chunk := response.read(CHUNK_BYTES):
        body += chunk
        if len(body) > MESSAGE_BYTES_MAX:
            raise ValueError("the response is too long")
    return bytes(body)


def read_write_result(response: BaseHTTPResponse) -> WriteResult:
    read_body(response)
    headers = response.headers
    etag = headers.get("ETag")
    return WriteResult(etag and parse_etag(etag), headers.get("Mangrove-Context"), int(headers["Mangrove-Siblings"]))


def parse_etag(header: str) -> str:
    # A proxy that compresses a response marks its tag as weak.
    return header.removeprefix("W/").strip('"')
