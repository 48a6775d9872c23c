"""Runs each case of a table of networks, names and certificates with each client.

A client is a program that prints the key `k`, or its error. It takes its settings from the usual environment variables,
and the timeout of its call from `TIMEOUT`. The tests run in namespaces of their own, so they need root.
"""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

import pytest

from servers import CERTIFICATE_COMMAND, wait_until

# The clients run in region 1, and the nodes in region 2. All packets for region 3 are dropped.
LIVE, DEAD, DEAD_IPV6, UNROUTED_IPV6 = "10.77.2.1", "10.77.3.1", "fd00:3::1", "fd00:2::1"
# This address rejects connections.
REFUSING = "10.77.2.2"
PLAIN, SECURE = "http://store.test:7710", "https://store.test:7720"


@dataclass
class Case:
    endpoint: str = PLAIN
    addresses: tuple[str, ...] = (LIVE,)
    round_trip_ms: int = 1
    # The name server never responds, and the lookup falls back on /etc/hosts after this many seconds.
    lookup_time: int = 0
    ca: str = "root.crt"
    timeout: float = 30
    is_reached: bool = True
    # A regular expression for the cause that the error must name.
    cause: str = ""


CASES = {
    "one address": Case(),
    "refusing first address": Case(addresses=(REFUSING, LIVE)),
    "dead first address": Case(addresses=(DEAD, LIVE)),
    "dead first address with HTTPS": Case(SECURE, (DEAD, LIVE)),
    "dead IPv6 route": Case(addresses=(DEAD_IPV6, LIVE)),
    "four dead addresses at 300 ms": Case(PLAIN, (*(f"10.77.3.{i}" for i in range(1, 5)), LIVE), 300),
    "two families at 300 ms": Case(PLAIN, (LIVE, UNROUTED_IPV6), 300),
    "two families at 300 ms with HTTPS": Case(SECURE, (LIVE, UNROUTED_IPV6), 300),
    "dead last address at 600 ms": Case(PLAIN, (LIVE, DEAD), 600),
    "only dead addresses": Case(addresses=(DEAD_IPV6, DEAD), timeout=1, is_reached=False),
    "slow name server": Case(lookup_time=3),
    # A client that waited for this lookup would exceed the test's time limit.
    "silent name server": Case(lookup_time=150, timeout=1, is_reached=False),
    "unknown name": Case("http://typo.test:7710", timeout=8, is_reached=False, cause="resolve|lookup|addrinfo|known"),
    "root CA": Case(SECURE),
    "intermediate CA": Case(SECURE, ca="issuing.crt"),
    "another intermediate CA of the same root": Case(SECURE, ca="other.crt", timeout=1, is_reached=False),
    "name that the certificate lacks": Case("https://other.test:7720", timeout=1, is_reached=False),
    "name with a final dot": Case("https://store.test.:7720"),
}

PYTHON = """
import asyncio, os, mangrove
try:
    print(({}).text)
except mangrove.MangroveError as error:
    print(repr(error))
"""
GET = "get('k', timeout=float(os.environ['TIMEOUT']))"
JAVASCRIPT = """
import { Client } from "mangrove-client";
console.log(await new Client().get("k", { timeout: Number(process.env.TIMEOUT) }).then(({ text }) => text, String));
"""
# Cargo puts the examples beside the program.
RUST = 'exec "$(dirname "$(command -v mangrove)")/examples/get" k "$TIMEOUT"'
# Each client has its command, and the start of the line that it prints if it reaches no node.
CLIENTS = {
    "python": ([sys.executable, "-uc", PYTHON.format(f"mangrove.Client().{GET}")], "UnavailableError"),
    "asyncio": (
        [sys.executable, "-uc", PYTHON.format(f"asyncio.run(mangrove.AsyncClient().{GET})")],
        "UnavailableError",
    ),
    "javascript": (["node", "--input-type=module", "-e", JAVASCRIPT], "UnavailableError"),
    "rust": (["sh", "-c", RUST], "unavailable"),
    "command": (["mangrove", "get", "k"], "mangrove: http"),
}


