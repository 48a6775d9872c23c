"""Provides a signal and a semaphore that several event loops can share, which those of asyncio do not allow."""

import asyncio
import threading
from collections import OrderedDict
from collections.abc import Callable
from contextlib import suppress


def call_in(loop: asyncio.AbstractEventLoop, function: Callable[[], object]) -> None:
    """Calls a function at once in the running loop, soon in another one, and never in a closed one."""
    try:
        is_running = loop is asyncio.get_running_loop()
    except RuntimeError:
        is_running = False
    if is_running:
        function()
    else:
        with suppress(RuntimeError):
            loop.call_soon_threadsafe(function)


class AsyncioSignal:
    def __init__(self) -> None:
        self._is_set = False
        self._waiters: dict[Callable[[], None], asyncio.AbstractEventLoop] = {}

    def set(self) -> None:
        self._is_set = True
        for wake, loop in self._waiters.copy().items():
            call_in(loop, wake)

    def clear(self) -> None:
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    async def wait_for(self, timeout: float) -> bool:
        loop, woken = asyncio.get_running_loop(), asyncio.Event()
        timer = loop.call_later(timeout, woken.set)
        self._waiters[woken.set] = loop
        try:
            if not self._is_set:
                await woken.wait()
            return self._is_set
        finally:
            del self._waiters[woken.set]
            timer.cancel()


class AsyncioSemaphore:
    """Grants its permits in the order in which they were requested."""

    def __init__(self, permits: int) -> None:
        self._permits = permits
        self._waiters: OrderedDict[AsyncioSignal, None] = OrderedDict()
        # The garbage collector may release a permit of an abandoned task while this thread holds the lock.
        self._lock = threading.RLock()

    async def acquire_within(self, timeout: float) -> bool:
        with self._lock:
            if self._permits:
                self._permits -= 1
                return True
            granted = AsyncioSignal()
            self._waiters[granted] = None
        try:
            await granted.wait_for(timeout)
        except BaseException:
            if self._stop_waiting(granted):
                self.release()
            raise
        return self._stop_waiting(granted)

    def release(self) -> None:
        with self._lock:
            if self._waiters:
                self._waiters.popitem(last=False)[0].set()
            else:
                self._permits += 1

    def _stop_waiting(self, granted: AsyncioSignal) -> bool:
        """Returns whether the waiter has received a permit."""
        with self._lock:
            self._waiters.pop(granted, None)
            return granted.is_set()
