"""Tests locks: their exclusion, their renewal while nodes fail, and how a holder learns of a loss."""

import asyncio
import itertools
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

import mangrove
from mangrove import Client
from servers import WAIT_TIMEOUT, Balancer, Cluster, Connect, Mock, problem, response, text, wait_until
from test_conditions import DECIDED, FENCE
from test_responses import STORED

# A stall of a busy machine does not use up a lease of this length.
TTL = 8


def found(value: str, etag: str) -> str:
    return response(200, value, f'ETag: "{etag}"\r\nContent-Type: text/plain\r\nMangrove-Siblings: 1\r\n')


def summarize(mock: Mock) -> list[str]:
    """Returns the method, the level and the condition of each request."""
    lines = []
    for request in mock.requests:
        query = parse_qs(urlsplit(request.path).query)
        condition = request.headers["If-Match"] or request.headers["If-None-Match"] or ""
        lines.append(f"{request.command} {(query.get('w') or query['r'])[0]} {condition}".strip())
    return lines


def silence_two_in_three(balancer: Balancer) -> None:
    """Stages a run of bad luck, in which most probes and most other requests reach a silent node."""
    probes, others = (itertools.cycle([3600, 3600, 0]) for _ in range(2))
    balancer.intercept = lambda request: time.sleep(next(probes if b"/readyz" in request else others))


