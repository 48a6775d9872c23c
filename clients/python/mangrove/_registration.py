"""Keeps a key alive while its process runs.

Several processes may register one key, which then has the value of the last one to renew it. Each write is conditional
at first, so a process notices when it replaces the value of another. If it closes within a TTL after that, it hands the
key over: it marks its value as closing, and deletes that value only after a pause. Each process watches its key, and
renews it as soon as it is marked or deleted.

The node checks these conditions by itself, with `w=1`, because a registration must also work in a minority.
"""

import math
import os
import sys
import time
from collections.abc import Mapping
from contextlib import suppress

from ._errors import ConditionFailedError, MangroveError, UnavailableError
from ._exchange import ATTEMPT_TIMEOUT, Request
from ._hedger import Hedger
from ._log import Health, logger
from ._runtime import Signal, run_blocking
from ._transport import Transport
from ._watch import EventStream
from ._wire import (
    Key,
    Value,
    WriteResult,
    decode_key,
    encode_key,
    encode_ttl,
    encode_value,
    key_target,
    read_write_result,
    write_headers,
)

RETRY_INTERVAL = 0.5
HANDOVER_TIME = 1.0
# A write without a response is sent again after this share of the TTL. Each copy may become a sibling.
HEDGE_SHARE = 1 / 16
HEDGE_INTERVAL_MIN = 0.5
# This parameter of the content type marks a value as closing.
CLOSING = "; registration=closing"


