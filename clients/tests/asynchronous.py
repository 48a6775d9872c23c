"""Presents `AsyncClient` with the interface of `Client`, so that each test checks both."""

import asyncio
import inspect
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

import mangrove

WRAPPED = (mangrove.AsyncClient, mangrove.AsyncLock, mangrove.AsyncMirror, mangrove.AsyncRegistration)


class Loop:
    """An event loop in another thread."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.cleanup, self.loop = cleanup, asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        cleanup.callback(self.loop.call_soon_threadsafe, self.loop.stop)

    def connect(self, **options: Any) -> Any:
        client = self.call(mangrove.AsyncClient, **options)
        self.cleanup.callback(client.close)
        return client

    def call(self, function: Any, *arguments: Any, **keywords: Any) -> Any:
        async def run() -> Any:
            result = function(*arguments, **keywords)
            return await result if inspect.isawaitable(result) else result

        result = asyncio.run_coroutine_threadsafe(run(), self.loop).result()
        return Blocking(self, result) if isinstance(result, WRAPPED) or hasattr(result, "__anext__") else result


class Blocking:
    def __init__(self, loop: Loop, target: Any) -> None:
        self.loop, self.target = loop, target

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.target, name)
        return (
            (lambda *arguments, **keywords: self.loop.call(member, *arguments, **keywords))
            if callable(member)
            else member
        )

    def __iter__(self) -> Iterator[Any]:
        while (item := self.loop.call(anext, self.target, None)) is not None:
            yield item

    def __enter__(self) -> "Blocking":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
