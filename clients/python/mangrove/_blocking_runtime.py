"""Implements the runtime with threads and `http.client`."""

import math
import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from contextlib import suppress
from http.client import HTTP_PORT, HTTPS_PORT, HTTPConnection, HTTPException, HTTPResponse
from ssl import SSLContext, SSLEOFError, SSLWantReadError
from typing import Any, TypeVar
from urllib.parse import quote, unquote, urlsplit

from ._network import connect
from ._runtime import ConnectError, Timeouts, spawn_thread

T = TypeVar("T")

CHUNK_BYTES = 1 << 16
# A firewall may forget a connection that has been idle for more seconds, without telling either side.
IDLE_TIMEOUT = 15.0


class Connection(HTTPConnection):
    """An established connection to an endpoint, which closes when it is dropped."""

    auto_open = False
    idle_since = 0.0

    def __init__(self, url: str, tls: SSLContext, deadline: float) -> None:
        endpoint = urlsplit(url)
        is_secure, host = endpoint.scheme == "https", unquote(endpoint.hostname or "")
        self.default_port = HTTPS_PORT if is_secure else HTTP_PORT
        # A certificate lists a name without its final dot.
        super().__init__(host.rstrip("."), endpoint.port or self.default_port)
        self.path = quote(endpoint.path, safe="/%:@!$&'()*+,;=")
        self.sock = connect(host, self.port, deadline)
        self.sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, True)
        if is_secure:
            limit_wait(self.sock, deadline)
            self.sock = tls.wrap_socket(self.sock, server_hostname=self.host)

    def __del__(self) -> None:
        self.close()

    def is_reusable(self) -> bool:
        """Returns whether the server has neither closed this idle connection nor sent anything on it."""
        try:
            self.sock.settimeout(0)
            self.sock.recv(1)
        except OSError as error:
            return isinstance(error, BlockingIOError | SSLWantReadError)
        return False


class Pool:
    """The idle connections to one endpoint. It has no lock, which a fork could copy."""

    def __init__(self, connections_max: int) -> None:
        self.connections = deque[Connection](maxlen=connections_max)
        # The start of the last request that has failed. A machine that loses power closes none of its connections.
        self.failed_at = -math.inf

    def take(self) -> Connection | None:
        trusted_since = max(self.failed_at, time.monotonic() - IDLE_TIMEOUT)
        with suppress(IndexError):
            while (connection := self.connections.pop()).idle_since < trusted_since or not connection.is_reusable():
                connection.close()
            return connection
        return None


class BlockingResponse:
    def __init__(self, response: HTTPResponse, connection: Connection, sock: socket.socket, pool: Pool) -> None:
        self.status = response.status
        self.headers: Mapping[str, str] = {name.lower(): value for name, value in response.headers.raw_items()}
        self.is_complete = response.length == 0
        self._response, self._connection, self._pool = response, connection, pool
        self._socket: socket.socket | None = sock
        self._pid = os.getpid()

    async def read(self, timeout: float) -> bytes:
        if self.is_complete or not (sock := self._socket):
            return b""
        sock.settimeout(timeout)
        try:
            chunk = self._response.read1(CHUNK_BYTES)
        except HTTPException as error:
            raise OSError(repr(error)) from error
        if not chunk and self._response.length:
            raise OSError("the response is truncated")
        self.is_complete = not chunk or self._response.length == 0
        return chunk

    def interrupt(self) -> None:
        if self.is_complete or not (sock := self._socket):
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
        self.interrupt()
        sock, self._socket = self._socket, None
        self._response.close()
        if not self.is_complete:
            self._connection.close()
        elif sock and self._connection.sock:
            self._connection.idle_since = time.monotonic()
            self._pool.connections.append(self._connection)


class BlockingSignal(threading.Event):
    async def wait_for(self, timeout: float) -> bool:
        return self.wait(min(timeout, threading.TIMEOUT_MAX))


class BlockingSemaphore(threading.Semaphore):
    async def acquire_within(self, timeout: float) -> bool:
        return self.acquire(timeout=min(timeout, threading.TIMEOUT_MAX))


class BlockingRuntime:
    def __init__(self, connections_max: int) -> None:
        self._connections_max = connections_max
        # The idle connections, by process, certificates and URL.
        self._pools: dict[tuple[int, SSLContext, str], Pool] = {}
        self._locals: dict[tuple[int, object], Any] = {}

    async def request(
        self,
        method: str,
        url: str,
        target: str,
        headers: dict[str, str],
        body: bytes | None,
        tls: SSLContext,
        timeouts: Timeouts,
    ) -> BlockingResponse:
        started_at, pool = time.monotonic(), self._pool(url, tls)
        try:
            connection = pool.take() or Connection(url, tls, started_at + timeouts[0])
        except (OSError, HTTPException) as error:
            raise ConnectError(str(error)) from error
        sock, deadline = connection.sock, started_at + timeouts[1]
        try:
            limit_wait(sock, deadline)
            # A server that refuses a body may respond and close the connection before it has read all of it.
            with suppress(ConnectionError, SSLEOFError):
                connection.request(method, connection.path + target, body, headers)
            limit_wait(sock, deadline)
            return BlockingResponse(connection.getresponse(), connection, sock, pool)
        except BaseException as error:
            connection.close()
            if isinstance(error, OSError | HTTPException):
                pool.failed_at = max(pool.failed_at, started_at)
            if isinstance(error, HTTPException):
                raise OSError(repr(error)) from error
            raise

    def local(self, create: Callable[[], T]) -> T:
        key = os.getpid(), create
        value: T = self._locals.get(key) or self._locals.setdefault(key, create())
        return value

    def spawn(self, name: str, task: Coroutine[Any, Any, None], is_short: bool = False) -> None:
        spawn_thread(name, task, is_short)

    def signal(self) -> BlockingSignal:
        return BlockingSignal()

    def semaphore(self, permits: int) -> BlockingSemaphore:
        return BlockingSemaphore(permits)

    async def close(self) -> None:
        pools, self._pools = self._pools, {}
        for pool in list(pools.values()):
            pool.connections.clear()

    def _pool(self, url: str, tls: SSLContext) -> Pool:
        key = os.getpid(), tls, url
        if (pool := self._pools.get(key)) is None:
            self._pools = {other: kept for other, kept in self._pools.copy().items() if other[:2] == key[:2]}
            pool = self._pools.setdefault(key, Pool(self._connections_max))
        return pool


def limit_wait(sock: socket.socket, deadline: float) -> None:
    # A timeout of zero would make the socket non-blocking.
    sock.settimeout(max(0.001, deadline - time.monotonic()))
