"""Tests the choice of an endpoint while real nodes fail."""

import math
import os
import re
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import urllib3

import mangrove
from servers import Balancer, Cluster, Connect, Mock, problem, reserve_port, spawn, start_nginx, text, wait_until


def cut_off_first_node(cluster: Cluster) -> None:
    cluster.run("mangrove drill isolate --node n0 --for 5m")
    url, headers = f"{cluster.urls[0]}/readyz", {"Mangrove-Majority": "required"}
    wait_until(lambda: urllib3.request("GET", url, headers=headers, retries=False, timeout=30).status == 503)


@pytest.mark.parametrize("earlier_writes", [0, 1])
def test_write_avoids_machine_that_is_off(
    connect: Connect, node: Cluster, cleanup: ExitStack, key: str, earlier_writes: int
) -> None:
    machine = Balancer(cleanup, *node.ports)
    kv = connect(endpoints=[machine.url, f"127.0.0.1:{reserve_port(cleanup)}", *node.urls])
    if earlier_writes:
        kv.increment(key)
    machine.turn_off()
    time.sleep(1)
    assert kv.increment(key) == earlier_writes + 1
    # A client that waited for the first machine each time would exceed the test's time limit.
    for _ in range(100):
        kv.get(key)


def test_no_reachable_node_is_a_typed_error(connect: Connect, cleanup: ExitStack) -> None:
    kv = connect(endpoints=f"127.0.0.1:{reserve_port(cleanup)}", timeout=0.3)
    with pytest.raises(mangrove.UnavailableError):
        kv.put("a", "")
    with pytest.raises(mangrove.UnavailableError):
        kv.mirror("a", timeout=0.3)


def test_error_gives_the_cause_of_each_endpoint(connect: Connect, mock: Mock, cleanup: ExitStack) -> None:
    refusing, untrusted = f"127.0.0.1:{reserve_port(cleanup)}", Mock(cleanup).url.replace("http", "https")
    mock.send(*[problem(503, "overloaded"), None] * 100)
    with pytest.raises(mangrove.UnavailableError) as raised:
        connect(endpoints=[untrusted, mock.url, refusing]).get("a", timeout=3)
    for url, cause in (untrusted, "SSL"), (mock.url, "overloaded"), (refusing, "(?i:refused|connect call failed)"):
        assert re.search(f"{url} [^;]*{cause}", str(raised.value))


def test_error_keeps_a_cause_that_its_last_attempt_had_no_time_to_learn(connect: Connect, mock: Mock) -> None:
    # The node responds only in the first round.
    mock.send(*[problem(503, "overloaded"), None] * 2)
    with pytest.raises(mangrove.UnavailableError, match="overloaded"):
        connect(endpoints=mock.url).get("a", timeout=2)


def test_refusal_of_a_scoped_follower_is_final_only_without_another_node(
    connect: Connect, cleanup: ExitStack, tmp_path: Path
) -> None:
    member = Cluster(cleanup, tmp_path, 1, flags="--followers-max 1")
    address = f"127.0.0.1:{reserve_port(cleanup)}"
    command = f"mangrove serve --memory --http {address} --follow {member.urls[0]} --follow-prefix flags/"
    spawn(cleanup, command.split(), tmp_path)
    connect(endpoints=address, timeout=30).put("flags/a", "on")
    connect(endpoints=[address, *member.urls]).put("secret", "v")
    assert text(connect(endpoints=[address, *member.urls]), "secret") == "v"
    with connect(endpoints=[address, *member.urls]).mirror("secret") as mirror:
        assert mirror.get("secret")
    with pytest.raises(mangrove.AccessDeniedError, match="flags/"):
        connect(endpoints=address).get("secret")
    with pytest.raises(mangrove.UnavailableError):
        connect(endpoints=[address, f"127.0.0.1:{reserve_port(cleanup)}"], timeout=1).get("secret")


def test_registration_outlives_its_machine(connect: Connect, node: Cluster, cleanup: ExitStack, key: str) -> None:
    machine = Balancer(cleanup, *node.ports)
    with connect(endpoints=[machine.url, *node.urls]).register(key, "here", ttl=9):
        machine.turn_off()
        deadline = time.monotonic() + 10
        while time.monotonic() < deadline:
            assert text(node.clients[0], key) == "here"
            time.sleep(0.1)
    assert node.clients[0].get(key) is None


def test_mirror_keeps_its_values_offline(connect: Connect, node: Cluster, cleanup: ExitStack, key: str) -> None:
    machine = Balancer(cleanup, *node.ports)
    node.clients[0].put(key, "on")
    with connect(endpoints=machine.url).mirror(key) as mirror:
        wait_until(lambda: not mirror.stale and mirror.age < math.inf)
        machine.turn_off()
        node.clients[0].delete(key)
        wait_until(lambda: mirror.stale and mirror.age > 6 and isinstance(mirror.error, mangrove.UnavailableError))
        assert mirror.snapshot() == {key: "on"}
        machine.turn_on()
        wait_until(lambda: not mirror.stale)
        assert mirror.snapshot() == {} and mirror.error is None


