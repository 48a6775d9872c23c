"""Converts the operations of a batch and their results."""

import base64
import json
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Literal, TypedDict, cast

from ._errors import MangroveError, response_error
from ._wire import (
    Duration,
    Entry,
    Key,
    Reply,
    Tags,
    Value,
    encode_key,
    encode_ttl,
    encode_value,
    parse_entry,
    parse_fence,
)


class RequiredFields(TypedDict):
    op: Literal["get", "put", "delete", "increment", "expire"]
    key: Key


class Operation(RequiredFields, total=False):
    """A method's name and arguments. With `field` or `element`, a get, put or delete applies to a hash or a set."""

    value: Value
    amount: int
    ttl: Duration | None
    content_type: str | None
    context: str | None
    if_match: Tags
    if_none_match: Tags
    field: Key
    element: Key


@dataclass(frozen=True)
class BatchResult:
    """The outcome of one operation. A get sets `entry` if it finds a value, and an increment sets `count`."""

    error: MangroveError | None = None
    entry: Entry | None = None
    count: int | None = None
    etag: str | None = None
    context: str | None = None
    fence: int | None = None


def encode_operation(operation: Operation) -> dict[str, Any]:
    """Passes unknown fields on, so that the node refuses them."""
    row: dict[str, Any] = {name: value for name, value in operation.items() if value is not None}
    # A field or an element of None is refused, because the operation would apply to the whole key without it.
    for name, value in operation.items():
        if name in ("key", "field", "element"):
            row[name] = encode_key(cast(Key, value))
    if "ttl" in row:
        row["ttl"] = encode_ttl(row["ttl"])
    if "value" in row:
        body, content_type = encode_value(row["value"])
        row["value"] = base64.b64encode(body).decode()
        if "field" not in row:
            row.setdefault("content_type", content_type)
    if operation["op"] == "increment":
        row |= {"op": "patch", "incr": row.pop("amount", 1)}
    elif operation["op"] == "expire":
        row |= {"op": "patch", "ttl": encode_ttl(operation["ttl"]) or "none"}
    return row


def read_results(operations: Sequence[Operation], reply: Reply) -> list[BatchResult]:
    rows = json.loads(reply.body)["results"]
    return [parse_result(operation["op"], row) for operation, row in zip(operations, rows, strict=True)]


def parse_result(op: str, row: dict[str, Any]) -> BatchResult:
    error = None
    if row.get("problem"):
        error = response_error(f"the {op} of {row['key']}", row["status"], json.dumps(row["problem"]), op == "get")
    return BatchResult(
        error=None if op == "get" and error and error.type == "key-not-found" else error,
        entry=parse_entry(row) if op == "get" and not error else None,
        count=int(row["text"]) if op == "increment" and not error else None,
        etag=row.get("etag"),
        context=row.get("context"),
        fence=parse_fence(row.get("fence")),
    )
