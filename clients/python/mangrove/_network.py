"""Looks up names and opens TCP connections, within a time limit."""

import ipaddress
import itertools
import os
import selectors
import socket
import time
from concurrent.futures import Future
from concurrent.futures import TimeoutError as FutureTimeoutError
from contextlib import ExitStack, suppress
from typing import Any

from ._runtime import spawn_thread

# An address family, and a socket address of that family.
Address = tuple[socket.AddressFamily, tuple[Any, ...]]

# The next address of a name is tried after this many seconds, while the earlier attempts continue (RFC 8305).
NEXT_ADDRESS_DELAY = 0.2

_lookups: dict[tuple[int, str, int], Future[list[Address]]] = {}


def look_up(host: str, port: int) -> Future[list[Address]]:
    """Starts or joins a lookup. It cannot be interrupted, so it has a thread that does not delay the program's exit."""
    key, new = (os.getpid(), host, port), Future[list[Address]]()
    # A caller that gives up must not cancel the lookup for the others.
    new.set_running_or_notify_cancel()

    async def run() -> None:
        try:
            found = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)
            new.set_result([(family, address) for family, _, _, _, address in found])
        except Exception as error:
            new.set_exception(OSError(f"cannot resolve {host}: {error}"))
        finally:
            del _lookups[key]

    lookup = _lookups.setdefault(key, new)
    if lookup is new:
        spawn_thread("lookup", run(), is_short=True)
    return lookup


def connect(host: str, port: int, deadline: float) -> socket.socket:
    """Returns the first connection that any address of the host accepts."""
    waiting, errors = alternate_families(resolve(host, port, deadline)), []
    with ExitStack() as sockets, selectors.DefaultSelector() as attempts:
        while waiting or attempts.get_map():
            if (remaining := deadline - time.monotonic()) <= 0:
                raise TimeoutError(f"{host} accepted no connection in time")
            try:
                if waiting:
                    family, address = waiting.pop(0)
                    sock = sockets.enter_context(socket.socket(family))
                    sock.setblocking(False)
                    with suppress(BlockingIOError):
                        sock.connect(address)
                    attempts.register(sock, selectors.EVENT_WRITE, sock)
                for attempt, _ in attempts.select(min(remaining, NEXT_ADDRESS_DELAY) if waiting else remaining):
                    ended: socket.socket = attempts.unregister(attempt.fileobj).data
                    if code := ended.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                        raise OSError(code, os.strerror(code))
                    # All the original sockets are closed.
                    return ended.dup()
            except OSError as error:
                errors.append(str(error))
    raise OSError(", ".join(errors))


def resolve(host: str, port: int, deadline: float) -> list[Address]:
    with suppress(ValueError):
        # An IPv4 address needs no thread.
        return [(socket.AF_INET, (str(ipaddress.IPv4Address(host)), port))]
    try:
        return look_up(host, port).result(deadline - time.monotonic())
    except FutureTimeoutError:
        raise TimeoutError(f"the lookup of {host} did not end in time") from None


def alternate_families(addresses: list[Address]) -> list[Address]:
    """Keeps a family without a route from delaying the other one by more than one attempt."""
    preferred = [address for address in addresses if address[0] == addresses[0][0]]
    others = [address for address in addresses if address[0] != addresses[0][0]]
    return [address for pair in itertools.zip_longest(preferred, others) for address in pair if address]
