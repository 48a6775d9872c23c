"""Tests how many connections the clients open, and when they give one up."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import mangrove
from servers import Balancer, Cluster, Connect, Mock, response, text, wait_until


def test_burst_of_writes_shares_few_connections(connect: Connect, node: Cluster, cleanup: ExitStack, key: str) -> None:
    counter = Balancer(cleanup, *node.ports)
    kv = connect(endpoints=counter.url, timeout=60)
    with ThreadPoolExecutor(300) as pool:
        assert sorted(pool.map(lambda _: kv.increment(key), range(300))) == list(range(1, 301))
    # The limit is 32, but a probe that times out on a busy machine loses its connection.
    assert counter.connections < 50


def test_waiting_writes_share_a_probe_and_time_out_unsent(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url, connections_max=4, timeout=60)
    with ThreadPoolExecutor(4) as pool:
        writes = [pool.submit(kv.increment, "a") for _ in range(4)]
        wait_until(lambda: len(mock.requests) == 4)
        assert mock.probes < 4
        # A timer that fired early would start a search, whose error would replace this one.
        for _ in range(30):
            with pytest.raises(mangrove.UnavailableError, match="busy"):
                kv.increment("a", 1, timeout=0.02)
        for done in range(1, 5):
            mock.send(response(200, "7"), None)
            wait_until(lambda done=done: sum(write.done() for write in writes) == done)  # type: ignore[misc]
    assert [write.result() for write in writes] == [7] * 4 and len(mock.requests) == 4


@pytest.mark.parametrize("is_idle", [False, True])
def test_client_leaves_a_draining_node(connect: Connect, cleanup: ExitStack, tmp_path: Path, is_idle: bool) -> None:
    # The nodes do not replicate, so a value shows which one has responded.
    for name in "ab":
        (tmp_path / name).mkdir()
    draining, other = (Cluster(cleanup, tmp_path / name, 1, flags="--drain-time 15s") for name in "ab")
    draining.clients[0].put("node", "draining")
    other.clients[0].put("node", "other")
    kv, alone = connect(endpoints=draining.urls + other.urls), connect(endpoints=draining.urls)
    assert text(kv, "node") == "draining"
    draining.nodes[0].terminate()
    wait_until(lambda: not draining.is_serving(0))
    if is_idle:
        time.sleep(1.1)
        kv.put("written", "")
        assert other.clients[0].get("written")
    wait_until(lambda: text(kv, "node") == "other")
    # The node has not stopped yet, and a client that knows no other still uses it.
    alone.put("node", "still served")
    assert text(alone, "node") == "still served"


def test_short_timeouts_still_leave_a_silent_node(connect: Connect, node: Cluster, cleanup: ExitStack) -> None:
    machine = Balancer(cleanup, *node.ports)
    kv = connect(endpoints=[machine.url, *node.urls])
    kv.get("ready")
    machine.turn_off()

    def is_served() -> bool:
        with suppress(mangrove.UnavailableError):
            return kv.get("ready", timeout=0.3) is not None
        return False

    wait_until(is_served)


def test_cancelled_calls_free_their_connections_and_leave_a_silent_node(node: Cluster, cleanup: ExitStack) -> None:
    machine = Balancer(cleanup, *node.ports)

    async def run() -> None:
        async with mangrove.AsyncClient([machine.url, *node.urls], connections_max=1) as kv:
            await kv.get("ready")
            machine.turn_off()
            while True:
                with suppress(asyncio.TimeoutError):
                    assert await asyncio.wait_for(kv.get("ready"), 0.3)
                    break
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(run())


def test_cancelled_wait_of_a_watch_loses_no_event(node: Cluster, key: str) -> None:
    async def run() -> None:
        async with mangrove.AsyncClient(node.urls) as kv, kv.watch(key) as watch:
            with suppress(asyncio.TimeoutError):
                while await asyncio.wait_for(anext(watch), 0.1):
                    pass
            await kv.put(key, "")
            while (event := await anext(watch)).type == "heartbeat":
                pass
            assert (event.type, event.key) == ("put", key)

    asyncio.run(run())


def test_cancellation_that_arrives_with_an_event_ends_the_task(node: Cluster, key: str) -> None:
    async def consume(watch: mangrove.AsyncWatch) -> None:
        async for _ in watch:
            pass

    async def run() -> None:
        async with mangrove.AsyncClient(node.urls) as kv, kv.watch(key) as watch:
            for turns in range(8):
                task = asyncio.create_task(consume(watch))
                await asyncio.sleep(0.01)
                # The event arrives while these calls block the event loop.
                node.clients[0].put(key, str(turns))
                time.sleep(0.05)
                for _ in range(turns):
                    await asyncio.sleep(0)
                task.cancel()
                await asyncio.wait([task], timeout=10)
                assert task.cancelled()

    asyncio.run(run())


@pytest.mark.parametrize("fault", ["reset", "silence"])
def test_client_tries_only_one_dead_connection(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str, fault: str
) -> None:
    machine, together = Balancer(cleanup, *node.ports), threading.Barrier(16)
    kv = connect(endpoints=machine.url, timeout=60)
    # Each connection has a thread of its own.
    dead: set[threading.Thread] = set()
    tried: list[bytes] = []

    def fill_pool(request: bytes) -> None:
        dead.add(threading.current_thread())
        if request.startswith(b"PUT"):
            together.wait()

    def fail_if_dead(request: bytes) -> None:
        if threading.current_thread() in dead:
            tried.append(request)
            time.sleep(3600 if fault == "silence" else 0)
            raise ConnectionResetError

    machine.intercept = fill_pool
    with ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda _: kv.put(key, "v"), range(16)))
    machine.intercept = fail_if_dead
    assert text(kv, key) == "v" and kv.put(key, "w") and len(tried) <= 1


def test_write_avoids_an_idle_connection_that_the_server_has_closed(mock: Mock) -> None:
    kv = mangrove.Client(mock.url)
    for count in 1, 2:
        mock.send(response(200, str(count)).replace("Connection: close\r\n", ""), None)
        assert kv.increment("a") == count
        wait_until(lambda: mock.requests[-1].connection.fileno() < 0)


def test_refusal_that_interrupts_an_upload_is_reported(node: Cluster, key: str) -> None:
    with pytest.raises(mangrove.RejectedError, match="value-too-large"):
        node.clients[0].put(key, bytes(32 << 20))
