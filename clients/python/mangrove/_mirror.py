"""Keeps a copy of a prefix in memory.

A snapshot is staged until it replaces the visible values. If it comes from a stale node, it stays staged while it may
be older than those values, because it could bring deleted keys back.
"""

import inspect
import math
import os
import time
from collections.abc import Callable, ItemsView, Iterable, Iterator, Mapping, ValuesView
from dataclasses import dataclass
from typing import Any, Generic, TypeVar

from ._errors import MangroveError, UnavailableError
from ._exchange import SILENCE_TIMEOUT
from ._log import Health, logger
from ._runtime import run_blocking
from ._transport import Transport
from ._watch import Event, EventStream
from ._wire import Key

V = TypeVar("V")
OnChange = Callable[[str, V | None], object]

_open_mirrors: dict[int, "Mirror[Any]"] = {}


@dataclass
class MirrorOptions(Generic[V]):
    binary: bool
    decode: Callable[[Any], V] | None
    defaults: Mapping[str, V] | None
    on_change: OnChange[V] | None


class BaseMirror(Mapping[str, V]):
    """A read-only mapping from full keys to values, which stays current until it is closed."""

    def __init__(self, transport: Transport, prefix: Key, options: MirrorOptions[V]) -> None:
        self._transport, self._prefix, self._options = transport, prefix, options
        self._defaults = dict(options.defaults or {})
        # `_raw` has the visible values before they are decoded.
        self._raw: dict[str, str | bytes] = {}
        self._values = dict(self._defaults)
        self._decode_errors: dict[str, Exception] = {}
        self._health = Health(f"The mirror of {prefix!r}")
        self._stream = self._create_stream()
        self._complete_at, self._most_keys, self._progress_at = -math.inf, 0, time.monotonic()
        self._loaded = transport.runtime.signal()
        self._task_markers: dict[int, object] = {}
        self._stale, self._is_closed, self._should_notify = True, False, False

    @property
    def age(self) -> float:
        """The mirror has every write that a majority had this many seconds ago. It is infinite if that is unknown."""
        self._resume_after_fork()
        return time.monotonic() - self._complete_at

    @property
    def stale(self) -> bool:
        """Whether the mirror is disconnected, reloading or stalled, or its node is cut off or has not synced yet."""
        self._resume_after_fork()
        return self._stale or self._is_closed or time.monotonic() - self._stream.heard_at > SILENCE_TIMEOUT

    @property
    def error(self) -> MangroveError | None:
        """The reason why the mirror is disconnected."""
        return self._health.error

    @property
    def decode_errors(self) -> dict[str, Exception]:
        """The keys whose current value cannot be decoded, with the reasons."""
        return self._decode_errors.copy()

    def snapshot(self) -> dict[str, V]:
        """Returns a copy that does not change."""
        self._resume_after_fork()
        return self._values.copy()

    def __getitem__(self, key: str) -> V:
        self._resume_after_fork()
        return self._values[key]

    def __len__(self) -> int:
        self._resume_after_fork()
        return len(self._values)

    def __iter__(self) -> Iterator[str]:
        return iter(self.snapshot())

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self._prefix!r}, stale={self.stale}: {self.snapshot()!r}>"

    def items(self) -> ItemsView[str, V]:
        return self.snapshot().items()

    def values(self) -> ValuesView[V]:
        return self.snapshot().values()

    def _resume_after_fork(self) -> None:
        pass

    def _create_stream(self) -> EventStream:
        return EventStream(self._transport, self._prefix, initial=True, is_mirror=True)

    async def _load(self, timeout: float) -> None:
        has_defaults = self._options.defaults is not None
        try:
            await self._stream.connect(0 if has_defaults else timeout)
            self._start()
            while not await self._loaded.wait_for(self._progress_at + timeout - time.monotonic()):
                if time.monotonic() >= self._progress_at + timeout:
                    raise self.error or UnavailableError(f"loading the mirror made no progress for {timeout} s")
            if self._is_closed:
                raise MangroveError("the client is closed")
        except BaseException as error:
            if not has_defaults or self._is_closed or not isinstance(error, UnavailableError):
                await self._close()
                raise
            self._should_notify = True
            self._health.fail(error)
            self._start()

    def _start(self) -> None:
        # `setdefault` is atomic, so each process starts one task.
        marker = object()
        if self._task_markers.setdefault(os.getpid(), marker) is marker:
            if len(self._task_markers) > 1:
                self._stream.interrupt()
                self._stream, self._stale = self._create_stream(), True
            self._transport.runtime.spawn("mirror", self._run(self._stream, os.getpid()))

    async def _close(self) -> None:
        self._is_closed = True
        if not self._loaded.is_set():
            self._loaded.set()
        await self._stream.aclose()

    async def _run(self, stream: EventStream, pid: int) -> None:
        # While a snapshot is staged, `raw` is a dictionary that readers do not see.
        raw, in_snapshot = self._raw, False
        # Under gevent, this task survives a fork.
        while (event := await stream.next_or_failure()) and pid == os.getpid() and not self._is_closed:
            if event.type in ("put", "delete"):
                value = (event.entry.value if self._options.binary else event.entry.text) if event.entry else None
                # Writes at a stale node stay visible, but an event that only repeats the node's old state does not.
                if raw is self._raw or (not in_snapshot and raw.get(event.key) != value):
                    await self._show(event.key, value)
                update(raw, event.key, value)
                # A snapshot that keeps starting over makes no progress.
                if len(raw) > self._most_keys:
                    self._most_keys, self._progress_at = len(raw), time.monotonic()
            elif event.type == "reset":
                raw, in_snapshot, self._stale = {}, True, True
            elif event.error:
                self._stale = True
                self._health.fail(event.error)
            elif event.type == "synced" or not in_snapshot:
                in_snapshot = False
                await self._apply_freshness(event, raw)
        await stream.aclose()

    async def _apply_freshness(self, event: Event, raw: dict[str, str | bytes]) -> None:
        complete_at = self._complete_at if event.staleness is None else time.monotonic() - event.staleness
        is_first, changed = not self._loaded.is_set(), []
        if raw is self._raw or is_first or not event.stale or complete_at > self._complete_at:
            changed = [] if raw is self._raw else self._show_all(raw)
            self._complete_at = complete_at
        self._stale = event.stale
        self._health.recover()
        await self._notify(changed)
        # `set` takes a lock, which a later fork could copy while it is held.
        if is_first and event.type == "synced":
            self._should_notify = True
            self._loaded.set()

    async def _show(self, key: str, value: str | bytes | None) -> None:
        if self._raw.get(key) != value:
            update(self._raw, key, value)
            if self._decode(self._values, key, value):
                await self._notify([key])

    def _show_all(self, raw: dict[str, str | bytes]) -> list[str]:
        """Replaces all values in one step, and returns the keys that have changed."""
        values = self._values.copy()
        different = [key for key in self._raw | raw if self._raw.get(key) != raw.get(key)]
        changed = [key for key in different if self._decode(values, key, raw.get(key))]
        self._raw, self._values = raw, values
        return changed

    def _decode(self, values: dict[str, V], key: str, raw: Any) -> bool:
        """Applies a new value or a delete, and returns whether that has replaced or removed a value."""
        try:
            if raw is not None:
                values[key] = self._options.decode(raw) if self._options.decode else raw
        except Exception as error:
            self._decode_errors[key] = error
            logger.warning("The mirror of %r cannot decode the new value of %r: %r", self._prefix, key, error)
            return False
        self._decode_errors.pop(key, None)
        if raw is None:
            if key in self._defaults:
                values[key] = self._defaults[key]
            elif key in values:
                del values[key]
            else:
                return False
        return True

    async def _notify(self, keys: Iterable[str]) -> None:
        on_change = self._options.on_change
        for key in keys:
            if not on_change or not self._should_notify or self._is_closed:
                return
            try:
                if inspect.isawaitable(result := on_change(key, self._values.get(key))):
                    await result
            except Exception:
                logger.exception("The function on_change of the mirror of %r has failed for %r.", self._prefix, key)


class Mirror(BaseMirror[V]):
    """A mirror that a thread keeps current, also in a forked child."""

    def close(self) -> None:
        """Stops the updates in this process. The values remain readable."""
        run_blocking(self._close())

    def __enter__(self) -> "Mirror[V]":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self) -> None:
        _open_mirrors[id(self)] = self
        super()._start()

    async def _close(self) -> None:
        _open_mirrors.pop(id(self), None)
        await super()._close()

    def _resume_after_fork(self) -> None:
        # Reads call this too, because a server that forks in C may not run Python's fork hooks.
        if os.getpid() not in self._task_markers and id(self) in _open_mirrors:
            self._start()


class AsyncMirror(BaseMirror[V]):
    """A mirror that a task keeps current. Reading it needs no `await`."""

    async def close(self) -> None:
        """Stops the updates. The values remain readable."""
        await self._close()

    async def __aenter__(self) -> "AsyncMirror[V]":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()


def update(values: dict[str, str | bytes], key: str, value: str | bytes | None) -> None:
    if value is None:
        values.pop(key, None)
    else:
        values[key] = value


def _resume_mirrors() -> None:
    for mirror in list(_open_mirrors.values()):
        mirror._resume_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_resume_mirrors)
