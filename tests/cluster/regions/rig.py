"""Starts nodes in the regions of the script `wan`, sends requests to them, and measures the links.

Data directories are in memory (tmpfs), so that the disk does not blur the round trips. Clients are in their node's
region, so their traffic never crosses a link.
"""

import argparse
import ctypes
import http.client
import json
import os
import shutil
import subprocess
import sys
import time
import traceback
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple, NoReturn, TypeVar

WAN = Path(__file__).resolve().with_name("wan")
REGIONS = (1, 2, 3)
WRITES_PER_SECOND = 10
LIBC = ctypes.CDLL(None, use_errno=True)
T = TypeVar("T")


class RigError(Exception):
    """The set-up or a control has failed, so there is no valid measurement."""


def require(condition: bool, message: str) -> None:
    if not condition:
        raise RigError(message)


def wait_until(condition: Callable[[], bool], description: str, timeout: float = 120, interval: float = 0.25) -> None:
    deadline = time.monotonic() + timeout
    while not condition():
        require(time.monotonic() < deadline, f"waited {timeout:g} s for {description}")
        time.sleep(interval)


def wan(*arguments: str | float) -> str:
    return subprocess.check_output([str(WAN), *map(str, arguments)], text=True)


def enter_region(region: int) -> None:
    """Moves the calling thread into a region. Its existing sockets stay where they are."""
    with open(f"/run/netns/r{region}") as namespace:
        require(LIBC.setns(namespace.fileno(), 0) == 0, f"setns failed: {os.strerror(ctypes.get_errno())}")


class Response(NamedTuple):
    status: int
    body: bytes


class Node(NamedTuple):
    region: int
    number: int

    @property
    def name(self) -> str:
        return f"r{self.region}n{self.number}"

    @property
    def zone(self) -> str:
        return f"r{self.region}"

    @property
    def ip(self) -> str:
        return f"10.77.{self.region}.{self.number}"

    @property
    def url(self) -> str:
        return f"http://{self.ip}:7710"

    def request(self, method: str, path: str, body: bytes | None = None, port: int = 7710) -> Response:
        """Sends one HTTP request. The status is 0 if there is no response."""
        enter_region(self.region)
        connection = http.client.HTTPConnection(self.ip, port, timeout=60)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return Response(response.status, response.read())
        except (OSError, http.client.HTTPException):
            return Response(0, b"")
        finally:
            connection.close()

    def get_json(self, path: str, port: int = 7710) -> Any:
        response = self.request("GET", path, port=port)
        require(response.status == 200, f"GET {path} at {self.name}: {response}")
        return json.loads(response.body)

    def try_put(self, key: str, size: int = 100, level: str = "1") -> Response:
        """Writes random bytes, which no link can compress."""
        return self.request("PUT", f"/v1/kv/{key}?w={level}", os.urandom(size))

    def put(self, key: str, size: int = 100, level: str = "1") -> None:
        response = self.try_put(key, size, level)
        require(response.status in (201, 204), f"PUT {key} with w={level} at {self.name}: {response}")

    def has(self, key: str) -> bool:
        return self.request("GET", f"/v1/kv/{key}").status == 200

    def is_ready(self) -> bool:
        return self.request("GET", "/readyz").status == 200

    def peers(self) -> list[Any]:
        return [member for member in self.get_json("/v1/cluster")["members"] if member["name"] != self.name]

    def count_peers(self, liveness: str) -> int:
        return sum(peer["liveness"] == liveness for peer in self.peers())


def place(layout: str) -> list[Node]:
    """Returns the nodes of a layout, which gives their number in each region, as in 3+1+1."""
    counts = map(int, layout.split("+"))
    return [Node(region, index + 1) for region, count in enumerate(counts, 1) for index in range(count)]