class Network:
    """Three simulated regions, with one node for HTTP and one for HTTPS."""

    def __init__(self, cleanup: ExitStack, directory: Path) -> None:
        self.directory = directory
        self.wan = str(Path(os.environ["MANUAL"]).parent / "tests/cluster/regions/wan")
        self.issue_certificates()
        script = f"""
            "$0" up 3
            for name in hosts resolv.conf nsswitch.conf; do touch $name; mount --bind $name /etc/$name; done
            "$0" in 1 ip address add fd00:1::1/128 dev lo
            "$0" in 1 ip route add {DEAD_IPV6} dev wan1
            serve="mangrove serve --insecure --http-names store.test,other.test"
            "$0" in 2 $serve --data-dir plain --http {LIVE}:7710 --gossip 127.0.0.1:7711 &
            "$0" in 2 $serve --data-dir secure --http {LIVE}:7720 --gossip 127.0.0.1:7721 \\
                --http-cert chain.crt --http-key node.key &
            touch started
            wait"""
        self.sandbox = subprocess.Popen([self.wan, "sandbox", "sh", "-ec", script, self.wan], cwd=directory)
        cleanup.enter_context(self.sandbox)
        cleanup.callback(self.sandbox.kill)
        wait_until((directory / "started").exists)
        for url in f"http://{LIVE}:7710", f"https://{LIVE}:7720":
            put = self.command("in", "2", "mangrove", "put", "k", "v", "--endpoint", url, "--ca", "root.crt")
            wait_until(lambda put=put: subprocess.call(put) == 0)  # type: ignore[misc]

    def issue_certificates(self) -> None:
        names = f"-addext subjectAltName=DNS:store.test,IP:{LIVE} -addext basicConstraints=critical,CA:FALSE"
        for name, issuer in ("root", None), ("issuing", "root"), ("other", "root"), ("node", "issuing"):
            flags = f"-CA {issuer}.crt -CAkey {issuer}.key" if issuer else ""
            command = f"{CERTIFICATE_COMMAND.format(name)} {flags} {names if name == 'node' else ''}"
            subprocess.run(command.split(), cwd=self.directory, check=True)
        chain = [(self.directory / name).read_text() for name in ("node.crt", "issuing.crt")]
        (self.directory / "chain.crt").write_text("".join(chain))

    def command(self, *arguments: str, directory: Path | None = None) -> list[str]:
        """Returns the command that runs `wan` in the sandbox."""
        namespaces = f"--target={self.sandbox.pid} --mount --net --pid=/proc/{self.sandbox.pid}/ns/pid_for_children"
        return ["nsenter", *namespaces.split(), f"--wdns={directory or self.directory}", self.wan, *arguments]

    def prepare(self, case: Case) -> None:
        subprocess.run(self.command("link", "1", "2", str(case.round_trip_ms)), check=True)
        # An attempt can take at most 30 s.
        attempts = case.lookup_time // 30 or 1
        files = {
            "hosts": "".join(f"{address} store.test store.test. other.test\n" for address in case.addresses),
            "resolv.conf": f"nameserver {DEAD}\noptions timeout:{case.lookup_time // attempts} attempts:{attempts}\n",
            "nsswitch.conf": "hosts: dns files\n" if case.lookup_time else "hosts: files\n",
        }
        for name, text in files.items():
            (self.directory / name).write_text(text)


@pytest.fixture(scope="module")
def network(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Network]:
    if not os.environ.get("CI") and (os.geteuid() or not os.path.exists("/dev/net/tun")):
        pytest.skip("simulated regions need root and /dev/net/tun")
    with ExitStack() as cleanup:
        yield Network(cleanup, tmp_path_factory.mktemp("network"))


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize("name", CASES)
def test_connection(network: Network, name: str, client: str) -> None:
    case, (program, failure) = CASES[name], CLIENTS[client]
    network.prepare(case)
    settings = {
        "MANGROVE_ENDPOINTS": case.endpoint,
        "MANGROVE_CA": str(network.directory / case.ca),
        "TIMEOUT": str(case.timeout),
    }
    command = network.command("in", "1", *program, directory=Path(__file__).parent)
    process = subprocess.Popen(
        command, env=os.environ | settings, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True
    )
    with process:
        try:
            assert process.stdout
            line = process.stdout.readline().decode().strip()
        finally:
            # Node.js cannot exit during a lookup.
            os.killpg(process.pid, signal.SIGKILL)
    assert line == "v" if case.is_reached else line.startswith(failure), line
    assert re.search(case.cause, line), line