def test_holders_at_three_members_exclude_each_other(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    inside, fences = threading.Lock(), []

    def work(kv: Client) -> None:
        for _ in range(4):
            lock = kv.lock("job", ttl=30)
            assert inside.acquire(blocking=False)
            fences.append(lock.fence)
            time.sleep(0.05)
            inside.release()
            lock.release()

    with ThreadPoolExecutor(6) as pool:
        list(pool.map(work, [connect(endpoints=url) for url in cluster.urls] * 2))
    assert len(fences) == 24 and fences == sorted(set(fences))


def test_lock_is_refused_until_its_release(kv: Client, key: str) -> None:
    lock = kv.lock(key, ttl=3600, holder="first")
    for wait in 0, 0.3:
        with pytest.raises(mangrove.LockHeldError, match=r"held by .first [0-9a-f]{32}"):
            kv.lock(key, wait=wait)
    lock.check()
    lock.release()
    assert not lock.held and lock.error is None
    with pytest.raises(mangrove.LockLostError):
        lock.check()
    second = kv.lock(key, ttl=3600, wait=0)
    lock.release()
    assert second.fence > lock.fence and text(kv, key)
    second.release()
    assert kv.get(key) is None


def test_invalid_options_are_refused(kv: Client, key: str) -> None:
    for ttl in 0.5, 86_401:
        with pytest.raises(ValueError, match="TTL"):
            kv.lock(key, ttl=ttl)
    with pytest.raises(ValueError, match="wait"):
        kv.lock(key, wait=-1)


@pytest.mark.parametrize("fault", ["silent", "cut off"])
def test_lock_outlives_its_node(connect: Connect, cleanup: ExitStack, tmp_path: Path, fault: str) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    machine = Balancer(cleanup, cluster.ports[0])
    lock = connect(endpoints=[machine.url, *cluster.urls[1:]]).lock("job", ttl=TTL)
    fence = lock.fence
    if fault == "silent":
        machine.turn_off()
    else:
        cluster.run("mangrove drill isolate --node n0 --for 5m")
    with pytest.raises(mangrove.LockHeldError):
        cluster.clients[1].lock("job", ttl=60, wait=TTL + 1)
    assert lock.held and lock.fence == fence
    lock.release()
    assert cluster.clients[1].get("job", r="linearizable") is None


def test_lock_and_registration_outlive_silent_nodes_behind_a_balancer(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str
) -> None:
    balancers = [Balancer(cleanup, *node.ports) for _ in range(2)]
    lock = connect(endpoints=balancers[0].url).lock(key)
    registration = connect(endpoints=balancers[1].url).register(f"{key}/me", "", ttl=12)
    for balancer in balancers:
        silence_two_in_three(balancer)
    deadline = time.monotonic() + 13
    while time.monotonic() < deadline:
        assert lock.held and node.clients[0].get(f"{key}/me")
        time.sleep(0.1)
    lock.release()
    assert node.clients[0].get(key) is None
    balancers[1].intercept = lambda _: None
    registration.close()


def test_holder_in_a_minority_is_told_before_another_has_the_lock(
    connect: Connect, cleanup: ExitStack, tmp_path: Path
) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    losses: list[mangrove.LockLostError] = []
    lock = connect(endpoints=cluster.urls[0]).lock("job", ttl=TTL, on_lost=losses.append)
    cluster.run("mangrove drill isolate --node n0 --for 5m")
    with cluster.clients[1].lock("job", ttl=60) as successor:
        assert [type(loss) for loss in losses] == [mangrove.LockLostError]
        assert not lock.held and "in time" in str(lock.error) and successor.fence > lock.fence
        lock.release()


def test_holder_of_an_overwritten_key_is_told_and_leaves_it(kv: Client, key: str) -> None:
    lost = threading.Event()
    lock = kv.lock(key, ttl=TTL, on_lost=lambda _: lost.set())
    kv.put(key, "other")
    assert lost.wait(WAIT_TIMEOUT) and "overwritten" in str(lock.error)
    lock.release()
    assert text(kv, key) == "other"


def test_holder_is_told_while_its_renewal_hangs(connect: Connect, mock: Mock) -> None:
    lost = threading.Event()
    # The bodies of the later responses never end, but are never silent either.
    mock.send(DECIDED, None)
    mock.send_slowly(*["HTTP/1.1 201 Mock\r\nContent-Length: 99999\r\n\r\n"] * 20 * WAIT_TIMEOUT)
    lock = connect(endpoints=mock.url).lock("job", ttl=TTL, on_lost=lambda _: lost.set())
    assert lost.wait(WAIT_TIMEOUT) and not lock.held
    assert summarize(mock)[:2] == ["PUT quorum *", 'PUT quorum "mine"']


def test_lock_recognises_its_value_after_unknown_outcomes(connect: Connect, mock: Mock) -> None:
    mock.send(problem(503, "outcome-unknown"), None)
    with ThreadPoolExecutor() as pool:
        locking = pool.submit(connect(endpoints=mock.url).lock, "job", ttl=3600, wait=0)
        wait_until(lambda: mock.bodies)
        value = mock.bodies[0].decode()
        mock.send(found(value, "first"), None, DECIDED, None)
        lock = locking.result()
    assert lock.fence == FENCE
    mock.send("", None, found(value, "mine"), None, STORED, None)
    lock.release()
    assert summarize(mock) == [
        *["PUT quorum *", "GET linearizable", 'PUT quorum "first"'],
        *['DELETE quorum "mine"', "GET linearizable", 'DELETE quorum "mine"'],
    ]


def test_waiter_backs_off_if_its_polls_end_at_once(connect: Connect, mock: Mock) -> None:
    refusal = [problem(412, "condition-failed"), None, found("other", "theirs"), None, problem(403, "forbidden"), None]
    mock.send(*refusal, *[found("other", "theirs"), None] * 100)
    with pytest.raises(mangrove.LockHeldError, match="other"):
        connect(endpoints=mock.url).lock("job", ttl=3600, wait=2)
    assert {request.command for request in mock.requests[1:]} == {"GET"} and len(mock.requests) <= 30


def test_lock_without_a_fence_is_refused_and_removed(connect: Connect, mock: Mock) -> None:
    mock.send(response(201, headers='ETag: "local"\r\nMangrove-Siblings: 1\r\n'), None, STORED, None)
    with pytest.raises(mangrove.MangroveError, match="upgrade"):
        connect(endpoints=mock.url).lock("job", ttl=3600)
    assert summarize(mock) == ["PUT quorum *", 'DELETE quorum "local"']


def test_lock_does_not_queue_behind_other_requests(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url, connections_max=1, timeout=WAIT_TIMEOUT)
    with ThreadPoolExecutor() as pool:
        pool.submit(kv.put, "slow", "")
        wait_until(lambda: mock.requests)
        pool.submit(kv.lock, "job", ttl=3600, wait=0)
        wait_until(lambda: len(mock.requests) == 2)
        mock.send(None, None, problem(403, "forbidden"), None)


def test_closing_the_client_tells_its_holder_and_ends_a_wait(kv: Client, node: Cluster, key: str) -> None:
    lost = threading.Event()
    lock = kv.lock(key, ttl=3600, on_lost=lambda _: lost.set())
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(kv.lock, key)
        time.sleep(0.2)
        kv.close()
        assert "closed" in str(waiting.exception())
    assert lost.wait(WAIT_TIMEOUT) and not lock.held and node.clients[0].get(key)


def test_block_raises_the_loss_at_its_end(node: Cluster, key: str) -> None:
    kv = node.clients[0]
    with pytest.raises(mangrove.LockLostError), kv.lock(key, ttl=TTL) as lock:
        kv.delete(key)
        wait_until(lambda: not lock.held)


def test_loss_cancels_only_the_asynchronous_block(node: Cluster, key: str) -> None:
    async def run() -> None:
        async with mangrove.AsyncClient(node.urls) as kv:
            with pytest.raises(mangrove.LockLostError):
                async with kv.lock(key, ttl=TTL):
                    await kv.delete(key)
                    await asyncio.Event().wait()
            entered = asyncio.Event()

            async def hold() -> None:
                async with kv.lock(key, ttl=3600):
                    entered.set()
                    await asyncio.Event().wait()

            task = asyncio.create_task(hold())
            await entered.wait()
            task.cancel()
            with suppress(asyncio.CancelledError):
                await task
            assert task.cancelled() and await kv.get(key) is None

    asyncio.run(run())


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_neither_holds_nor_releases_the_lock(node: Cluster, key: str) -> None:
    with node.clients[0].lock(key, ttl=3600) as lock:
        if not (child := os.fork()):
            try:
                was_held = lock.held
                lock.release()
                os._exit(int(was_held))
            finally:
                os._exit(2)
        assert os.waitpid(child, 0)[1] == 0 and node.clients[0].get(key)
