"""Keeps taking a lock. Each time, it prints its name, and holds the lock until it has read a line."""

import asyncio
import signal
import sys

import mangrove

kind, key, name, ttl = sys.argv[1:]
# A shell makes its background jobs ignore this signal.
signal.signal(signal.SIGINT, signal.default_int_handler)


def work() -> bool:
    print(name + "\n", end="", flush=True)
    return bool(sys.stdin.readline())


def run_blocking() -> None:
    kv = mangrove.Client()
    while True:
        with kv.lock(key, float(ttl), holder=name):
            if not work():
                return


async def run_asynchronously() -> None:
    kv = mangrove.AsyncClient()
    while True:
        async with kv.lock(key, float(ttl), holder=name):
            if not await asyncio.to_thread(work):
                return


if kind == "python":
    run_blocking()
else:
    asyncio.run(run_asynchronously())
