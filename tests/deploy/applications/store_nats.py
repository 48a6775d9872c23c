"""Runs NATS KV with TLS and passwords, for comparison.

All leaders are moved to region 2, which never fails and takes the writes. No time therefore includes an election.
"""

import asyncio
import json
import sys
import time
from collections.abc import Coroutine, Mapping, Sequence
from pathlib import Path
from threading import Thread
from typing import Any

import nats

from application_nats import bucket, connect, write
from programs import DIRECTORY, create_certificate
from rig import Node, Rig, T, enter_region, wait_until
from stores import FAR, MEMBERS, SERVICES, TTL

PASSWORD = "test"
LEADER = MEMBERS[1]


def url(node: Node, user: str = "shop") -> str:
    return f"tls://{user}:{PASSWORD}@{node.ip}:4222"


class Nats:
    def __init__(self, rig: Rig) -> None:
        self.rig, self.nodes = rig, MEMBERS
        # NATS puts each watch on a random server, so one instance would not be representative.
        self.commands = {f"python{copy}": [sys.executable, str(DIRECTORY / "application_nats.py")] for copy in "123"}
        self.traefik_token: str | None = None
        create_certificate(node.ip for node in MEMBERS)
        for node in MEMBERS:
            self.start(node)
        wait_until(lambda: all(node.request("GET", "/healthz", port=8222).status == 200 for node in MEMBERS), "NATS")
        enter_region(FAR)
        self.loop = asyncio.new_event_loop()
        Thread(target=self.loop.run_forever, daemon=True).start()
        self.client = self.run(connect([url(LEADER)]))
        wait_until(lambda: self.run(self.try_prepare()), "the buckets and their leaders", interval=2)
        # Requests for new watches can be lost just after a change of leader.
        time.sleep(5)

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop).result(120)

    async def try_prepare(self) -> bool:
        stream = self.client.jetstream()
        placement = json.dumps({"placement": {"preferred": LEADER.name}}).encode()
        try:
            await stream.create_key_value(bucket="flags", replicas=3)
            await stream.create_key_value(bucket=bucket(SERVICES), replicas=3, ttl=TTL, limit_marker_ttl=TTL)
            for info in await stream.streams_info():
                if not info.cluster or info.cluster.leader != LEADER.name:
                    await self.client.request(f"$JS.API.STREAM.LEADER.STEPDOWN.{info.config.name}", placement, 5)
                    return False
            if LEADER.get_json("/jsz", port=8222)["meta_cluster"].get("leader") == LEADER.name:
                return True
            async with await connect([url(LEADER, "admin")]) as admin:
                await admin.request("$JS.API.META.LEADER.STEPDOWN", placement, 5)
        except nats.errors.Error:
            pass
        return False

    def start(self, node: Node) -> None:
        routes = [f"nats://{peer.ip}:6222" for peer in MEMBERS if peer != node]
        settings = {
            "server_name": node.name,
            "host": node.ip,
            "http_port": 8222,
            "jetstream": {"store_dir": node.name},
            "tls": {"cert_file": "http.crt", "key_file": "http.key", "timeout": 10},
            "accounts": {
                "shop": {"jetstream": "enabled", "users": [{"user": "shop", "password": PASSWORD}]},
                "$SYS": {"users": [{"user": "admin", "password": PASSWORD}]},
            },
            "ping_interval": "1s",
            "ping_max": 3,
            "cluster": {"name": "regions", "listen": f"{node.ip}:6222", "routes": routes, "no_advertise": True},
        }
        Path(f"{node.name}.conf").write_text(json.dumps(settings, indent=2))
        self.rig.start(node, "nats-server", f"--config={node.name}.conf")

    def environment(self, nodes: Sequence[Node]) -> dict[str, str]:
        return {"NATS_URL": ",".join(map(url, nodes))}

    def write(self, values: Mapping[str, str | None]) -> None:
        async def write_all() -> None:
            await asyncio.gather(*(write(self.client, *item) for item in values.items()))

        self.run(write_all())
