"""What schemathesis must know to make valid requests, where a JSON schema cannot say it.

The description says each of these in words. Requests that are meant to be invalid are left as they are.
"""

import json
import os
import random

import schemathesis
from hypothesis import strategies as st

EXPORT = open(os.environ["MANGROVE_EXPORT"], "rb").read()

# Long enough for a drill, short enough for a read that waits.
schemathesis.openapi.format("duration-with-unit", st.sampled_from(["1s", "1000ms", "1.5s"]))
schemathesis.openapi.format("percent-encoded", st.from_regex(r"\A([a-z/]|%[0-9A-F]{2}){1,40}\Z"))
schemathesis.openapi.media_type("application/vnd.mangrove.export", st.just(EXPORT))
# A token is nothing that can be made up: see `hand_out`.
schemathesis.openapi.format("context-token", st.just("token"))


@schemathesis.deserializer("application/x-ndjson")
def lines(ctx, response):
    return [json.loads(line) for line in response.content.splitlines()]


def is_valid(case):
    return case.meta is not None and case.meta.generation.mode.is_positive


@schemathesis.hook
def filter_case(ctx, case):
    # Schemathesis cannot validate a custom format, and takes the valid empty prefix for a violation of it.
    if case.path == "/v1/history/restore" and isinstance(case.body, dict):
        return is_valid(case) or "" not in (case.body.get("prefix"), case.body.get("key"))
    return is_valid(case) or case.path != "/v1/history/purge" or case.body != {"prefix": ""}


@schemathesis.hook
def before_call(ctx, case, kwargs):
    if not is_valid(case):
        return
    query, headers = case.query or {}, case.headers or {}
    # A context token comes with an answer, for one key.
    headers.pop("Mangrove-Context", None)
    if isinstance(case.body, dict):
        for operation in case.body.get("operations", []):
            operation.pop("context", None)
            # JSON Schema also counts 5.0 as an integer.
            if isinstance(operation.get("incr"), float):
                operation["incr"] = 5
        if case.path.startswith("/v1/reports/"):
            for name in ("run", "uptime_ms", "healthy_ms"):
                if isinstance(case.body.get(name), float):
                    case.body[name] = 5
            # The limit counts bytes, whereas a schema counts characters.
            if case.body.get("error"):
                case.body["error"] = case.body["error"][:75]
    # Parameters that do not go together.
    if "siblings" in query:
        query.pop("wait", None)
        query.pop("raw", None)
    if "field" in query:
        query.pop("element", None)
    if "field" in query or "element" in query:
        for name in ("ttl", "add", "siblings", "wait"):
            query.pop(name, None)
    if "element" in query and case.method.upper() == "PUT":
        case.body = b""
    if case.method.upper() == "PATCH" and query.get("ttl", "none") == "none":
        query.pop("ttl", None)
        query.setdefault("incr", "1")
    if "count" in query:
        for name in ("limit", "reverse", "delimiter", "keys", "values"):
            query.pop(name, None)
    if "renewals" in query:
        query["initial"] = "true"
    if "keys" in query:
        query.pop("values", None)
    if case.path == "/v1/history" and "key" in query:
        query.pop("prefix", None)
    if "dry_run" in query and query.get("undo") not in ("true", "false"):
        query.pop("undo", None)
    # A node that has left ends.
    if case.path == "/v1/cluster/leave":
        case.body = {}
    # All keys are meant, or none.
    if case.method.upper() == "DELETE" and case.path == "/v1/kv" and not query.get("prefix"):
        query["all"] = "true"
    # A watch does not end by itself.
    if case.path == "/v1/watch":
        query["timeout"] = f"{random.randint(1, 50)}ms"
    case.query, case.headers = query, headers
