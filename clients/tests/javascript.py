"""Presents the JavaScript client with the Python client's interface, so that each test checks both."""

import itertools
import json
import logging
import re
import subprocess
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from datetime import datetime, timezone
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import mangrove


def fail(*_: object) -> None:
    """A callback that fails in both languages."""
    raise ValueError("fail")


def camel_case(name: str) -> str:
    return re.sub("_(.)", lambda match: match[1].upper(), name)


class Driver:
    """Runs driver.mjs. Threads may call it at once, and it passes the client's log on to Python's."""

    def __init__(self) -> None:
        script = Path(__file__).with_name("driver.mjs")
        self.process = subprocess.Popen(["node", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        self.numbers = itertools.count()
        self.calls: dict[int, Future[Any]] = {}
        self.callbacks: list[Callable[..., object]] = []
        self.receiver = threading.Thread(target=self.receive, daemon=True)
        self.receiver.start()

    def call(self, id: int, name: str, arguments: list[Any] | None) -> Any:
        assert self.process.stdin
        number = next(self.numbers)
        self.calls[number] = Future()
        self.process.stdin.write(json.dumps([number, id, name, arguments], default=self.encode).encode() + b"\n")
        self.process.stdin.flush()
        return self.calls[number].result()

    def stop(self) -> None:
        self.process.kill()
        self.receiver.join()

    def receive(self) -> None:
        assert self.process.stdout
        for line in self.process.stdout:
            match json.loads(line, object_hook=self.decode):
                case ["result", number, result]:
                    self.calls[number].set_result(result)
                case ["error", number, error]:
                    self.calls[number].set_exception(error)
                case ["callback", index, arguments]:
                    self.callbacks[index](*arguments)
                case ["log", level, message]:
                    getattr(logging.getLogger("mangrove"), level)(message)
        for call in self.calls.values():
            if not call.done():
                call.set_exception(AssertionError("Node.js has exited"))

    def encode(self, value: Any) -> Any:
        if value in (json.loads, fail):
            return {"$function": value.__name__}
        if callable(value):
            self.callbacks.append(value)
            return {"$function": len(self.callbacks) - 1}
        return {"$bytes": value.hex()}

    def decode(self, value: dict[str, Any]) -> Any:
        match value:
            case {"$bytes": digits}:
                return bytes.fromhex(digits)
            case {"$time": seconds}:
                return datetime.fromtimestamp(seconds, timezone.utc)
            case {"$error": [name, *details]}:
                return ValueError(*details) if name == "TypeError" else getattr(mangrove, name, Exception)(*details)
            case {"$map": pairs}:
                return dict(pairs)
            case {"$set": elements}:
                return set(elements)
            case {"$number": text}:
                return json.loads(text)
            case {"$object": id}:
                return Remote(self, id)
        return SimpleNamespace(**{re.sub("([A-Z])", r"_\1", name).lower(): field for name, field in value.items()})


class Remote:
    """An object in the driver's process. Keyword arguments become an object of options."""

    def __init__(self, driver: Driver, id: int) -> None:
        self.driver, self.id = driver, id

    def __getattr__(self, name: str) -> Any:
        def method(*arguments: Any, **keywords: Any) -> Any:
            options = {camel_case(key): value for key, value in keywords.items()}
            if name == "batch":
                arguments = ([{camel_case(key): value for key, value in row.items()} for row in arguments[0]],)
            return self.driver.call(self.id, camel_case(name), [*arguments, options] if options else [*arguments])

        is_property = name in ("age", "stale", "error", "decode_errors", "fence", "held")
        return self.driver.call(self.id, camel_case(name), None) if is_property else method

    def __iter__(self) -> Iterator[Any]:
        iterator = self.iterate()
        while not (step := iterator.next()).done:
            yield step.value

    def __enter__(self) -> "Remote":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
