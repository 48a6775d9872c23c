#!/usr/bin/env python3
"""Runs one application in Python, JavaScript and Rust during faults, and checks only what the application sees.

A name is the kind of node that fails, followed by a scenario. This Python needs the client, the PATH needs node,
openssl and traefik, and the Rust example `application` must be in `examples` beside PROGRAM. The script
tests/cluster/regions/wan lists what else the machine needs.

The names that start with `nats-` run only on request, and need nats-server and requirements.txt.
The exit code is 1 after a failed check or a missed target, and 2 if the set-up has failed.
"""

import time
from collections.abc import Callable

from deployment import FLAG_COUNT, Deployment, is_current, is_fresh, lists, omits
from rig import Rig, argument_parser, run_in_sandboxes
from stores import FIRST_REGION, NEAR, NETWORKS, TTL, Mangrove, Store, connect_all, cut


def expect_failover(test: Deployment, fault: Callable[[], None], target: float) -> None:
    test.mark()
    fault()
    test.change_flags()
    test.eventually("mirrors move to another node", test.roaming, is_current, target)
    test.eventually("mirrors without another node are stale", test.pinned, lambda view: view.flags.stale)


def expect_recovery(test: Deployment) -> None:
    """Ends any cut, and keeps observing for long enough that a missed renewal would show."""
    test.mark()
    connect_all(test.rig)
    test.eventually("mirrors recover", test.near, lambda view: is_current(view) and is_fresh(view))
    test.hold(TTL)
    test.mark()
    test.eventually("all services are listed afterwards", test.observers, lists(test.applications))


def killed(test: Deployment) -> None:
    """The node is killed, and restarts after the registrations in its store have expired."""
    expect_failover(test, lambda: test.rig.kill(test.node), 1)
    test.hold(1.5 * TTL)
    test.store.start(test.node)
    expect_recovery(test)
    test.always("live services stay listed", test.observers, lists(test.roaming + test.far))


def silent(test: Deployment) -> None:
    """The node's machine drops all packets."""
    expect_failover(test, lambda: cut([test.node.region]), 10)
    test.hold(1.5 * TTL)
    expect_recovery(test)
    test.always("live services stay listed", test.observers, lists(test.roaming + test.far))


def cut_off(test: Deployment) -> None:
    """The node loses the other nodes for five TTLs, while the applications can reach them all."""
    expect_failover(test, lambda: cut([test.node.region], sparing=[NEAR]), 10)
    test.hold(5 * TTL)
    test.always("services stay listed on both sides", test.observers, lists(test.roaming + test.far))
    expect_recovery(test)
    test.always("they stay listed while the cut heals", test.observers, lists(test.roaming + test.far))


def partition(test: Deployment) -> None:
    """The node and its applications lose their uplink for five TTLs."""
    inside = [*test.roaming, *test.node_side]
    test.mark()
    cut([test.node.region, NEAR])
    test.change_flags()
    test.eventually("mirrors are stale", test.near, lambda view: view.flags.stale, 10)
    test.eventually("the majority drops the services that it cannot reach", test.far_side, omits(test.near))
    test.hold(5 * TTL)
    test.eventually("the age covers the cut", test.near, lambda view: (view.flags.age or 0) >= 4 * TTL)
    test.always("all services stay listed inside", inside, lists(test.applications))
    expect_recovery(test)
    test.always("far services stay listed while the cut heals", test.observers, lists(test.far))
    test.always("near services stay listed inside while the cut heals", inside, lists(test.near))


def unreachable(test: Deployment) -> None:
    """The applications reach no node. The node restarts meanwhile, so no watch can resume."""
    cut([NEAR])
    test.mark()
    test.rig.kill(test.node)
    test.change_flags()
    test.store.start(test.node)
    test.eventually("the age grows", test.near, lambda view: view.flags.stale and (view.flags.age or 0) >= 2 * TTL)
    test.always(
        "the age is never too low", test.near, lambda view: (view.flags.age or 0) >= view.time - test.last_event - 5
    )
    test.always("mirrors keep their values", test.near, lambda view: view.flags.values == ["old", "on"])
    test.always("mirrors keep the catalogue", test.near, lists(test.applications))
    # Traefik sends nothing on its subscription, so it does not notice that the node restarted during the cut.
    test.observers = [*test.near, *test.far_side]
    expect_recovery(test)


def region_lost(test: Deployment) -> None:
    """All nodes of region 1 vanish for good, and so do the pinned applications. The roaming ones must go elsewhere."""
    test.mark()
    cut(FIRST_REGION - {NEAR})
    test.change_flags()
    test.rig.destroy(node for node in test.store.nodes if node.region in FIRST_REGION)
    for application in test.pinned:
        application.kill()
    survivors = [*test.roaming, *test.far_side]
    test.eventually("mirrors move to another region", test.roaming, is_current, 10)
    test.eventually("the lost services disappear", survivors, omits(test.pinned))
    test.hold(2 * TTL)
    test.always("live services stay listed", survivors, lists(test.roaming + test.far))


def service_ends(test: Deployment) -> None:
    """In a connected cluster, the far applications are killed, and then the roaming ones exit."""
    for application in test.far:
        application.kill()
    test.mark()
    test.eventually("dead services disappear", test.near, omits(test.far), TTL)
    test.eventually("Traefik drops them too", test.node_side, omits(test.far))
    test.mark()
    for application in test.roaming:
        application.close()
    test.eventually("closed services disappear", test.pinned, omits(test.roaming))
    test.always("live services stay listed", test.node_side, lists(test.pinned))


SCENARIOS = {
    scenario.__name__.replace("_", "-"): scenario
    for scenario in (cut_off, partition, killed, silent, unreachable, region_lost, service_ends)
}


def start_store(kind: str, rig: Rig) -> Store:
    if kind != "nats":
        return Mangrove(rig, has_follower=kind == "follower")
    # Only the comparison needs nats-py.
    from store_nats import Nats

    return Nats(rig)


def main() -> None:
    names = [f"{kind}-{scenario}" for scenario in SCENARIOS for kind in ("member", "follower", "nats")]
    parser = argument_parser(__doc__, names)
    parser.add_argument("--benchmark", action="store_true", help="print the times, and fail if one misses its target")
    options = parser.parse_intermixed_args()
    options.names = options.names or [name for name in names if not name.startswith("nats-")]

    def run(name: str, rig: Rig) -> bool:
        kind, scenario = name.split("-", 1)
        connect_all(rig)
        test = Deployment(name, rig, start_store(kind, rig), options.benchmark)
        # Every application has renewed its registration before the fault.
        time.sleep(TTL / 2)
        SCENARIOS[scenario](test)
        test.always("no mirror is ever partial", test.applications, lambda view: view.flags.size >= FLAG_COUNT - 1)
        return test.has_passed

    run_in_sandboxes(options, names, run, len(NETWORKS))


if __name__ == "__main__":
    main()
