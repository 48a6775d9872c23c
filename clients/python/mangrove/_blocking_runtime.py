"""Implements the runtime with threads and urllib3."""

import os
import socket
import sys
import threading
from collections.abc import Coroutine, Mapping
from contextlib import suppress
from ssl import SSLContext
from typing import Any

import urllib3
from urllib3.exceptions import ConnectTimeoutError, HTTPError, NewConnectionError, ReadTimeoutError

from ._runtime import ConnectError, Timeouts, run_blocking

CHUNK_BYTES = 1 << 16
ENDPOINT_POOLS_MAX = 256


class BlockingResponse:
    def __init__(self, response: urllib3.BaseHTTPResponse) -> None:
        self.status = response.status
        self.headers: Mapping[str, str] = response.headers
        self._response = response
        self._pid = os.getpid()

    async def read(self, timeout: float) -> bytes:
        if sock := self._socket():
            sock.settimeout(timeout)
        try:
            return self._response.read1(CHUNK_BYTES)
        except HTTPError as error:
            raise to_os_error(error) from error

    def interrupt(self) -> None:
        if not (sock := self._socket()):
            return
        with suppress(OSError):
            if self._pid == os.getpid():
                # Unlike closing, a shutdown wakes the reader, and ends a connection that children have inherited.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)
            else:
                # Under gevent, the reader survives a fork, and would take data that is meant for the parent.
                with socket.socket() as unconnected:
                    os.dup2(unconnected.fileno(), sock.fileno(), inheritable=False)

    def close(self) -> None:
        # urllib3 has already released the connection of a complete response.
        self.interrupt()
        self._response.close()
        self._response.release_conn()

    def _socket(self) -> socket.socket | None:
        return getattr(self._response.connection, "sock", None)


class BlockingSignal(threading.Event):
    async def wait_for(self, timeout: float) -> bool:
        return self.wait(min(timeout, threading.TIMEOUT_MAX))


class BlockingSemaphore(threading.Semaphore):
    async def acquire_within(self, timeout: float) -> bool:
        return self.acquire(timeout=min(timeout, threading.TIMEOUT_MAX))


class BlockingRuntime:
    def __init__(self, connections_max: int) -> None:
        self._connections_max = connections_max
        self._pool = urllib3.PoolManager()
        self._pool_key: tuple[int, SSLContext] | None = None

    async def request(
        self, method: str, url: str, headers: dict[str, str], body: bytes | None, tls: SSLContext, timeouts: Timeouts
    ) -> BlockingResponse:
        if self._pool_key != (os.getpid(), tls):
            self._pool = urllib3.PoolManager(
                ENDPOINT_POOLS_MAX, maxsize=self._connections_max, ssl_context=tls, retries=False
            )
            self._pool_key = os.getpid(), tls
        timeout = urllib3.Timeout(connect=timeouts[0], total=timeouts[1])
        try:
            response = self._pool.urlopen(
                method, url, body=body, headers=headers, timeout=timeout, redirect=False, preload_content=False
            )
        except HTTPError as error:
            raise to_os_error(error) from error
        return BlockingResponse(response)

    def scope(self) -> int:
        return os.getpid()

    def spawn(self, name: str, task: Coroutine[Any, Any, None], is_short: bool = False) -> None:
        if (monkey := sys.modules.get("gevent.monkey")) and monkey.is_module_patched("threading"):
            # In a fork hook, starting a patched thread would run gevent's event loop before gevent has reset it.
            sys.modules["gevent"].spawn(run_blocking, task)
            return
        try:
            threading.Thread(target=run_blocking, args=(task,), name=f"mangrove-{name}", daemon=True).start()
        except RuntimeError:
            if not is_short:
                raise
            # Python may refuse new threads in an `atexit` handler, where programs close their registrations.
            run_blocking(task)

    def signal(self) -> BlockingSignal:
        return BlockingSignal()

    def semaphore(self, permits: int) -> BlockingSemaphore:
        return BlockingSemaphore(permits)

    async def close(self) -> None:
        # urllib3 closes the connections of a dropped pool. Clearing it would take a lock, which a fork may have copied.
        self._pool, self._pool_key = urllib3.PoolManager(), None


def to_os_error(error: HTTPError) -> OSError:
    if isinstance(error, ConnectTimeoutError | NewConnectionError):
        return ConnectError(str(error))
    return TimeoutError(str(error)) if isinstance(error, ReadTimeoutError) else OSError(str(error))
