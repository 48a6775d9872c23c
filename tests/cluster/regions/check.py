#!/usr/bin/env python3
"""Checks Mangrove's targets for clusters that span regions, and prints each figure beside its target.

Each check has its own sandbox, so several invocations can run at once. The script `wan` lists what the machine needs.
The exit code is 0 if all targets are met, 1 after a miss, and 2 if the set-up or a control has failed.
"""

import argparse
import re
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from statistics import median
from typing import NamedTuple

from rig import (
    Node,
    Rig,
    argument_parser,
    measure_idle_rate,
    measure_seconds,
    measure_write_bytes,
    require,
    run_at_rate,
    run_in_sandboxes,
    wait_for_convergence,
    wait_until,
    wan,
)

# A new cluster gets this long to finish its first sessions and to measure its round trips.
WARM_UP_SECONDS = 10
DOWN_LOG_LINE = re.compile(r"liveness: down\b")


class Figure(NamedTuple):
    description: str
    value: float
    target: float
    unit: str
    is_minimum: bool = False

    def is_met(self) -> bool:
        return self.value >= self.target if self.is_minimum else self.value <= self.target

    def __str__(self) -> str:
        bound = "at least" if self.is_minimum else "at most"
        return f"{self.description}: {round(self.value, 2):g} {self.unit} (target: {bound} {self.target:g})"


def destroy_region_under_load(rig: Rig, layout: str, level: str) -> tuple[int, int]:
    """Cuts region 1 off, and destroys it 2 s later. Returns the numbers of acknowledged and of lost writes."""
    rig.restore_links()
    members = rig.start_cluster(layout)
    writers = [member for member in members if member.region == 1]
    survivors = [member for member in members if member.region != 1]
    writers[0].put("first", level=level)
    with ThreadPoolExecutor() as pool:
        load = pool.submit(run_at_rate, 300, 50, lambda i: writers[i % len(writers)].try_put(f"k{i}", level=level))
        time.sleep(3)
        wan("cut", 1)
        time.sleep(2)
        rig.destroy(writers)
    acknowledged = [f"k{i}" for i, response in enumerate(load.result()) if response.status in (201, 204)]
    require(len(acknowledged) >= 50, f"only {len(acknowledged)} writes with w={level} were acknowledged")
    wait_for_convergence(survivors)
    lost = sum(not survivors[0].has(key) for key in acknowledged)
    rig.destroy(survivors)
    return len(acknowledged), lost


def check_loss(rig: Rig) -> Iterator[Figure]:
    acknowledged, lost = destroy_region_under_load(rig, "3+1+1", "quorum")
    require(0 < lost < acknowledged, f"the control must lose some of its {acknowledged} writes, but lost {lost}")
    yield Figure(f"control, 3+1+1, {acknowledged} acknowledged with w=quorum", lost, 1, "lost", is_minimum=True)
    for layout in "3+1+1", "2+1":
        acknowledged, lost = destroy_region_under_load(rig, layout, "two-zones")
        yield Figure(f"{layout}, {acknowledged} acknowledged with w=two-zones", lost, 0, "lost")


def check_latency(rig: Rig) -> Iterator[Figure]:
    # Region 3 is twice as far away, so a write that waits for it misses the target.
    for region in 1, 2:
        wan("link", region, 3, 2 * rig.round_trip_ms)
    rig.start_cluster("3+1+1")
    time.sleep(WARM_UP_SECONDS)
    for node in Node(1, 1), Node(2, 1):
        seconds = [measure_seconds(partial(node.put, f"{node.name}/{i}", level="two-zones")) for i in range(25)]
        description = f"3+1+1, median of w=two-zones in region {node.region}"
        yield Figure(description, rig.round_trips(median(seconds)), 2.4, "round trips")


def check_write_bytes(rig: Rig) -> Iterator[Figure]:
    def measure(members: list[Node]) -> float:
        def write(index: int) -> None:
            members[index % len(members)].put(f"k{index}", 10_000)

        time.sleep(WARM_UP_SECONDS)
        return measure_write_bytes(150, write, partial(wait_for_convergence, members), measure_idle_rate(10))

    for layout in "2+2+2", "3+3+3":
        members = rig.start_cluster(layout)
        yield Figure(f"{layout}, a write of 10 kB", measure(members) / 1000, 32, "kB between regions")
        rig.destroy(members)


def check_visible(rig: Rig) -> Iterator[Figure]:
    members = rig.start_cluster("3+3+3")
    time.sleep(WARM_UP_SECONDS)

    def wait_for_key(member: Node, key: str) -> float:
        response = member.request("GET", f"/v1/kv/{key}?wait=30s")
        require(response.status == 200, f"{key} did not reach {member.name}: {response}")
        return time.monotonic()

    seconds = []
    with ThreadPoolExecutor(len(members)) as pool:
        for index, writer in enumerate(members * 5):
            arrivals = [pool.submit(wait_for_key, member, f"k{index}") for member in members]
            # The readers connect before the measurement starts.
            time.sleep(0.1)
            started = time.monotonic()
            writer.put(f"k{index}")
            seconds.append(max(arrival.result() for arrival in arrivals) - started)
    yield Figure("3+3+3, median until all members have a write", rig.round_trips(median(seconds)), 0.7, "round trips")


