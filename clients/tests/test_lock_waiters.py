"""Tests that waiters for a lock take turns, and what they leave behind when they stop."""

import itertools
import os
import signal
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import mangrove
from mangrove import Client
from servers import WAIT_TIMEOUT, Balancer, Cluster, Connect, text, wait_until

HERE = Path(__file__).parent
LIBRARIES = ["python", "asyncio", "javascript"]
# The command uses the Rust library.
COMMAND_WORKER = """while mangrove lock "$0" --holder "$1" --ttl "$2"s -- sh -c 'echo $0; read line' "$1"; do :; done"""


def start_worker(
    cleanup: ExitStack, kind: str, url: str, key: str, name: str, ttl: int = 3600, output: int | None = None
) -> "subprocess.Popen[bytes]":
    commands = {"javascript": ["node", str(HERE / "lock_worker.mjs")], "command": ["sh", "-c", COMMAND_WORKER]}
    command = [*commands.get(kind, [sys.executable, str(HERE / "lock_worker.py"), kind]), key, name, str(ttl)]
    environment = os.environ | {"MANGROVE_ENDPOINTS": url}
    worker = subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=output, start_new_session=True)
    cleanup.enter_context(worker)

    def kill() -> None:
        with suppress(ProcessLookupError):
            os.killpg(worker.pid, signal.SIGKILL)

    cleanup.callback(kill)
    return worker


def waiters(kv: Client, key: str) -> list[str]:
    """Returns the names in the queue, the first in line first."""
    tickets = [entry.text.split() for entry in kv.list(f"{key}#waiters/")]
    return [ticket[1] for ticket in sorted(tickets, key=lambda ticket: int(ticket[0]))]


def hold_back(balancer: Balancer, start: bytes) -> tuple[threading.Event, threading.Event]:
    """Delays the requests that begin with `start`. The first event reports one, and the second lets them pass."""
    has_arrived, may_pass = threading.Event(), threading.Event()

    def intercept(request: bytes) -> None:
        if request.startswith(start):
            has_arrived.set()
            may_pass.wait()

    balancer.intercept = intercept
    return has_arrived, may_pass


