"""Tests `AsyncClient` in several event loops, and both asynchronous clients in a blocked one."""

import asyncio
import gc
import os
import subprocess
import time
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest

import mangrove
from asynchronous import Loop
from servers import WAIT_TIMEOUT, Cluster, text, wait_until


def test_short_lived_loops_share_a_client(node: Cluster, key: str, caplog: pytest.LogCaptureFixture) -> None:
    gc.collect()
    caplog.clear()
    kv = mangrove.AsyncClient(node.urls, timeout=60)
    with ThreadPoolExecutor(8) as pool:
        assert sorted(pool.map(lambda _: asyncio.run(kv.increment(key)), range(80))) == list(range(1, 81))
    asyncio.run(kv.close())
    gc.collect()
    assert "Unclosed" not in caplog.text


@pytest.mark.parametrize("is_closed", [True, False])
def test_loops_that_end_without_a_shutdown_do_not_accumulate(node: Cluster, is_closed: bool) -> None:
    kv, before = mangrove.AsyncClient(node.urls), len(os.listdir("/proc/self/fd"))
    loops = weakref.WeakSet[asyncio.AbstractEventLoop]()
    for _ in range(120):
        loops.add(loop := asyncio.new_event_loop())
        assert loop.run_until_complete(kv.get("ready"))
        if is_closed:
            loop.close()
    gc.collect()
    # An open loop and its connection have four descriptors.
    assert len(os.listdir("/proc/self/fd")) - before < 100
    for loop in loops:
        loop.close()
    asyncio.run(kv.close())


def test_another_loop_updates_and_closes_what_one_has_opened(node: Cluster, cleanup: ExitStack, key: str) -> None:
    first, kv = Loop(cleanup), mangrove.AsyncClient(node.urls)
    first.loop.set_debug(True)
    mirror, registration = first.call(kv.mirror, key), first.call(kv.register, key, "old", ttl=3600)
    watch, is_holding = first.call(kv.watch, f"{key}-idle"), asyncio.Event()

    async def hold() -> None:
        async with kv.lock(f"{key}-lock", ttl=3600):
            is_holding.set()
            async for _ in watch.target:
                pass

    holder = asyncio.run_coroutine_threadsafe(hold(), first.loop)
    wait_until(is_holding.is_set)
    asyncio.run(registration.target.update("new"))
    wait_until(lambda: mirror.get(key) == "new")
    asyncio.run(kv.close())
    assert isinstance(holder.exception(WAIT_TIMEOUT), mangrove.LockLostError)
    wait_until(lambda: text(node.clients[0], key) is None and not asyncio.all_tasks(first.loop))


def test_watch_and_registration_outlast_their_loop(node: Cluster, key: str) -> None:
    kv = mangrove.AsyncClient(node.urls)
    registration = asyncio.run(kv.register(key, "old", ttl=3600))
    watch = asyncio.run(kv.watch(key, initial=True))

    async def run() -> None:
        await registration.update("new")
        await anext(event async for event in watch if event.entry and event.entry.text == "new")
        await kv.close()

    asyncio.run(run())
    wait_until(lambda: node.clients[0].get(key) is None)


def test_blocked_loop_of_asyncio_is_not_a_silent_node(node: Cluster, key: str) -> None:
    async def run() -> None:
        async with mangrove.AsyncClient(node.urls) as kv, kv.watch(key) as watch:
            outcome = asyncio.ensure_future(anext(event async for event in watch if event.key or event.error))
            await kv.put(f"other-{key}", "")
            # The limits of the watch's silence and of the write both pass while the loop is blocked.
            asyncio.get_running_loop().call_soon(time.sleep, 11)
            await kv.put(key, "")
            assert (await outcome).type == "put"

    asyncio.run(run())


def test_blocked_loop_of_javascript_is_not_a_silent_node(node: Cluster, key: str) -> None:
    code = """
        import { Client } from "mangrove-client";
        const [kv, key] = [new Client(), process.argv[1]];
        const watch = await kv.watch(key);
        const outcome = (async () => {
          for await (const event of watch) if (event.key || event.error) return event.type;
        })();
        await kv.put(`other-${key}`, "");
        // The limits of the watch's silence and of the write both pass while the loop is blocked.
        setImmediate(() => Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 11_000));
        await kv.put(key, "");
        console.log(await outcome);
        await kv.close();
    """
    command = ["node", "--input-type=module", "-e", code, key]
    assert subprocess.check_output(command, cwd=Path(__file__).parent, env=os.environ | node.environment) == b"put\n"
