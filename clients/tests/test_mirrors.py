"""Tests the options of mirrors, and what they report."""

import asyncio
import json
import math
import queue
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any

import pytest

import mangrove
from javascript import fail
from mangrove import Client
from servers import WAIT_TIMEOUT, Balancer, Cluster, Connect, Mock, wait_until
from test_responses import RESET, STREAM, delete, put, synced


class Changes(queue.Queue[tuple[str, Any]]):
    def __call__(self, key: str, value: Any) -> None:
        self.put((key, value))

    def next(self) -> tuple[str, Any]:
        return self.get(timeout=WAIT_TIMEOUT)


def test_on_change_reports_each_later_change_once(connect: Connect, mock: Mock) -> None:
    changes = Changes()
    mock.send(STREAM, RESET, put("same"), put("changed"), put("gone"), synced("1"))
    with connect(endpoints=mock.url).mirror("", on_change=changes):
        mock.send(put("same"), put("new", "1"), delete("new"), delete("never"))
        assert [changes.next(), changes.next()] == [("new", "1"), ("new", None)]
        mock.send(RESET, put("same"), put("changed", "w"), put("added"), synced("2"), put("last"))
        assert {changes.next() for _ in range(3)} == {("changed", "w"), ("gone", None), ("added", "v")}
        assert changes.next() == ("last", "v")


def test_mirror_asks_each_node_to_omit_renewals(connect: Connect, mock: Mock) -> None:
    mock.send(STREAM, RESET, put("a"), synced("1"))
    with connect(endpoints=mock.url).mirror("") as mirror:
        mock.send(None, STREAM, put("b"))
        wait_until(lambda: mirror.snapshot() == {"a": "v", "b": "v"})
    assert ["renewals=false" in request.path for request in mock.requests] == [True, True]


def test_renewed_key_stays_in_a_mirror_until_it_expires(kv: Client, key: str) -> None:
    changes = Changes()
    kv.put(key, "v", ttl=600)
    with kv.mirror(key, on_change=changes):
        kv.put(key, "v", ttl=600)
        kv.put(f"{key}/later", "v")
        assert changes.next() == (f"{key}/later", "v")
        kv.put(key, "v", ttl=1)
        assert changes.next() == (key, None)
        kv.put(key, "v", ttl=600)
        assert changes.next() == (key, "v")


def test_printed_python_mirror_shows_its_values(node: Cluster, key: str) -> None:
    node.clients[0].put(key, "on")
    with node.clients[0].mirror(key) as mirror:
        assert f"stale=False: {{'{key}': 'on'}}" in str(mirror)


def test_failing_on_change_is_logged(kv: Client, key: str, caplog: pytest.LogCaptureFixture) -> None:
    with kv.mirror(key, on_change=fail) as mirror:
        for value in "12":
            kv.put(key, value)
            wait_until(lambda value=value: caplog.text.count("has failed for") == int(value))  # type: ignore[misc]
            assert mirror.get(key) == value


def test_coroutine_on_change_sees_the_mirror_with_its_change(node: Cluster, key: str) -> None:
    async def run() -> None:
        seen: asyncio.Queue[tuple[str | None, str | None]] = asyncio.Queue()

        async def on_change(key: str, value: str | None) -> None:
            await asyncio.sleep(0)
            await seen.put((value, mirror.get(key)))

        async with mangrove.AsyncClient(node.urls) as kv, kv.mirror(key, on_change=on_change) as mirror:
            await kv.put(key, "on")
            assert await seen.get() == ("on", "on")
        with pytest.raises(TypeError, match="AsyncClient"):
            node.clients[0].mirror(key, on_change=on_change)

    asyncio.run(run())


def test_undecodable_value_keeps_the_last_good_one(
    connect: Connect, mock: Mock, caplog: pytest.LogCaptureFixture
) -> None:
    changes = Changes()
    mock.send(STREAM, RESET, put("a", "[1]"), put("null", "null"), put("bad", "{"), synced("1"))
    with connect(endpoints=mock.url).mirror("", decode=json.loads, on_change=changes) as mirror:
        assert mirror.snapshot() == {"a": [1], "null": None} and list(mirror.decode_errors) == ["bad"]
        # The last good value also survives a reload.
        mock.send(put("a", "[2"), RESET, put("a", "[2"), put("b", "0"), put("null", "null"), synced("2"))
        assert changes.next() == ("b", 0)
        assert mirror.snapshot() == {"a": [1], "b": 0, "null": None} and list(mirror.decode_errors) == ["a"]
        assert caplog.text.count("cannot decode") == 2 and not mirror.stale
        mock.send(put("a", "[3]"))
        assert changes.next() == ("a", [3]) and mirror.decode_errors == {}


def test_mirror_starts_from_its_defaults_during_an_outage(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level("INFO", "mangrove")
    machine, changes = Balancer(cleanup, *node.ports), Changes()
    machine.turn_off()
    node.clients[0].put(f"{key}/a", "1")
    defaults = {f"{key}/a": 0, f"{key}/b": 0}
    kv = connect(endpoints=machine.url)
    # A mirror that waited for this timeout would exceed the test's time limit.
    with kv.mirror(key, decode=json.loads, defaults=defaults, on_change=changes, timeout=1000) as mirror:
        assert mirror.snapshot() == defaults and mirror.stale and mirror.age == math.inf
        assert isinstance(mirror.error, mangrove.UnavailableError)
        machine.turn_on()
        assert changes.next() == (f"{key}/a", 1)
        assert mirror.snapshot() == {f"{key}/a": 1, f"{key}/b": 0} and mirror.error is None
        assert caplog.text.count("has failed") == 1 and "works again" in caplog.text
        with kv.mirror(key, decode=json.loads, defaults=defaults) as online:
            assert online.snapshot() == mirror.snapshot()
        kv.delete(f"{key}/a")
        assert changes.next() == (f"{key}/a", 0)


def test_mirror_with_defaults_finishes_a_stalled_load_later(connect: Connect, mock: Mock) -> None:
    mock.send(STREAM, RESET, put("a"))
    with connect(endpoints=mock.url).mirror("", defaults={}, timeout=0.5) as mirror:
        assert mirror.snapshot() == {} and mirror.stale
        mock.send(synced("1"))
        wait_until(lambda: mirror.snapshot() == {"a": "v"} and not mirror.stale)


def test_closing_the_client_ends_the_load_of_a_mirror(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url)
    mock.send(STREAM, RESET)
    with ThreadPoolExecutor() as pool:
        # A load that waited for this timeout would exceed the test's time limit.
        loading = pool.submit(kv.mirror, "", timeout=1000)
        wait_until(lambda: mock.requests)
        kv.close()
        assert isinstance(loading.exception(), mangrove.MangroveError)
