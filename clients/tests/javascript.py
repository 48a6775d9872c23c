"""Presents the JavaScript client with the Python client's interface, so that each test checks both."""

import json
import re
import subprocess
from collections.abc import Iterator
from datetime import datetime, timezone
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import mangrove


class Driver:
    def __init__(self) -> None:
        script = Path(__file__).with_name("driver.mjs")
        self.process = subprocess.Popen(["node", script], stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def call(self, id: int, name: str, arguments: list[Any] | None) -> Any:
        assert self.process.stdin and self.process.stdout
        line = json.dumps([id, name, arguments], default=lambda value: {"$bytes": value.hex()})
        self.process.stdin.write(line.encode() + b"\n")
        self.process.stdin.flush()
        succeeded, result = json.loads(self.process.stdout.readline(), object_hook=self.decode)
        if not succeeded:
            raise result
        return result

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
            options = {re.sub("_(.)", lambda match: match[1].upper(), key): value for key, value in keywords.items()}
            return self.driver.call(self.id, name, [*arguments, options] if options else [*arguments])

        return self.driver.call(self.id, name, None) if name in ("age", "stale", "error") else method

    def __iter__(self) -> Iterator[Any]:
        iterator = self.iterate()
        while not (step := iterator.next()).done:
            yield step.value

    def __enter__(self) -> "Remote":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