class BaseRegistration:
    def __init__(self, transport: Transport, key: Key, value: Value, ttl: float, is_watched: bool) -> None:
        self._transport, self._key, self._ttl = transport, decode_key(encode_key(key)), ttl
        self._value = encode_value(value)
        self._hedger = Hedger(transport, max(HEDGE_SHARE * ttl, HEDGE_INTERVAL_MIN))
        self._written: WriteResult | None = None
        self._due_at = self._expires_at = self._shared_until = -math.inf
        self._health = Health(f"The registration of {self._key!r}")
        self._stream = EventStream(transport, key, initial=True) if is_watched else None
        self._pid = os.getpid()
        self._closed, self._rescheduled = transport.runtime.signal(), transport.runtime.signal()
        self._ended = transport.runtime.signal()
        self._writing = transport.runtime.semaphore(1)

    @property
    def error(self) -> MangroveError | None:
        """The reason why the last write or the final delete failed, or why the key has expired."""
        has_expired = time.monotonic() > self._expires_at and self._is_active()
        return self._health.error or (UnavailableError("no renewal has succeeded in time") if has_expired else None)

    def _is_active(self) -> bool:
        # Under gevent, the tasks survive a fork.
        return self._pid == os.getpid() and not self._closed.is_set()

    async def _start(self, start_offline: bool) -> None:
        if not await self._writing.acquire_within(0):
            raise MangroveError("the client is closed")
        try:
            await self._renew(0 if start_offline else None)
        except UnavailableError as error:
            if not start_offline:
                raise
            self._retry_soon(error)
        finally:
            self._writing.release()
        self._transport.runtime.spawn("registration", self._keep_renewing())
        if self._stream:
            self._transport.runtime.spawn("registration-watch", self._keep_watching(self._stream))

    async def _update(self, value: Value) -> None:
        if not self._is_active():
            raise MangroveError("the registration is closed, or belongs to another process")
        encoded = encode_value(value)
        has_permit = await self._writing.acquire_within(ATTEMPT_TIMEOUT)
        previous, self._value = self._value, encoded
        if not has_permit:
            return self._schedule(0)
        try:
            if self._is_active():
                await self._renew(0)
        except UnavailableError as error:
            self._retry_soon(error)
        except BaseException:
            if self._value is encoded:
                self._value = previous
            self._schedule(0)
            raise
        finally:
            self._writing.release()

    async def _close(self) -> None:
        if not self._is_active():
            return
        self._closed.set()
        self._rescheduled.set()
        if self._stream:
            await self._stream.aclose()
        try:
            # A renewal in flight could otherwise arrive after the delete.
            await self._writing.acquire_within(2 * self._transport.timeout)
            await self._remove()
            self._health.error = None
        except MangroveError as error:
            if not self._ended.is_set():
                self._health.fail(error)
        finally:
            self._ended.set()

    def _abandon(self) -> None:
        """Leaves the key to its TTL, unless the registration has ended."""
        if not self._ended.is_set():
            self._ended.set()
            self._health.fail(UnavailableError("no node confirmed the delete before the client closed"))

    async def _keep_renewing(self) -> None:
        while True:
            self._rescheduled.clear()
            if not self._is_active():
                return
            if time.monotonic() < self._due_at:
                await self._rescheduled.wait_for(self._due_at - time.monotonic())
            elif await self._writing.acquire_within(RETRY_INTERVAL):
                try:
                    if self._is_active():
                        await self._renew(None)
                except MangroveError as error:
                    self._retry_soon(error)
                finally:
                    self._writing.release()

    async def _keep_watching(self, stream: EventStream) -> None:
        is_held = False
        while (event := await stream.next_or_failure()) and self._is_active():
            if event.error and event.error.status == 403:
                logger.info("The token may not read %r, so no other process can hand that key over.", self._key)
                self._stream = None
                break
            if event.type == "reset" or event.key == self._key:
                is_held = event.entry is not None and not event.entry.content_type.endswith(CLOSING)
            if not is_held and (event.type == "synced" or event.key == self._key):
                self._schedule(0)
        await stream.aclose()

    def _schedule(self, delay: float) -> None:
        self._due_at = time.monotonic() + delay
        self._rescheduled.set()

    def _retry_soon(self, error: MangroveError) -> None:
        if self._is_active():
            self._health.fail(error)
            self._schedule(RETRY_INTERVAL)

    async def _renew(self, retry_for: float | None) -> None:
        self._due_at = time.monotonic() + self._ttl / 3
        condition = write_headers(None, self._written.etag, None) if self._written else write_headers(None, None, "*")
        is_alone = False
        with suppress(ConditionFailedError):
            self._written = await self._put(condition, "", self._closed, retry_for)
            is_alone = self._written.siblings <= 1
        # A conditional write keeps older siblings, which would outlast the registration.
        if not is_alone:
            self._written = await self._put({}, "", self._closed, retry_for)
            self._shared_until = time.monotonic() + self._ttl
        self._expires_at = time.monotonic() + self._ttl
        self._health.recover()

    async def _remove(self) -> None:
        if not (written := self._written):
            return
        if time.monotonic() < self._shared_until:
            # Without a watch, the other processes would not notice a delete. The key is left to them, or to its TTL.
            if not self._stream:
                return
            with suppress(ConditionFailedError):
                written = await self._put(write_headers(None, written.etag, None), CLOSING, None, None)
                await self._transport.runtime.signal().wait_for(HANDOVER_TIME)
        # The context token covers this write even on a node that has not received it yet, but covers no later write.
        headers = write_headers(written.context, None if written.context else written.etag, None)
        target = key_target(self._key, w=None if written.context else 1)
        with suppress(ConditionFailedError):
            await self._transport.send(Request("DELETE", target, read_write_result, headers))

    async def _put(
        self, condition: Mapping[str, str | None], mark: str, stop: Signal | None, retry_for: float | None
    ) -> WriteResult:
        body, content_type = self._value
        target = key_target(self._key, ttl=encode_ttl(self._ttl), w=1 if condition else None)
        request = Request("PUT", target, read_write_result, {**condition, "Content-Type": content_type + mark}, body)
        # A renewal that meets a silent node must have time left for another one.
        request.attempt_timeout = min(ATTEMPT_TIMEOUT, max(self._ttl / 6, 0.25))
        return (await self._hedger.send(request, stop, retry_for))[0]


class Registration(BaseRegistration):
    """A key that a thread renews. It belongs to the process that created it, and not to that process's children."""

    def update(self, value: Value) -> None:
        """Stores a new value. During an outage, it sets `error` and leaves the write to the renewals."""
        run_blocking(self._update(value))

    def close(self) -> None:
        """Stops the renewals and deletes its value. If the delete fails, `error` is set, and the value expires."""
        run_blocking(self._close())

    def __enter__(self) -> "Registration":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    async def _start(self, start_offline: bool) -> None:
        if not getattr(sys.modules.get("uwsgi"), "has_threads", True):
            logger.warning("The registration of %r will expire, because uWSGI lacks --enable-threads.", self._key)
        await super()._start(start_offline)


class AsyncRegistration(BaseRegistration):
    """A key that a task renews. Its methods are those of `Registration`."""

    async def update(self, value: Value) -> None:
        await self._update(value)

    async def close(self) -> None:
        await self._close()

    async def __aenter__(self) -> "AsyncRegistration":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()
