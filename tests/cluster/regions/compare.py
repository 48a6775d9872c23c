#!/usr/bin/env python3
"""Compares Mangrove, etcd and NATS KV with one member in each of three regions, and prints a Markdown table.

`etcd` and `nats-server` must be on the PATH. The script `wan` lists what else the machine needs.

- Times are medians in round trips, for a client in each region. The leader's region comes first.
- A write is visible once every member has applied it. Each member is polled locally, from the start of the write.
- Bytes are IP bytes on all links. Those of a write exclude idle traffic, and are for ten random values a second.
  These writes go to the leader, which is the cheapest place for etcd and NATS.
- Only Mangrove encrypts the traffic between its members. All systems keep their files in memory.
- etcd's heartbeat interval is one round trip and its election timeout ten, as its tuning guide advises.
"""

import base64
import json
import os
import re
import socket
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median
from typing import Any, Protocol

from rig import (
    Node,
    Rig,
    argument_parser,
    enter_region,
    measure_idle_rate,
    measure_seconds,
    measure_write_bytes,
    place,
    require,
    run_in_sandboxes,
    wait_until,
)

LAYOUT = "1+1+1"
NODES = place(LAYOUT)
HEADER = """\
| system | write, round trips | visible everywhere, round trips | write of 100 B | write of 10 kB | idle |
|---|---|---|---|---|---|"""


class Store(Protocol):
    label: str

    def leader(self) -> Node | None: ...

    def put(self, node: Node, key: str, size: int) -> None: ...

    def has(self, node: Node, key: str) -> bool:
        """Returns whether the node has applied the write of a key, without traffic between regions."""


def version(program: str) -> str:
    return str(re.findall(r"\d+\.\d+\.\d+", subprocess.check_output([program, "--version"], text=True))[0])


class Mangrove:
    def __init__(self, level: str) -> None:
        self.level = level
        self.label = f"Mangrove, `w={level}`"

    def leader(self) -> Node | None:
        return None

    def put(self, node: Node, key: str, size: int) -> None:
        node.put(f"{self.level}/{key}", size, self.level)

    def has(self, node: Node, key: str) -> bool:
        return node.has(f"{self.level}/{key}")


def start_mangrove(rig: Rig) -> list[Store]:
    rig.start_cluster(LAYOUT)
    return [Mangrove(level) for level in ("1", "two-zones", "quorum")]


class Etcd:
    def __init__(self, rig: Rig) -> None:
        self.label = f"etcd {version('etcd')}"
        heartbeat_ms = max(100, rig.round_trip_ms)
        for node in NODES:
            rig.start(
                node,
                "etcd",
                f"--name={node.name}",
                f"--listen-peer-urls=http://{node.ip}:2380",
                f"--initial-advertise-peer-urls=http://{node.ip}:2380",
                f"--listen-client-urls=http://{node.ip}:2379",
                f"--advertise-client-urls=http://{node.ip}:2379",
                f"--heartbeat-interval={heartbeat_ms}",
                f"--election-timeout={10 * heartbeat_ms}",
                "--initial-cluster=" + ",".join(f"{peer.name}=http://{peer.ip}:2380" for peer in NODES),
            )
        wait_until(lambda: all("leader" in self.call(node, "maintenance/status") for node in NODES), "etcd's election")

    def call(self, node: Node, path: str, **fields: bytes | bool) -> Any:
        body = json.dumps(fields, default=lambda value: base64.b64encode(value).decode())
        return json.loads(node.request("POST", f"/v3/{path}", body.encode(), port=2379).body or "{}")

    def leader(self) -> Node | None:
        statuses = {node: self.call(node, "maintenance/status") for node in NODES}
        return next(node for node, status in statuses.items() if status["leader"] == status["header"]["member_id"])

    def put(self, node: Node, key: str, size: int) -> None:
        reply = self.call(node, "kv/put", key=key.encode(), value=os.urandom(size))
        require("header" in reply, f"etcd refused a write: {reply}")

    def has(self, node: Node, key: str) -> bool:
        return "kvs" in self.call(node, "kv/range", key=key.encode(), serializable=True)


class NatsConnection:
    def __init__(self, node: Node) -> None:
        enter_region(node.region)
        self.socket = socket.create_connection((node.ip, 4222), 10)
        self.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.reader = self.socket.makefile("rb")
        self.inbox = f"_INBOX.{os.urandom(4).hex()}"
        self.socket.sendall(f'CONNECT {{"verbose":false}}\r\nSUB {self.inbox} 1\r\n'.encode())

    def request(self, subject: str, body: bytes) -> Any:
        self.socket.sendall(f"PUB {subject} {self.inbox} {len(body)}\r\n".encode() + body + b"\r\n")
        while not (line := self.reader.readline()).startswith(b"MSG"):
            require(line != b"", "NATS closed the connection")
            if line.startswith(b"PING"):
                self.socket.sendall(b"PONG\r\n")
        return json.loads(self.reader.read(int(line.split()[-1]) + 2))