def test_ten_waiters_of_all_kinds_take_turns(cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    reader, writer = os.pipe()
    holders = cleanup.enter_context(os.fdopen(reader))
    workers = {}
    for number, kind in enumerate((["command", *LIBRARIES] * 3)[:10]):
        name = f"{kind}-{number}"
        workers[name] = start_worker(cleanup, kind, cluster.urls[number % 3], "job", name, 120, writer)
    os.close(writer)
    turns: list[str] = []

    def are_all_others_waiting() -> bool:
        return all(set(waiters(kv, "job")) == workers.keys() - {turns[-1]} for kv in cluster.clients)

    for _ in range(30):
        turns.append(holders.readline().strip())
        # Nobody can be passed over before it has asked, and a busy machine may delay that for any time.
        wait_until(are_all_others_waiting)
        stdin = workers[turns[-1]].stdin
        assert stdin
        stdin.write(b"\n")
        stdin.flush()
    for name in workers:
        own = [-1, *(turn for turn, holder in enumerate(turns) if holder == name), len(turns)]
        # Nine others may be ahead of a waiter, and two more may pass it.
        assert max(later - earlier - 1 for earlier, later in itertools.pairwise(own)) <= 9 + 2, turns


def test_lock_with_one_user_costs_a_put_and_a_delete(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str
) -> None:
    counter = Balancer(cleanup, *node.ports)
    kv = connect(endpoints=counter.url)
    for _ in range(3):
        kv.lock(key, ttl=3600).release()
    # Any write follows a probe if the client has been idle.
    requests = [line.partition("?")[0] for line in counter.requests if "/readyz" not in line]
    assert requests == [f"PUT /v1/kv/{key}", f"DELETE /v1/kv/{key}"] * 3


def test_waiter_only_polls_and_then_writes_at_once(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str
) -> None:
    counter, admin = Balancer(cleanup, *node.ports), node.clients[0]
    with ThreadPoolExecutor() as pool, admin.lock(key, ttl=3600):
        waiting = pool.submit(connect(endpoints=counter.url).lock, key, ttl=3600)
        wait_until(lambda: any("wait=" in line for line in counter.requests))
        before, started_at = len(counter.requests), time.monotonic()
        time.sleep(1)
    waiting.result().release()
    # A renewal of the ticket, every 3.75 s, comes with a read, a probe and a new poll.
    assert len(counter.requests) - before <= 9 + 2 * (time.monotonic() - started_at)
    assert sum(line.startswith(f"PUT /v1/kv/{key}?") for line in counter.requests) == 2
    assert list(admin.keys(key)) == []


def test_newcomer_does_not_pass_a_waiter(kv: Client, key: str) -> None:
    kv.put(f"{key}#waiters/3", "7 other")
    for wait in 0, 0.3:
        with pytest.raises(mangrove.LockHeldError, match="in turn"):
            kv.lock(key, ttl=3600, wait=wait)
    assert list(kv.keys(key)) == [f"{key}#waiters/3"]
    kv.put(f"{key}#waiters/3", "not a ticket")
    kv.lock(key, ttl=3600).release()


def test_waiter_whose_ticket_is_deleted_keeps_its_place(kv: Client, node: Cluster, key: str) -> None:
    admin = node.clients[0]
    with ThreadPoolExecutor() as pool, admin.lock(key, ttl=3600):
        waiting = pool.submit(kv.lock, key, ttl=8)
        wait_until(lambda: waiters(admin, key))
        (ticket,) = admin.list(f"{key}#")
        admin.put(f"{key}#waiters/99", "5 later")
        admin.delete(ticket.key)
        wait_until(lambda: ticket.text in [entry.text for entry in admin.list(f"{key}#")])
    waiting.result().release()


@pytest.mark.parametrize("obstacle", ["long key", "quota"])
def test_waiter_that_cannot_queue_still_gets_the_lock(kv: Client, node: Cluster, key: str, obstacle: str) -> None:
    if obstacle == "quota":
        node.run(f"mangrove quota set {key}%23 1B")
    else:
        key = key.ljust(1024, "x")
    with ThreadPoolExecutor() as pool, node.clients[0].lock(key, ttl=3600):
        waiting = pool.submit(kv.lock, key, ttl=3600)
        time.sleep(0.5)
        assert not waiting.done() and list(node.clients[0].keys(key)) == [key]
    waiting.result().release()


def test_waiter_whose_ticket_has_filled_the_quota_gets_the_lock(kv: Client, node: Cluster, key: str) -> None:
    admin = node.clients[0]
    with ThreadPoolExecutor() as pool, admin.lock(key, ttl=3600):
        waiting = pool.submit(kv.lock, key, ttl=3600)
        wait_until(lambda: waiters(admin, key))
        (ticket,) = admin.list(f"{key}#")
        # One of the two values fits, with what a quota adds for a key.
        node.run(f"mangrove quota set {key} {len(ticket.key) + len(ticket.value) + 160}B")
    waiting.result().release()


@pytest.mark.parametrize("kind", LIBRARIES)
def test_interrupted_waiter_deletes_its_ticket(kind: str, node: Cluster, cleanup: ExitStack, key: str) -> None:
    admin = node.clients[0]
    with admin.lock(key, ttl=3600):
        worker = start_worker(cleanup, kind, node.urls[0], key, "stopped")
        wait_until(lambda: waiters(admin, key))
        worker.send_signal(signal.SIGINT)
        worker.wait(WAIT_TIMEOUT)
        assert list(admin.keys(key)) == [key]


@pytest.mark.parametrize("kind", LIBRARIES)
def test_interrupted_waiter_deletes_the_lock_that_it_was_taking(
    kind: str, node: Cluster, cleanup: ExitStack, key: str
) -> None:
    link = Balancer(cleanup, *node.ports)
    has_arrived, may_pass = hold_back(link, b"PUT")
    worker = start_worker(cleanup, kind, link.url, key, "stopped")
    assert has_arrived.wait(WAIT_TIMEOUT)
    worker.send_signal(signal.SIGINT)
    time.sleep(0.3)
    may_pass.set()
    worker.wait(WAIT_TIMEOUT)
    assert any(line.startswith("DELETE") for line in link.requests) and node.clients[0].get(key) is None


def test_closing_client_deletes_the_ticket_that_it_was_creating(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str
) -> None:
    link, admin = Balancer(cleanup, *node.ports), node.clients[0]
    has_arrived, may_pass = hold_back(link, f"PUT /v1/kv/{key}%23".encode())
    kv = connect(endpoints=link.url)
    with ThreadPoolExecutor() as pool, admin.lock(key, ttl=3600):
        waiting = pool.submit(kv.lock, key, ttl=3600)
        assert has_arrived.wait(WAIT_TIMEOUT)
        threading.Timer(0.3, may_pass.set).start()
        kv.close()
        assert "closed" in str(waiting.exception())
        assert any(line.startswith("DELETE") for line in link.requests) and list(admin.keys(key)) == [key]


def test_killed_waiter_delays_the_others_only_until_its_ticket_expires(
    kv: Client, node: Cluster, cleanup: ExitStack, key: str
) -> None:
    admin = node.clients[0]
    with ThreadPoolExecutor() as pool, admin.lock(key, ttl=3600):
        worker = start_worker(cleanup, "python", node.urls[0], key, "killed", ttl=4)
        wait_until(lambda: waiters(admin, key))
        waiting = pool.submit(kv.lock, key, ttl=3600, holder="next")
        wait_until(lambda: "next" in waiters(admin, key))
        worker.kill()
        worker.wait()
    waiting.result().release()
    assert list(admin.keys(key)) == []


def test_lock_without_a_queue_excludes_one_with_it(kv: Client, node: Cluster, key: str) -> None:
    admin = node.clients[0]

    def take_without_a_queue() -> mangrove.WriteResult:
        """Sends the request of the previous release."""
        return admin.put(key, f"process 1 {'0' * 32}", ttl=3600, if_none_match="*", w="quorum")

    old = take_without_a_queue()
    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(kv.lock, key, ttl=3600)
        wait_until(lambda: waiters(admin, key))
        renewed = admin.put(key, text(admin, key) or "", ttl=3600, if_match=old.etag, w="quorum")
        time.sleep(0.3)
        assert not waiting.done()
        admin.delete(key, if_match=renewed.etag, w="quorum")
    with pytest.raises(mangrove.ConditionFailedError):
        take_without_a_queue()
    waiting.result().release()
    assert renewed.fence and renewed.fence < waiting.result().fence < (take_without_a_queue().fence or 0)
