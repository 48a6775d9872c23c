"""Renews a lock in the background, and tells its holder of a loss."""

import asyncio
import inspect
import math
import os
import sys
import threading
import time
from collections.abc import Callable

from ._asyncio_sync import call_in
from ._errors import LockLostError, MangroveError
from ._lease import RENEWAL_SHARE, Grant
from ._log import Health, logger
from ._runtime import run_blocking
from ._transport import Transport
from ._waiter import Waiter

OnLost = Callable[[LockLostError], object]

# This share of the TTL counts from when the last confirmed write was sent. The last quarter is the time to stop.
LEASE_SHARE = 0.75
# The pause after a failed renewal is a fiftieth of the TTL, but at most this many seconds.
RETRY_PAUSE_MAX = 1.0


class BaseLock:
    def __init__(self, transport: Transport, waiter: Waiter, on_lost: OnLost | None) -> None:
        if inspect.iscoroutinefunction(on_lost):
            raise TypeError("on_lost must not be a coroutine function")
        self._transport, self._waiter, self._lease, self._on_lost = transport, waiter, waiter.lease, on_lost
        self._pid = os.getpid()
        self._first_grant: Grant | None = None
        self._sent_at = -math.inf
        self._error: LockLostError | None = None
        self._is_released = False
        self._health = Health(f"The lock {self._lease.key!r}")
        self._ended = transport.runtime.signal()
        # Whoever takes this mutex first ends the lock. Nobody waits for it, so a fork may copy it.
        self._ending = threading.Lock()

    @property
    def fence(self) -> int:
        """The fencing token, which exceeds that of every earlier holder. Renewals do not change it."""
        assert self._first_grant
        return self._first_grant.fence

    @property
    def held(self) -> bool:
        """Whether the lock is neither released nor lost. It reads the clock, so it is also right after a pause."""
        return self._is_active() and self._remaining(LEASE_SHARE) > 0

    @property
    def error(self) -> LockLostError | None:
        """The reason why the lock was lost."""
        return self._error or (self._expiry_error() if self._is_active() and not self.held else None)

    def check(self) -> None:
        """Raises `LockLostError` unless the lock is held. It sends no request."""
        if not self.held:
            raise self.error or LockLostError(f"this process does not hold the lock {self._lease.key!r}")

    def _is_active(self) -> bool:
        # Under gevent, the tasks survive a fork.
        return self._pid == os.getpid() and not self._ending.locked()

    def _remaining(self, share: float) -> float:
        return self._sent_at + share * self._lease.ttl - time.monotonic()

    def _expiry_error(self) -> LockLostError:
        cause = f": {self._health.error}" if self._health.error else ""
        return LockLostError(f"no renewal of the lock {self._lease.key!r} was confirmed in time{cause}")

    async def _acquire(self, wait: float) -> None:
        try:
            grant = await self._waiter.acquire(wait)
            self._sent_at, self._first_grant = grant.sent_at, grant
            if self._ended.is_set():
                raise MangroveError("the client is closed")
        except GeneratorExit:
            # The event loop is gone, so no request can be sent.
            raise
        except BaseException:
            self._end(None)
            self._waiter.leave(keeps_lock=False)
            await self._transport.wait_for_clean_up([self._waiter.has_left])
            raise
        self._waiter.leave(keeps_lock=True)
        self._transport.runtime.spawn("lock-expiry", self._watch_lease())

    async def _keep_renewing(self) -> None:
        pause = self._remaining(RENEWAL_SHARE)
        while not await self._ended.wait_for(pause) and self.held:
            try:
                grant = await self._lease.renew()
            except LockLostError as error:
                return self._lose(error)
            except MangroveError as error:
                if self._is_active():
                    self._health.fail(error)
                pause = min(self._lease.ttl / 50, RETRY_PAUSE_MAX)
                continue
            # The holder may already have seen the loss, so a late confirmation does not count.
            if self.held:
                self._sent_at = grant.sent_at
                self._health.recover()
            pause = self._remaining(RENEWAL_SHARE)

    async def _watch_lease(self) -> None:
        """Runs beside the renewals, because one of them may hang. It starts their task once the first is due."""
        await self._ended.wait_for(self._remaining(RENEWAL_SHARE))
        if self.held:
            self._transport.runtime.spawn("lock", self._keep_renewing(), is_short=True)
        while self.held:
            await self._ended.wait_for(self._remaining(LEASE_SHARE))
        self._lose(self._expiry_error())

    def _end(self, error: LockLostError | None) -> bool:
        """Stops the renewals, and returns whether this call has done so."""
        if self._pid != os.getpid() or not self._ending.acquire(blocking=False):
            return False
        self._error = error
        self._ended.set()
        return True

    def _lose(self, error: LockLostError) -> None:
        if not self._end(error) or not self._first_grant:
            return
        try:
            self._report_loss(error)
        except Exception:
            logger.exception("on_lost of the lock %r has failed.", self._lease.key)
        logger.warning("A lock is lost: %s", error)

    def _report_loss(self, error: LockLostError) -> None:
        if self._on_lost:
            self._on_lost(error)

    def _abandon(self) -> None:
        """Ends the wait, or leaves the key to its TTL, because the holder may still be working."""
        self._lose(LockLostError(f"the client of the lock {self._lease.key!r} is closed"))
        self._waiter.leave(keeps_lock=self._first_grant is not None)

    async def _release(self) -> None:
        if not self.held:
            self._lose(self._expiry_error())
        self._end(None)
        was_released, self._is_released = self._is_released, True
        if was_released or self._pid != os.getpid():
            return
        try:
            await self._lease.release()
        except MangroveError as error:
            logger.warning("The lock %r was not released, and will expire: %s", self._lease.key, error)
        await self._transport.wait_for_clean_up([self._waiter.has_left])


class Lock(BaseLock):
    """A lock that a thread renews. It belongs to the process that took it, and not to that process's children.

    The end of its `with` block releases it, and raises `LockLostError` if it was lost.
    """

    def release(self) -> None:
        """Stops the renewals and deletes its value. If the delete fails, a warning is logged, and the value expires."""
        run_blocking(self._release())

    def __enter__(self) -> "Lock":
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self.release()
        if self._error and not kind:
            raise self._error


class AsyncLock(BaseLock):
    """A lock that a task renews. A loss cancels its `async with` block, which then raises `LockLostError`."""

    _block: asyncio.Task[object] | None = None
    _has_cancelled = False

    async def release(self) -> None:
        """See `Lock.release`."""
        await self._release()

    async def __aenter__(self) -> "AsyncLock":
        self.check()
        self._block = asyncio.current_task()
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        block, self._block = self._block, None
        is_interrupted = self._has_cancelled and kind is asyncio.CancelledError
        # Another cancellation takes precedence. Before Python 3.11, a task does not count them.
        if sys.version_info >= (3, 11) and block and self._has_cancelled and block.uncancel():
            is_interrupted = False
        await self.release()
        if self._error and (is_interrupted or not kind):
            raise self._error

    def _report_loss(self, error: LockLostError) -> None:
        if block := self._block:
            call_in(block.get_loop(), self._cancel_block)
        super()._report_loss(error)

    def _cancel_block(self) -> None:
        # A block that ends the lock itself is running, and might get the cancellation only after its end.
        if self._block and self._block is not asyncio.current_task():
            self._has_cancelled = self._block.cancel()
