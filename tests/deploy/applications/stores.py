"""Lays out three regions, and runs Mangrove in them with HTTPS and tokens.

Region 1 consists of three of the rig's networks, so that each of its machines can be cut off alone: the member, the
follower, and the machine of the applications.
"""

from collections.abc import Collection, Mapping, Sequence
from itertools import combinations, product
from pathlib import Path
from typing import Protocol

from programs import SECURITY_FLAGS, Operator, application_commands, client_environment, create_certificate
from rig import Node, Rig, enter_region, place, wan

MEMBERS = place("1+1+1")
FOLLOWER = Node(4, 1)
NEAR, FAR = 5, 2
NETWORKS = {1, 2, 3, FOLLOWER.region, NEAR}
FIRST_REGION = {1, FOLLOWER.region, NEAR}
SERVICES = "traefik/http/services/"
TTL = 15


def connect_all(rig: Rig) -> None:
    for pair in combinations(NETWORKS, 2):
        wan("link", *pair, 1 if set(pair) <= FIRST_REGION else rig.round_trip_ms)


def cut(networks: Collection[int], sparing: Collection[int] = ()) -> None:
    """Silently drops the traffic between some networks and the rest."""
    for pair in product(networks, NETWORKS - {*networks, *sparing}):
        wan("link", *pair, 0, 0)


class Store(Protocol):
    # The first node is the one that fails.
    nodes: list[Node]
    commands: dict[str, list[str]]
    traefik_token: str | None

    def start(self, node: Node) -> None: ...

    def environment(self, nodes: Sequence[Node]) -> dict[str, str]:
        """Returns the variables for an application that uses these nodes."""

    def write(self, values: Mapping[str, str | None]) -> None:
        """Puts or deletes keys in region 2."""


class Mangrove:
    def __init__(self, rig: Rig, has_follower: bool) -> None:
        self.rig = rig
        self.nodes = [FOLLOWER, *MEMBERS] if has_follower else MEMBERS
        self.commands = application_commands(rig.program)
        create_certificate(node.ip for node in self.nodes)
        enter_region(FAR)
        for member in MEMBERS:
            self.start(member)
        self.operator = Operator(rig.program, f"{MEMBERS[1].ip}:7710")
        self.operator.wait_for("/readyz")
        self.traefik_token: str | None = self.operator.create_token("traefik", "--read=traefik")
        self.token = self.operator.create_token("shop", "--read=flags/", f"--read={SERVICES}", f"--write={SERVICES}")
        if has_follower:
            Path("follow.token").write_text(self.operator.create_token("follower", "--follow"))
            self.start(FOLLOWER)
        for node in self.nodes:
            Operator(rig.program, f"{node.ip}:7710").wait_for("/v1/kv?prefix=flags/", self.token)

    def start(self, node: Node) -> None:
        if node == FOLLOWER:
            seeds = ",".join(f"https://{member.ip}:7710" for member in MEMBERS)
            role = f"--zone=r1 --follow={seeds} --follow-token-file=follow.token --follow-ca=http.crt"
        else:
            seeds = ",".join(f"{member.ip}:7711" for member in MEMBERS)
            role = f"--zone={node.zone} --gossip={node.ip}:7711 --join={seeds} --found=together --secret-file=secret"
            role += " --followers-max=4"
        flags = f"--name={node.name} --data-dir={node.name} --http={node.ip}:7710 --redis={node.ip}:7712 {role}"
        self.rig.start(node, self.rig.program, "serve", "--catalogue-prefix=traefik/", *SECURITY_FLAGS, *flags.split())

    def environment(self, nodes: Sequence[Node]) -> dict[str, str]:
        return client_environment((f"{node.ip}:7710" for node in nodes), self.token)

    def write(self, values: Mapping[str, str | None]) -> None:
        self.operator.write(values)
