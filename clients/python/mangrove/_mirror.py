"""Keeps a copy of a prefix in memory.

A snapshot is staged until it replaces the visible values. If it comes from a stale node, it stays staged while it may
be older than those values, because it could bring deleted keys back.
"""

import math
import os
import random
import threading
import time
from collections.abc import Callable, ItemsView, Iterator, Mapping, ValuesView
from typing import Any, TypeVar

from ._errors import MangroveError, UnavailableError
from ._transport import Transport
from ._watch import Event, Watch
from ._wire import Entry

V = TypeVar("V")

_open_mirrors: dict[int, "Mirror[Any]"] = {}


class Mirror(Mapping[str, V]):
    """A read-only mapping from full keys to values, which a thread keeps current, also in a forked child.

    `error` is the reason why the mirror is disconnected, or None.
    """

    def __init__(self, transport: Transport, prefix: str | bytes, decode: Callable[[Entry], V], timeout: float) -> None:
        self._most_keys, self._progress_at = 0, time.monotonic()
        self._transport, self._prefix, self._decode = transport, prefix, decode
        self._values: dict[str, V] = {}
        self._complete_at = -math.inf
        self._loaded = threading.Event()
        self._threads: dict[int, threading.Thread] = {}
        self.error: MangroveError | None = None
        self._start(Watch(transport, prefix, initial=True, metadata=False, timeout=timeout))
        try:
            while not self._loaded.wait(self._progress_at + timeout - time.monotonic()):
                if time.monotonic() >= self._progress_at + timeout:
                    raise self.error or UnavailableError(f"loading the mirror made no progress for {timeout} s")
        except BaseException:
            self.close()
            raise

    @property
    def age(self) -> float:
        """The mirror has every write that a majority had this many seconds ago. It is infinite if that is unknown."""
        self._resume_after_fork()
        return time.monotonic() - self._complete_at

    @property
    def stale(self) -> bool:
        """Whether the mirror is disconnected or reloading, or its node is cut off or has not synced yet."""
        self._resume_after_fork()
        return self._stale or id(self) not in _open_mirrors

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

    def items(self) -> ItemsView[str, V]:
        return self.snapshot().items()

    def values(self) -> ValuesView[V]:
        return self.snapshot().values()

    def close(self) -> None:
        """Stops the updates in this process. The values remain readable."""
        _open_mirrors.pop(id(self), None)
        if self._watch:
            self._watch.close()

    def __enter__(self) -> "Mirror[V]":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _resume_after_fork(self) -> None:
        # Reads call this too, because a server that forks in C may not run Python's fork hooks.
        if os.getpid() not in self._threads and id(self) in _open_mirrors:
            self._start(None)

    def _start(self, watch: Watch | None) -> None:
        thread = threading.Thread(target=self._run, name="mangrove-mirror", daemon=True)
        # `setdefault` is atomic, so each process starts one thread.
        if self._threads.setdefault(os.getpid(), thread) is thread:
            self._watch, self._stale = watch, True
            _open_mirrors[id(self)] = self
            thread.start()

    def _run(self) -> None:
        while id(self) in _open_mirrors:
            try:
                self._watch = self._watch or Watch(self._transport, self._prefix, initial=True, metadata=False)
                with self._watch as watch:
                    if id(self) in _open_mirrors:
                        self._apply(watch)
            except MangroveError as error:
                self._watch, self._stale, self.error = None, True, error
                time.sleep(random.uniform(1, 2))

    def _apply(self, watch: Watch) -> None:
        # While a snapshot is staged, `values` is a dictionary that readers do not see.
        values, in_snapshot = self._values, False
        for event in watch:
            if event.type in ("put", "delete"):
                value = self._decode(event.entry) if event.entry else None
                # Writes at a stale node stay visible, but an event that only repeats the node's old state does not.
                if values is not self._values and not in_snapshot and values.get(event.key) != value:
                    _update(self._values, event.key, value)
                _update(values, event.key, value)
                # A snapshot that keeps starting over makes no progress.
                if len(values) > self._most_keys:
                    self._most_keys, self._progress_at = len(values), time.monotonic()
            elif event.type == "reset":
                values, in_snapshot, self._stale = {}, True, True
            elif event.type == "disconnected":
                self._stale, self.error = True, event.error
            elif event.type == "synced" or not in_snapshot:
                in_snapshot = False
                self._apply_freshness(event, values)

    def _apply_freshness(self, event: Event, values: dict[str, V]) -> None:
        complete_at = self._complete_at if event.staleness is None else time.monotonic() - event.staleness
        is_first = not self._loaded.is_set()
        if values is self._values or is_first or not event.stale or complete_at > self._complete_at:
            self._values, self._complete_at = values, complete_at
        self.error, self._stale = None, event.stale
        # `set` takes a lock, which a later fork could copy while it is held.
        if is_first and event.type == "synced":
            self._loaded.set()


def _update(values: dict[str, V], key: str, value: V | None) -> None:
    if value is None:
        values.pop(key, None)
    else:
        values[key] = value


def _resume_mirrors() -> None:
    for mirror in list(_open_mirrors.values()):
        mirror._resume_after_fork()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_resume_mirrors)