class Rig:
    """Linked regions and their processes. A sandbox can have only one rig."""

    def __init__(self, program: Path, round_trip_ms: int, log_directory: Path | None, regions: int) -> None:
        self.program = str(program.resolve())
        self.round_trip_ms = round_trip_ms
        self.log_directory = (log_directory or Path("/run/wan")).resolve()
        self.processes: dict[Node, subprocess.Popen[bytes]] = {}
        wan("up", regions)
        self.restore_links()
        self.log_directory.mkdir(parents=True, exist_ok=True)
        os.chdir("/run/wan")
        subprocess.run([self.program, "secret", "new", "secret"], check=True, capture_output=True)

    def restore_links(self) -> None:
        wan("all", self.round_trip_ms)

    def round_trips(self, seconds: float) -> float:
        return seconds * 1000 / self.round_trip_ms

    def log_path(self, node: Node) -> Path:
        return self.log_directory / f"{node.name}.log"

    def start(self, node: Node, *command: str) -> None:
        with self.log_path(node).open("a") as log:
            self.processes[node] = subprocess.Popen([WAN, "in", str(node.region), *command], stdout=log, stderr=log)

    def kill(self, node: Node) -> None:
        process = self.processes.pop(node)
        process.kill()
        process.wait(60)

    def destroy(self, nodes: Iterable[Node]) -> None:
        for node in nodes:
            self.kill(node)
            shutil.rmtree(node.name)

    def serve(self, node: Node, *flags: str) -> None:
        self.start(node, self.program, "serve", f"--name={node.name}", f"--http={node.ip}:7710", "--insecure", *flags)

    def start_member(self, node: Node, members: Sequence[Node]) -> None:
        self.serve(
            node,
            f"--data-dir={node.name}",
            f"--zone={node.zone}",
            f"--gossip={node.ip}:7711",
            "--join=" + ",".join(f"{member.ip}:7711" for member in members),
            "--found=together",
            "--secret-file=secret",
            "--followers-max=32",
        )

    def wait_until_ready(self, nodes: Sequence[Node]) -> None:
        def is_ready(node: Node) -> bool:
            if self.processes[node].poll() is not None:
                raise RigError(f"{node.name} has exited: {self.log_path(node).read_text()[-1000:]}")
            return node.is_ready()

        wait_until(lambda: all(map(is_ready, nodes)), "the nodes to become ready")

    def start_cluster(self, layout: str) -> list[Node]:
        members = place(layout)
        for member in members:
            self.start_member(member, members)
        self.wait_until_ready(members)

        def knows_all_peers(member: Node) -> bool:
            known = {peer["name"]: peer.get("zone") for peer in member.peers() if peer["liveness"] == "alive"}
            return known == {peer.name: peer.zone for peer in members if peer != member}

        wait_until(lambda: all(map(knows_all_peers, members)), "the members to see each other and their zones")
        wait_for_convergence(members)
        return members


def wait_for_convergence(members: Sequence[Node]) -> None:
    wait_until(lambda: len({member.get_json("/v1/cluster")["root"] for member in members}) == 1, "equal Merkle roots")


def run_at_rate(count: int, per_second: float, action: Callable[[int], T]) -> list[T]:
    """Calls action(0), action(1) and so on at a fixed rate, even while earlier calls are still running."""
    started = time.monotonic()
    with ThreadPoolExecutor(count) as pool:
        futures = []
        for index in range(count):
            time.sleep(max(0, started + index / per_second - time.monotonic()))
            futures.append(pool.submit(action, index))
        return [future.result() for future in futures]


def measure_seconds(action: Callable[[], object]) -> float:
    started = time.monotonic()
    action()
    return time.monotonic() - started


def measure_idle_rate(seconds: float) -> float:
    """Returns the IP bytes per second on all links, in both directions."""
    before = int(wan("bytes"))
    time.sleep(seconds)
    return (int(wan("bytes")) - before) / seconds


def measure_write_bytes(
    count: int, write: Callable[[int], None], settle: Callable[[], None], idle_rate: float
) -> float:
    """Returns the IP bytes per write on all links, without idle traffic. `settle` waits until all nodes have the data."""
    before, started = int(wan("bytes")), time.monotonic()
    run_at_rate(count, WRITES_PER_SECOND, write)
    settle()
    # Redundant copies can follow the ones that were needed.
    time.sleep(2)
    return (int(wan("bytes")) - before - idle_rate * (time.monotonic() - started)) / count


def argument_parser(description: str | None, names: Iterable[str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("program", metavar="PROGRAM", type=Path, help="the mangrove binary")
    parser.add_argument("names", metavar="NAME", nargs="*", default=[], help=f"{', '.join(names)} (default: all)")
    parser.add_argument("--round-trip-ms", metavar="MS", type=int, default=200, help="between regions (default: 200)")
    parser.add_argument("--keep-logs", metavar="DIR", type=Path, help="append the nodes' logs to files in DIR/NAME")
    parser.add_argument("--jobs", metavar="N", type=int, default=1, help="run N names at once (default: 1)")
    parser.add_argument("--sandboxed", help=argparse.SUPPRESS)
    return parser


def run_in_sandboxes(
    options: argparse.Namespace, names: Sequence[str], run: Callable[[str, Rig], bool], regions: int = len(REGIONS)
) -> NoReturn:
    """Executes the script again in a new sandbox for each selected name, where this function calls `run`.

    The exit code is 2 after any exception, and otherwise 1 if `run` has returned False.
    """
    name = options.sandboxed
    try:
        if name:
            rig = Rig(options.program, options.round_trip_ms, options.keep_logs and options.keep_logs / name, regions)
            sys.exit(0 if run(name, rig) else 1)
        require(set(options.names) <= set(names), f"the valid names are {', '.join(names)}")
        wan("sandbox", "true")
        command = [str(WAN), "sandbox", sys.executable, "-u", *sys.argv]
        with ThreadPoolExecutor(options.jobs) as pool:
            codes = set(
                pool.map(subprocess.call, ([*command, f"--sandboxed={each}"] for each in options.names or names))
            )
        sys.exit(max(codes) if codes <= {0, 1} else 2)
    except RigError as error:
        print(f"ERROR {name or 'usage'}: {error}", file=sys.stderr)
    except Exception:  # noqa: BLE001 - Python's own exit code would be that of a missed target.
        traceback.print_exc()
    sys.exit(2)
