"""Tests updates of registrations, starts during an outage, and processes that register the same key."""

import os
import signal
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest

import mangrove
from mangrove import Client
from servers import Balancer, Cluster, Connect, Mock, problem, text, wait_until
from test_failover import cut_off_first_node
from test_responses import STORED


def test_update_is_stored_at_once_and_renewed(kv: Client, key: str) -> None:
    with kv.register(key, "starting", ttl=3600) as registration:
        registration.update("ready")
        assert text(kv, key) == "ready"
        with pytest.raises(mangrove.RejectedError, match="value-too-large"):
            registration.update(bytes(2 << 20))
        kv.delete(key)
        wait_until(lambda: text(kv, key) == "ready")
    assert kv.get(key) is None
    with pytest.raises(mangrove.MangroveError, match="closed"):
        registration.update("late")


def test_registration_starts_and_is_updated_offline(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    machine = Balancer(cleanup, *node.ports)
    machine.turn_off()
    with pytest.raises(mangrove.UnavailableError):
        connect(endpoints=machine.url, timeout=0.3).register(f"{key}-failed", "")
    # A registration that waited for this timeout would exceed the test's time limit.
    kv = connect(endpoints=machine.url, timeout=1000)
    with kv.register(key, "starting", ttl=3600, start_offline=True) as registration:
        assert isinstance(registration.error, mangrove.UnavailableError)
        registration.update("ready")
        machine.turn_on()
        wait_until(lambda: text(node.clients[0], key) == "ready" and registration.error is None)
    assert node.clients[0].get(key) is None and caplog.text.count("has failed") == 1
    with pytest.raises(mangrove.RejectedError, match="bad-ttl"):
        kv.register(key, "", ttl=0, start_offline=True)


@pytest.mark.parametrize("values", [("old", "new"), ("same", "same")])
@pytest.mark.parametrize("closing", [0, 1])
def test_closing_leaves_the_key_of_another_process_without_a_gap(
    connect: Connect, node: Cluster, key: str, values: tuple[str, str], closing: int
) -> None:
    registrations = [connect(endpoints=node.urls).register(key, value, ttl=3600) for value in values]
    with node.clients[0].watch(key) as watch:
        registrations.pop(closing).close()
        assert text(node.clients[0], key) == values[1 - closing]
        node.clients[0].put(f"{key}-end", "")
        assert next(event.key for event in watch if event.type == "delete" or event.key.endswith("-end")) != key
    registrations[0].close()
    assert node.clients[0].get(key) is None


def test_token_that_cannot_read_leaves_a_shared_key_to_its_ttl(
    connect: Connect, cleanup: ExitStack, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "mangrove")
    node = Cluster(cleanup, tmp_path, 1, secure=True)
    token = node.run("mangrove token new app --write services/")
    kv = connect(endpoints=node.urls, token=token, ca=node.environment["MANGROVE_CA"])
    registrations = [kv.register(f"services/{name}", "", ttl=3600) for name in ("shared", "shared", "single")]
    wait_until(lambda: caplog.text.count("may not read") == 3)
    for registration in registrations[1:]:
        registration.close()
    assert list(node.clients[0].keys("services/")) == ["services/shared"]


def test_many_registrations_open_few_connections(connect: Connect, node: Cluster, cleanup: ExitStack, key: str) -> None:
    counter = Balancer(cleanup, *node.ports)
    with connect(endpoints=counter.url) as kv:
        for number in range(60):
            kv.register(f"{key}/{number:02}", "", ttl=3600)
        assert len(list(kv.keys(key))) == 60 and counter.connections < 40
    assert list(node.clients[0].keys(key)) == []


def test_expired_registration_has_an_error_before_its_renewal_fails(connect: Connect, mock: Mock) -> None:
    mock.refuses_watches = True
    mock.send(STORED, None)
    registration = connect(endpoints=mock.url, timeout=1000).register("a", "", ttl=0.5)
    time.sleep(0.6)
    assert isinstance(registration.error, mangrove.UnavailableError)
    mock.send(*[STORED, None] * 100)
    wait_until(lambda: registration.error is None)
    registration.close()


def test_uwsgi_without_threads_is_reported(
    node: Cluster, key: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setitem(sys.modules, "uwsgi", SimpleNamespace(has_threads=0))
    node.clients[0].register(key, "").close()
    assert "--enable-threads" in caplog.text


@pytest.mark.parametrize("outage", [signal.SIGKILL, signal.SIGSTOP])
def test_client_closes_during_an_outage(connect: Connect, cleanup: ExitStack, tmp_path: Path, outage: int) -> None:
    node = Cluster(cleanup, tmp_path, 1, secure=True)
    token, ca = node.environment["MANGROVE_TOKEN"], node.environment["MANGROVE_CA"]
    # A client that waited for this timeout would exceed the test's time limit.
    with connect(endpoints=node.urls, token=token, ca=ca, timeout=1000) as kv:
        registrations = [kv.register(str(number), "", ttl=3600) for number in range(50)]
        kv.mirror("")
        node.nodes[0].send_signal(outage)
        os.waitid(os.P_PID, node.nodes[0].pid, os.WEXITED | os.WSTOPPED | os.WNOWAIT)
    assert all(isinstance(registration.error, mangrove.UnavailableError) for registration in registrations)


def test_closing_client_deletes_its_registration_at_another_node(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str
) -> None:
    machine = Balancer(cleanup, *node.ports)
    with connect(endpoints=[machine.url, *node.urls]) as kv:
        kv.register(key, "", ttl=3600)
        machine.turn_off()
    assert node.clients[0].get(key) is None


def test_rejected_update_does_not_undo_a_later_one(connect: Connect, mock: Mock) -> None:
    mock.refuses_watches = True
    mock.send(STORED, None)
    with connect(endpoints=mock.url).register("a", "1", ttl=3600) as registration, ThreadPoolExecutor() as pool:
        pool.submit(registration.update, "22")
        wait_until(lambda: len(mock.requests) >= 2)
        later = pool.submit(registration.update, "333")
        time.sleep(0.2)
        mock.send(problem(413, "value-too-large"), None, *[STORED, None] * 9)
        # On a slow machine, the first update is repeated, and another request gets the refusal.
        if not later.exception():
            wait_until(lambda: mock.requests[-1].headers["Content-Length"] == "3")


def test_threads_register_at_once(node: Cluster, cleanup: ExitStack, key: str) -> None:
    cleanup.callback(sys.setswitchinterval, sys.getswitchinterval())
    sys.setswitchinterval(1e-6)
    with Client(node.urls, timeout=60) as kv, ThreadPoolExecutor(16) as pool:
        list(pool.map(lambda number: kv.register(f"{key}/{number:03}", "", ttl=3600), range(200)))
        assert len(list(kv.keys(key))) == 200


def test_closing_client_removes_a_starting_registration_and_refuses_new_ones(connect: Connect, mock: Mock) -> None:
    mock.refuses_watches = True
    kv = connect(endpoints=mock.url)
    with ThreadPoolExecutor() as pool:
        starting = pool.submit(kv.register, "a", "", ttl=3600)
        wait_until(lambda: mock.requests)
        closing = pool.submit(kv.close)
        time.sleep(0.2)
        mock.send(STORED, None)
        # On a slow machine, the first write times out, and nothing is left to remove.
        if starting.exception():
            return
        wait_until(lambda: mock.requests[-1].command == "DELETE")
        with pytest.raises(mangrove.MangroveError, match="closed"):
            kv.register("b", "")
        mock.send(*[STORED, None] * 9)
        closing.result()


def test_client_waits_for_a_registration_that_is_already_closing(connect: Connect, node: Cluster, key: str) -> None:
    # The value of an earlier process makes the registration pause before its delete.
    node.clients[0].put(key, "earlier")
    kv = connect(endpoints=node.urls)
    registration = kv.register(key, "", ttl=3600)
    with ThreadPoolExecutor() as pool:
        pool.submit(registration.close)
        wait_until(lambda: not (entry := node.clients[0].get(key)) or "closing" in entry.content_type)
        kv.close()
        assert node.clients[0].get(key) is None


def test_registration_works_in_a_minority(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    cut_off_first_node(cluster)
    kv = connect(endpoints=cluster.urls[0])
    # The value of an earlier process makes the registration mark its own before the delete.
    kv.put("shared", "earlier")
    for key in "single", "shared":
        with kv.register(key, "starting", ttl=3600) as registration:
            registration.update("ready")
            assert text(kv, key) == "ready" and registration.error is None
        assert kv.get(key) is None and registration.error is None
