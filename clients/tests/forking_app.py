"""A WSGI application that opens its mirror and its registration before the server forks."""

import atexit
import json
import os
from collections.abc import Callable

import mangrove

kv = mangrove.Client()
flags = kv.mirror("flags/")
# Workers inherit these handlers, and run them when they exit.
atexit.register(kv.register("services/web", "here", ttl=3600).close)
atexit.register(flags.close)


def application(_: object, start_response: Callable[..., object]) -> list[bytes]:
    start_response("200 OK", [])
    return [json.dumps({"pid": os.getpid(), "flag": flags["flags/a"], "hits": kv.increment("hits")}).encode()]
