"""Starts the observers of one scenario, and makes assertions about their views.

"The node" is the member or follower in region 1 that fails. Each language has an application in each of three groups:

- A roaming application is in region 1, and lists the node first and then all others.
- A pinned application is in region 1, and knows only the node. So does the near Traefik.
- A far application is in region 2, and lists that region's member first. The far Traefik uses that member.
"""

import time
from collections.abc import Callable, Sequence

from observers import DOOMED, VERSION, Application, Observer, Traefik, View
from rig import Node, Rig, require
from stores import FAR, MEMBERS, NEAR, Store

FLAG_COUNT = 150
TIMEOUT = 60
Condition = Callable[[View], bool]


def lists(applications: Sequence[Application]) -> Condition:
    return lambda view: all(each.name in view.services for each in applications)


def omits(applications: Sequence[Application]) -> Condition:
    return lambda view: not any(each.name in view.services for each in applications)


def is_current(view: View) -> bool:
    return view.flags.values == ["new", None]


def is_fresh(view: View) -> bool:
    return not view.flags.stale and (view.flags.age or 0) < 20


def wait_for(observers: Sequence[Observer], condition: Condition, start: float) -> dict[str, float]:
    """Returns the seconds from `start` until each observer first met the condition. It omits those that never did."""
    deadline = time.monotonic() + TIMEOUT
    seconds: dict[str, float] = {}
    while len(seconds) < len(observers) and time.monotonic() < deadline:
        time.sleep(0.2)
        for observer in observers:
            if view := next(filter(condition, observer.views_since(start)), None):
                seconds[observer.name] = view.time - start
    return seconds


class Deployment:
    def __init__(self, name: str, rig: Rig, store: Store, is_benchmark: bool) -> None:
        self.name, self.rig, self.store, self.is_benchmark = name, rig, store, is_benchmark
        self.node = store.nodes[0]
        self.has_passed = True
        self.services = [f"{group}-{language}" for group in ("roaming", "pinned", "far") for language in store.commands]
        store.write({VERSION: "old", DOOMED: "on"} | {f"flags/{index}": "on" for index in range(FLAG_COUNT - 2)})
        self.roaming = self.start_group("roaming", NEAR, store.nodes)
        self.pinned = self.start_group("pinned", NEAR, [self.node])
        self.far = self.start_group("far", FAR, [*MEMBERS[1:], MEMBERS[0]])
        self.near = self.roaming + self.pinned
        self.applications = self.near + self.far
        self.node_side: list[Observer] = [*self.pinned]
        self.far_side: list[Observer] = [*self.far]
        if token := store.traefik_token:
            store.write({f"traefik/http/routers/{each}/rule": f"Path(`/{each}`)" for each in self.services})
            store.write({f"traefik/http/routers/{each}/service": each for each in self.services})
            # Without a default certificate, Traefik generates an RSA key at every change.
            certificate = "traefik/tls/stores/default/defaultcertificate"
            store.write({f"{certificate}/certfile": "http.crt", f"{certificate}/keyfile": "http.key"})
            self.node_side.append(Traefik("near-traefik", self.services, NEAR, self.node, token, rig))
            self.far_side.append(Traefik("far-traefik", self.services, FAR, MEMBERS[1], token, rig))
        self.observers = [*self.roaming, *self.node_side, *self.far_side]
        for observers, condition in (
            (self.observers, lists(self.applications)),
            (self.applications, lambda view: view.flags.size == FLAG_COUNT and is_fresh(view)),
        ):
            missing = {each.name for each in observers} - set(wait_for(observers, condition, 0))
            require(not missing, f"{', '.join(sorted(missing))} did not load; --keep-logs saves the logs")
        self.started = self.last_event = time.monotonic()

    def start_group(self, group: str, network: int, nodes: Sequence[Node]) -> list[Application]:
        return [
            Application(f"{group}-{language}", self.services, network, command, self.store.environment(nodes), self.rig)
            for language, command in self.store.commands.items()
        ]

    def mark(self) -> None:
        """Notes that a fault begins or ends now. Times count from here."""
        self.last_event = time.monotonic()

    def hold(self, seconds: float) -> None:
        time.sleep(max(0, self.last_event + seconds - time.monotonic()))

    def change_flags(self) -> None:
        self.store.write({VERSION: "new", DOOMED: None})

    def report(self, outcome: str, claim: str, details: Sequence[str]) -> None:
        self.has_passed &= outcome == "ok"
        print(f"{outcome:5} {self.name}: {'; '.join([claim, *details])}\n", end="")

    def eventually(
        self, claim: str, observers: Sequence[Observer], condition: Condition, target: float | None = None
    ) -> None:
        """Requires each observer to meet the condition after the last mark. Only a benchmark applies the target."""
        seconds = wait_for(observers, condition, self.last_event)
        details = [f"{each.name} timed out" for each in observers if each.name not in seconds]
        outcome = "FAIL" if details else "ok"
        if self.is_benchmark:
            details += [f"{name} {value:.2f} s" for name, value in sorted(seconds.items())]
            if target is not None:
                claim += f" (target: {target:g} s)"
                if outcome == "ok" and max(seconds.values()) > target:
                    outcome = "MISS"
        self.report(outcome, claim, details)

    def always(self, claim: str, observers: Sequence[Observer], condition: Condition) -> None:
        """Requires every view since the start of the scenario to meet the condition."""
        responsive = wait_for([each for each in observers if not each.is_stopped], lambda _: True, time.monotonic())
        details = []
        for observer in observers:
            if not observer.is_stopped and observer.name not in responsive:
                details.append(f"{observer.name} does not respond")
            if bad := [view for view in observer.views_since(self.started) if not condition(view)]:
                first, last = (view.time - self.last_event for view in (bad[0], bad[-1]))
                seen = f"{bad[0].flags.size} flags and without {sorted(set(self.services) - bad[0].services)}"
                details.append(f"{observer.name} not from {first:+.2f} to {last:+.2f} s, with {seen}")
        self.report("FAIL" if details else "ok", claim, details)