def test_mirror_and_watch_leave_killed_node(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    kv = connect(endpoints=cluster.urls)
    kv.put("f/old", "", w="all")
    with kv.mirror("f/") as mirror, kv.watch("f/") as watch:
        cluster.nodes[0].kill()
        cluster.clients[1].delete("f/old")
        cluster.clients[1].put("f/new", "")
        wait_until(lambda: mirror.snapshot() == {"f/new": ""})
        assert any(event.type == "reset" for event in watch)


def test_requests_prefer_the_majority_and_fall_back(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    cut_off_first_node(cluster)
    connect(endpoints=cluster.urls).put("side", "majority", w=2)
    balancer = Balancer(cleanup, cluster.ports[0], cluster.ports[0], cluster.ports[1])
    for url in balancer.url, start_nginx(cleanup, tmp_path, cluster.ports):
        kv = connect(endpoints=url)
        assert {text(kv, "side") for _ in range(6)} == {"majority"}
        with kv.mirror("side") as mirror:
            assert mirror.get("side") == "majority"

    uplink = Balancer(cleanup, cluster.ports[1])
    uplink.turn_off()
    kv = connect(endpoints=[uplink.url, cluster.urls[0]])
    kv.put("side", "minority")
    # A client that waited for the uplink each time would exceed the test's time limit.
    assert {text(kv, "side") for _ in range(100)} == {"minority"}
    uplink.turn_on()
    wait_until(lambda: text(kv, "side") == "majority")


def is_catching_up(url: str) -> bool:
    with suppress(urllib3.exceptions.HTTPError):
        return b"atching up" in urllib3.request("GET", f"{url}/readyz", retries=False, timeout=30).data
    return False


@pytest.mark.parametrize("wait", ["5m", "0s"])
def test_requests_prefer_a_current_member_and_fall_back(
    connect: Connect, cleanup: ExitStack, tmp_path: Path, wait: str
) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    cluster.nodes[0].terminate()
    cluster.nodes[0].wait()
    keys = [f"data/{number}" for number in range(24)]
    for key in keys:
        cluster.clients[1].put(key, os.urandom(512 * 1024), w=2)
    # At this rate, the repair takes more than a minute.
    flags = ["--repair-max-bytes-per-second", "128KiB", "--catch-up-wait", wait]
    spawn(cleanup, cluster.commands[0] + flags, tmp_path)
    wait_until(lambda: is_catching_up(cluster.urls[0]))

    assert len(list(connect(endpoints=cluster.urls).list("data/"))) == len(keys)
    kv = connect(endpoints=[cluster.urls[0], f"127.0.0.1:{reserve_port(cleanup)}"])
    assert len(list(kv.list("data/"))) < len(keys)
    kv.put("direct", "answered")
    assert text(kv, "direct") == "answered"


def test_mirror_prefers_the_majority_and_falls_back(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    uplink = Balancer(cleanup, cluster.ports[1])
    uplink.turn_off()
    with (
        connect(endpoints=cluster.urls).mirror("side") as connected,
        connect(endpoints=[cluster.urls[0], uplink.url]).mirror("side") as isolated,
    ):
        cut_off_first_node(cluster)
        cluster.clients[0].put("side", "minority")
        cluster.clients[1].put("side", "majority")
        wait_until(lambda: connected.get("side") == "majority" and not connected.stale)
        wait_until(lambda: isolated.get("side") == "minority" and isolated.stale and not isolated.error)
        # The mirror must still be in its fallback after it has had time to leave its first connection.
        time.sleep(3)
        cluster.clients[0].put("side", "fallback")
        wait_until(lambda: isolated.get("side") == "fallback")
        uplink.turn_on()
        wait_until(lambda: isolated.get("side") == "majority" and not isolated.stale)


def test_deleted_key_does_not_return_from_a_cut_off_node(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    cluster.clients[1].put("f/deleted", "", w="all")
    cut_off_first_node(cluster)
    cluster.clients[1].delete("f/deleted", w=2)
    deleted_at = time.monotonic()
    with connect(endpoints=cluster.urls).mirror("f/") as mirror:
        wait_until(lambda: time.monotonic() - mirror.age > deleted_at)
        for node in cluster.nodes[1:]:
            node.kill()
        wait_until(lambda: cluster.clients[0].increment("f/live") and mirror.get("f/live"))
        assert mirror.stale and list(mirror.snapshot()) == ["f/live"]
