"""A WSGI application that reports its mirror, and every change that the mirror has announced."""

import json
import os
from collections.abc import Callable

import mangrove

changed: list[str] = []
flags = mangrove.Client().mirror("flags/", on_change=lambda key, _: changed.append(key))


def application(_: object, start_response: Callable[..., object]) -> list[bytes]:
    start_response("200 OK", [])
    return [json.dumps({"pid": os.getpid(), "flags": flags.snapshot(), "changed": changed}).encode()]
