"""Records what applications and Traefik's visitors see. An observer is either of them, and a view is one sample."""

import os
import subprocess
import time
from collections.abc import Mapping, Sequence
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from typing import NamedTuple

from programs import MirrorState, ask
from rig import WAN, Node, Rig, enter_region
from stores import SERVICES, TTL

# Each Traefik has a backend on its own loopback, so a request fails only if the route is missing.
BACKEND_PORT = 8080
VERSION, DOOMED = "flags/version", "flags/doomed"


def service_key(name: str) -> str:
    return f"{SERVICES}{name}/loadbalancer/servers/0/url"


class View(NamedTuple):
    time: float
    services: set[str]
    # The values are those of VERSION and DOOMED. Traefik has no flags.
    flags: MirrorState = MirrorState([], 0, None, False)


class Observer(Thread):
    def __init__(self, name: str, services: Sequence[str], interval: float) -> None:
        super().__init__(name=name, daemon=True)
        self.services, self.interval = services, interval
        self.views: list[View] = []
        self.is_stopped = False
        self.start()

    def look(self) -> View:
        raise NotImplementedError

    def run(self) -> None:
        while not self.is_stopped:
            self.views.append(self.look())
            time.sleep(self.interval)

    def stop(self) -> None:
        self.is_stopped = True
        self.join(60)

    def views_since(self, start: float) -> list[View]:
        return [view for view in self.views if view.time >= start]


class Application(Observer):
    def __init__(
        self,
        name: str,
        services: Sequence[str],
        network: int,
        command: Sequence[str],
        environment: Mapping[str, str],
        rig: Rig,
    ) -> None:
        arguments = [service_key(name), f"http://127.0.0.1:{BACKEND_PORT}", str(TTL), "flags/", SERVICES]
        with (rig.log_directory / f"{name}.log").open("a") as log:
            self.process = subprocess.Popen(
                [str(WAN), "in", str(network), *command, *arguments],
                env={**os.environ, **environment},
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
            )
        super().__init__(name, services, 0.025)

    def look(self) -> View:
        flags, catalogue = ask(self.process, [VERSION, DOOMED, *map(service_key, self.services)])
        listed = {name for name, address in zip(self.services, catalogue.values[2:], strict=True) if address}
        return View(time.monotonic(), listed, flags._replace(values=flags.values[:2]))

    def kill(self) -> None:
        self.stop()
        self.process.kill()

    def close(self) -> None:
        self.stop()
        self.process.communicate(timeout=60)
        assert self.process.returncode == 0, f"{self.name} has exited with code {self.process.returncode}"


class Backend(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"

    def do_GET(self) -> None:
        self.send_response_only(204)
        self.end_headers()


class Traefik(Observer):
    """Requests /NAME for each service. A service counts as listed if that succeeds."""

    def __init__(self, name: str, services: Sequence[str], network: int, node: Node, token: str, rig: Rig) -> None:
        self.host = Node(network, 80)
        Thread(target=self.serve_backend, daemon=True).start()
        rig.start(
            self.host,
            "traefik",
            "--global.checknewversion=false",
            f"--entrypoints.web.address={self.host.ip}:80",
            f"--providers.redis.endpoints={node.ip}:7712",
            f"--providers.redis.password={token}",
            "--providers.redis.tls.ca=http.crt",
        )
        super().__init__(name, services, 0.2)

    def serve_backend(self) -> None:
        enter_region(self.host.region)
        ThreadingHTTPServer(("127.0.0.1", BACKEND_PORT), Backend).serve_forever()

    def look(self) -> View:
        served = {name for name in self.services if self.host.request("GET", f"/{name}", port=80).status == 204}
        return View(time.monotonic(), served)
