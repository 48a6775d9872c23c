"""Prints the CPU time of a Python client library, as a line of JSON for each step.

Usage: library.py URL PREFIX KEY_COUNT KEY VALUE_BYTES blocking|asyncio

The scheme of the URL selects the library. KEY is one of the KEY_COUNT keys under PREFIX.
"""

import asyncio
import json
import os
import sys
import time
from collections.abc import Awaitable
from pathlib import Path

NOT_INSTALLED_CODE = 127

url, prefix, key_count, key, value_bytes, mode = sys.argv[1:]
is_async = mode == "asyncio"
value = b"v" * int(value_bytes)


async def resolve(result):
    return await result if isinstance(result, Awaitable) else result


# Each of these functions returns three operations: get, put, and copying the prefix.


async def open_mangrove():
    sys.path.insert(0, str(Path(__file__).parents[3] / "clients/python"))
    import mangrove

    if is_async:
        import aiohttp  # noqa: F401
    client = mangrove.AsyncClient(url) if is_async else mangrove.Client(url)
    return client.get, client.put, lambda: client.mirror(prefix)


async def open_redis():
    if is_async:
        from redis.asyncio import from_url
    else:
        from redis import from_url
    client = from_url(url)

    async def copy():
        names = await resolve(client.keys(f"{prefix}*"))
        return dict(zip(names, await resolve(client.mget(names))))

    return client.get, client.set, copy


async def open_nats():
    import nats

    bucket = await (await nats.connect(url)).jetstream().key_value("bench")

    async def copy():
        entries = {}
        # The watch marks the end of the current values with None.
        async for entry in await bucket.watchall():
            if entry is None:
                break
            entries[entry.key] = entry.value
        return entries

    return bucket.get, bucket.put, copy


def report(step, unit, count, started_at):
    print(json.dumps([step, unit, (time.process_time() - started_at) * 1e6 / count]), flush=True)


async def repeat(step, count, operation, *arguments):
    started_at = time.process_time()
    for _ in range(count):
        result = operation(*arguments)
        if is_async:
            await result
    report(step, "request", count, started_at)


async def main():
    started_at = time.process_time()
    try:
        get, put, copy = await {"http": open_mangrove, "redis": open_redis, "nats": open_nats}[url.split(":")[0]]()
    except ModuleNotFoundError as error:
        print(f"the Python package {error.name} is not installed", file=sys.stderr)
        os._exit(NOT_INSTALLED_CODE)
    assert await resolve(get(key))
    report("import and first request", "process", 1, started_at)
    await repeat("get", 2000, get, key)
    await repeat("put", 400, put, key, value)
    started_at = time.process_time()
    assert len(await resolve(copy())) == int(key_count)
    report("start a mirror", "key", int(key_count), started_at)
    # The libraries differ in how they close, which is not measured.
    os._exit(0)


asyncio.run(main())