class Nats:
    def __init__(self, rig: Rig) -> None:
        self.label = f"NATS KV {version('nats-server')}"
        self.keys: list[str] = []
        for node in NODES:
            rig.start(
                node,
                "nats-server",
                "--jetstream",
                f"--store_dir={node.name}",
                f"--name={node.name}",
                f"--addr={node.ip}",
                "--http_port=8222",
                "--cluster_name=regions",
                f"--cluster=nats://{node.ip}:6222",
                "--routes=" + ",".join(f"nats://{peer.ip}:6222" for peer in NODES if peer != node),
            )
        wait_until(lambda: all(node.request("GET", "/healthz", port=8222).status == 200 for node in NODES), "NATS")
        # Each subscription is announced to the other regions, so all connections are opened before the measurements.
        self.idle_connections = {node: [NatsConnection(node) for _ in range(32)] for node in NODES}
        # A KV bucket is a stream with these settings.
        bucket = {
            "name": "KV_b",
            "subjects": ["$KV.b.>"],
            "num_replicas": 3,
            "max_msgs_per_subject": 1,
            "discard": "new",
            "allow_direct": True,
            "allow_rollup_hdrs": True,
            "deny_delete": True,
        }
        create = partial(self.call, NODES[0], "$JS.API.STREAM.CREATE.KV_b", json.dumps(bucket).encode())
        wait_until(lambda: "error" not in create(), "NATS to create the bucket")

    def call(self, node: Node, subject: str, body: bytes = b"") -> Any:
        connection = self.idle_connections[node].pop()
        reply = connection.request(subject, body)
        self.idle_connections[node].append(connection)
        return reply

    def leader(self) -> Node | None:
        name = self.call(NODES[0], "$JS.API.STREAM.INFO.KV_b")["cluster"]["leader"]
        return next(node for node in NODES if node.name == name)

    def put(self, node: Node, key: str, size: int) -> None:
        self.keys.append(key)
        reply = self.call(node, f"$KV.b.{key}", os.urandom(size))
        require("error" not in reply, f"NATS refused a write: {reply}")

    def has(self, node: Node, key: str) -> bool:
        # Any replica may answer a read, so the node's own message count is used. Each key is written only once.
        return key in self.keys[: node.get_json("/jsz", port=8222)["messages"]]


def wait_until_visible(store: Store, key: str) -> None:
    for node in NODES:
        wait_until(partial(store.has, node, key), f"{key} to reach {node.name}", timeout=30, interval=0.003)


def measure_times(store: Store, node: Node) -> tuple[float, float]:
    """Returns the median seconds until a write at a node is acknowledged, and until it is visible everywhere."""
    acknowledged, visible = [], []
    with ThreadPoolExecutor(1) as pool:
        for index in range(9):
            key = f"{node.name}-{index}"
            started = time.monotonic()
            write = pool.submit(measure_seconds, partial(store.put, node, key, 100))
            wait_until_visible(store, key)
            visible.append(time.monotonic() - started)
            acknowledged.append(write.result())
    return median(acknowledged), median(visible)


def measure_row(rig: Rig, store: Store, idle_rate: float) -> str:
    leader = store.leader()
    nodes = sorted(NODES, key=lambda node: node != leader)

    def measure_bytes(size: int, count: int = 50) -> float:
        settle = partial(wait_until_visible, store, f"{size}-{count - 1}")
        return measure_write_bytes(count, lambda index: store.put(nodes[0], f"{size}-{index}", size), settle, idle_rate)

    times = zip(*(measure_times(store, node) for node in nodes), strict=True)
    cells = [" / ".join(f"{rig.round_trips(seconds):.2f}" for seconds in column) for column in times]
    cells += [f"{measure_bytes(size) / 1000:.1f} kB" for size in (100, 10_000)]
    require(store.leader() == leader, "the leader changed during the measurement")
    return f"| {store.label} | {' | '.join(cells)} | {idle_rate / 1000:.1f} kB/s |"


def main() -> None:
    systems: dict[str, Callable[[Rig], list[Store]]] = {
        "mangrove": start_mangrove,
        "etcd": lambda rig: [Etcd(rig)],
        "nats": lambda rig: [Nats(rig)],
    }

    def run(name: str, rig: Rig) -> bool:
        stores = systems[name](rig)
        # The traffic of the start must not count as idle traffic.
        time.sleep(10)
        idle_rate = measure_idle_rate(15)
        for store in stores:
            print(measure_row(rig, store, idle_rate))
        return True

    options = argument_parser(__doc__, systems).parse_intermixed_args()
    if not options.sandboxed:
        print(HEADER, flush=True)
    run_in_sandboxes(options, list(systems), run)


if __name__ == "__main__":
    main()