def check_catch_up(rig: Rig) -> Iterator[Figure]:
    def received_bytes() -> int:
        return int(wan("bytes", 2, 1)) + int(wan("bytes", 3, 1))

    members = rig.start_cluster("3+2+2")
    others = [member for member in members if member.region != 1]
    wan("cut", 1)
    wait_until(lambda: all(member.count_peers("down") == 3 for member in others), "region 1 to be declared down")
    run_at_rate(200, 20, lambda index: others[0].put(f"k{index}", 100_000))
    wait_for_convergence(others)
    before = received_bytes()
    rig.restore_links()
    wait_for_convergence(members)
    # Redundant downloads can outlast the one that was needed.
    time.sleep(5)
    yield Figure("3+2+2, region 1 has missed 20 MB", (received_bytes() - before) / 1e6, 26, "MB received")


def check_idle(rig: Rig) -> Iterator[Figure]:
    rig.start_cluster("3+3+3")
    time.sleep(2 * WARM_UP_SECONDS)
    yield Figure("3+3+3, without clients", measure_idle_rate(30) / 1000, 8, "kB/s between regions")


def check_liveness(rig: Rig, round_trip_ms: int, loss_percent: int, minutes: float) -> Iterator[Figure]:
    wan("all", round_trip_ms, 200, loss_percent)
    members = rig.start_cluster("2+2+1")

    def count_log_lines() -> int:
        return sum(len(DOWN_LOG_LINE.findall(rig.log_path(member).read_text())) for member in members)

    before = count_log_lines()
    states: list[str] = []
    seconds = max(1, round(minutes * 60))
    for second in range(seconds):
        # The cluster is idle in the first half, because other traffic could hide late heartbeats.
        if second >= seconds / 2:
            members[second % len(members)].put(f"k{second}")
        states += [peer["liveness"] for member in members for peer in member.peers()]
        time.sleep(1)
    after = count_log_lines()
    conditions = f"2+2+1, {minutes:g} min at {round_trip_ms} ms with {loss_percent} % loss"
    yield Figure(
        f"{conditions}, {len(states)} samples ({states.count('suspect')} suspect)", states.count("down"), 0, "down"
    )
    yield Figure(f"{conditions}, logs", after - before, 0, "down")
    rig.kill(members[-1])
    wait_until(
        lambda: count_log_lines() > after and members[0].count_peers("down") > 0,
        "the control, a killed member, to be down in the logs and in a sample",
    )


def check_followers(rig: Rig) -> Iterator[Figure]:
    members = rig.start_cluster("1+1+1")
    near = members[0]
    followers = [Node(near.region, number) for number in range(101, 121)]
    for index, follower in enumerate(followers):
        # The order of the seeds varies, so that it does not reveal the near member.
        seeds = ",".join(member.url for member in members[index % 3 :] + members[: index % 3])
        zone = [f"--zone={follower.zone}"] if index % 2 else []
        rig.serve(follower, "--memory", f"--follow={seeds}", *zone)
    rig.wait_until_ready(followers)

    def upstream(follower: Node) -> object:
        return follower.get_json("/v1/followers")["follower"].get("upstream")

    def has_moved_away(follower: Node) -> bool:
        is_fed = upstream(follower) in [member.url for member in members if member != near]
        return is_fed and follower.try_put(f"outage/{time.monotonic_ns()}").status == 201

    def coordinator(node: Node) -> str:
        """Writes at a node, and returns the ID of the member that has accepted the write."""
        node.put(node.name, level="all")
        return str(near.get_json(f"/v1/kv/{node.name}?siblings=true")["siblings"][0]["dot"]).split("@")[1]

    rig.kill(near)
    for follower in followers:
        wait_until(partial(has_moved_away, follower), f"{follower.name} to use a distant member")
    rig.start_member(near, members)
    time.sleep(120)
    near_id = coordinator(near)
    feeds = [upstream(follower) == near.url for follower in followers]
    writes = run_at_rate(len(followers), 20, lambda index: coordinator(followers[index]) == near_id)
    for use, is_near in ("feed", feeds), ("writes", writes):
        description = f"{use}, 2 min after a restart ({sum(is_near[1::2])} with a zone, {sum(is_near[::2])} without)"
        yield Figure(description, 100 * sum(is_near) / len(followers), 95, "% on the near member", is_minimum=True)


def main() -> None:
    checks: dict[str, Callable[[Rig], Iterator[Figure]]] = {
        "loss": check_loss,
        "latency": check_latency,
        "write-bytes": check_write_bytes,
        "visible": check_visible,
        "catch-up": check_catch_up,
        "idle": check_idle,
        "followers": check_followers,
        "lossy-links": lambda rig: check_liveness(rig, 600, 1, options.minutes),
        "slow-links": lambda rig: check_liveness(rig, 1100, 0, options.minutes),
    }
    parser = argument_parser(__doc__, checks)
    parser.add_argument("--minutes", type=float, default=10, help="for lossy-links and slow-links (default: 10)")
    options: argparse.Namespace = parser.parse_intermixed_args()

    def run(name: str, rig: Rig) -> bool:
        is_met = True
        for figure in checks[name](rig):
            print(f"{'ok' if figure.is_met() else 'MISS':5} {name}: {figure}")
            is_met &= figure.is_met()
        return is_met

    run_in_sandboxes(options, list(checks), run)


if __name__ == "__main__":
    main()
