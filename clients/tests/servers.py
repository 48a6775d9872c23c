"""Provides real nodes, nginx, a TCP balancer that can fail like a machine, and a scripted HTTP server."""

import itertools
import os
import queue
import re
import select
import socket
import ssl
import subprocess
import threading
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import urllib3
from urllib3.exceptions import HTTPError

import mangrove

Connect = Callable[..., mangrove.Client]
WAIT_TIMEOUT = 40
CERTIFICATE_COMMAND = (
    "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN={0} "
    "-keyout {0}.key -out {0}.crt"
)


def wait_until(condition: Callable[[], object]) -> None:
    deadline = time.monotonic() + WAIT_TIMEOUT
    while not condition():
        assert time.monotonic() < deadline, "the condition was not met in time"
        time.sleep(0.05)


def text(client: mangrove.Client, key: str) -> str | None:
    entry = client.get(key)
    return entry.text if entry else None


def read_page(page: str) -> str:
    return Path(os.environ["MANUAL"], page).read_text()


def read_example(page: str, name: str) -> str:
    """Returns the block that the manual marks as this file."""
    return read_page(page).split(f"<!-- file {name} -->\n```")[1].partition("\n")[2].partition("```")[0]


def reserve_port(cleanup: ExitStack) -> int:
    """Returns a port that refuses connections. Linux lets a server bind it, but assigns it to no other socket."""
    holder = cleanup.enter_context(socket.socket())
    holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    holder.bind(("127.0.0.1", 0))
    return int(holder.getsockname()[1])


def spawn(cleanup: ExitStack, command: list[str], directory: Path) -> "subprocess.Popen[bytes]":
    process = cleanup.enter_context(subprocess.Popen(command, cwd=directory))
    cleanup.callback(process.kill)
    return process


class Cluster:
    """Runs the `mangrove` on the PATH, with HTTPS and access tokens if it is `secure`.

    A `mutual` cluster also requires client certificates, which it creates as the manual describes.
    """

    def __init__(
        self,
        cleanup: ExitStack,
        directory: Path,
        size: int,
        secure: bool = False,
        mutual: bool = False,
        flags: str = "",
    ) -> None:
        self.cleanup, self.directory = cleanup, directory
        self.ports = [reserve_port(cleanup) for _ in range(size)]
        self.urls = [f"{'https' if secure else 'http'}://127.0.0.1:{port}" for port in self.ports]
        self.environment = {"MANGROVE_ENDPOINTS": ",".join(self.urls)}
        self.peers = peers = [f"127.0.0.1:{reserve_port(cleanup)}" for _ in range(size)]
        founding = f"--allow-drills --join {','.join(peers)} --found=together" if size > 1 else ""
        if secure:
            self.run(CERTIFICATE_COMMAND.format("ca"))
            self.issue_certificate()
            self.run("mangrove secret new secret")
            self.environment["MANGROVE_TOKEN"] = self.run("mangrove token operator secret")
            self.environment["MANGROVE_CA"] = str(directory / "ca.crt")
            flags += " --secret-file secret --require-token --http-cert node.crt --http-key node.key"
        cert = key = None
        if mutual:
            self.issue_client_certificate()
            cert = self.environment["MANGROVE_CLIENT_CERT"] = str(directory / "web.crt")
            key = self.environment["MANGROVE_CLIENT_KEY"] = str(directory / "web.key")
            flags += " --http-client-ca clients-ca.crt"
        self.flags = flags
        self.commands = [self.serve_command(i, founding) for i in range(size)]
        # Only if the founder has admitted the others can any member fail at once without stopping conditions.
        joins = [f"--allow-drills --join {peers[0]}" if i else "--allow-drills" for i in range(size)]
        first_commands = self.commands if size == 1 else [self.serve_command(*pair) for pair in enumerate(joins)]
        self.nodes = [spawn(cleanup, command, directory) for command in first_commands]
        token, ca = self.environment.get("MANGROVE_TOKEN"), self.environment.get("MANGROVE_CA")
        self.clients = [mangrove.Client(url, token=token, ca=ca, cert=cert, key=key) for url in self.urls]
        wait_until(self.is_ready)

    def serve_command(self, i: int, flags: str) -> list[str]:
        addresses = f"--http 127.0.0.1:{self.ports[i]} --gossip {self.peers[i]}"
        return f"mangrove serve --name n{i} --data-dir n{i} {addresses} {self.flags} {flags}".split()

    def issue_certificate(self) -> None:
        self.run(
            CERTIFICATE_COMMAND.format("node") + " -CA ca.crt -CAkey ca.key "
            "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=critical,CA:FALSE"
        )

    def issue_client_certificate(self) -> None:
        blocks = read_page("operate/credentials.md").split("## Client certificates")[1].split("```")
        subprocess.run(["sh", "-ec", blocks[1].removeprefix("sh")], cwd=self.directory, check=True)

    def add_member(self) -> None:
        """Starts a member that joins the newest one, and adds it to the endpoints of `run`."""
        self.ports.append(reserve_port(self.cleanup))
        self.peers.append(f"127.0.0.1:{reserve_port(self.cleanup)}")
        self.urls.append(f"{self.urls[0].rpartition(':')[0]}:{self.ports[-1]}")
        self.commands.append(self.serve_command(len(self.nodes), f"--join {self.peers[-2]}"))
        self.nodes.append(spawn(self.cleanup, self.commands[-1], self.directory))
        self.environment["MANGROVE_ENDPOINTS"] += f",{self.urls[-1]}"
        wait_until(lambda: self.is_serving(len(self.nodes) - 1))

    def is_serving(self, i: int) -> bool:
        # The default context of Python 3.13 refuses a CA without a key usage.
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        if ca := self.environment.get("MANGROVE_CA"):
            tls.load_verify_locations(ca)
        with suppress(HTTPError), urllib3.PoolManager(ssl_context=tls) as pool:
            return pool.request("GET", f"{self.urls[i]}/readyz", retries=False, timeout=30).status == 200
        return False

    def is_ready(self) -> bool:
        with suppress(mangrove.MangroveError):
            return all(client.put("ready", "", w=len(self.nodes)) for client in self.clients)
        return False

    def run(self, command: str) -> str:
        environment = os.environ | self.environment
        return subprocess.check_output(command.split(), cwd=self.directory, env=environment, text=True).strip()


def start_nginx(cleanup: ExitStack, directory: Path, ports: list[int]) -> str:
    """Starts an HTTP balancer that sends each request to the next of `ports`, and returns its URL."""
    address = f"127.0.0.1:{reserve_port(cleanup)}"
    servers = "".join(f"server 127.0.0.1:{port};" for port in ports)
    paths = "".join(f"{name}_temp_path {name};" for name in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"))
    (directory / "nginx.conf").write_text(f"""
        daemon off; master_process off; pid nginx.pid; events {{}}
        http {{
            access_log off; {paths}
            proxy_http_version 1.1; proxy_set_header Host $http_host;
            upstream nodes {{ {servers} }}
            server {{ listen {address}; location / {{ proxy_pass http://nodes; }} }}
        }}""")
    spawn(cleanup, ["nginx", "-e", "stderr", "-p", str(directory), "-c", "nginx.conf"], directory)
    return f"http://{address}"


class Balancer:
    """Forwards each connection to the next of `ports`. While it is off, it neither accepts nor forwards.

    It records the first line of each plain HTTP request, and passes the request to `intercept`, which may delay it.
    """

    def __init__(self, cleanup: ExitStack, *ports: int) -> None:
        self.cleanup = cleanup
        self.ports = itertools.cycle(ports)
        self.listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.on = threading.Event()
        self.on.set()
        self.connections = 0
        self.requests: list[str] = []
        self.intercept: Callable[[bytes], object] = lambda _: None
        threading.Thread(target=self.accept, daemon=True).start()

    def turn_off(self) -> None:
        self.on.clear()
        # Linux drops connection attempts once the backlog is full.
        self.listener.listen(0)
        with suppress(TimeoutError):
            while True:
                self.cleanup.enter_context(socket.create_connection(self.listener.getsockname(), timeout=0.2))

    def turn_on(self) -> None:
        self.listener.listen()
        self.on.set()

    def accept(self) -> None:
        with suppress(OSError):
            while self.on.wait():
                client = self.listener.accept()[0]
                self.connections += 1
                threading.Thread(target=self.forward, args=(client, next(self.ports)), daemon=True).start()

    def forward(self, client: socket.socket, port: int) -> None:
        with suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as node:
            while True:
                source = select.select([client, node], [], [])[0][0]
                data = source.recv(1 << 16)
                self.on.wait()
                if not data:
                    return
                if line := re.match(rb"[A-Z]+ /\S*(?= HTTP/)", data):
                    self.requests.append(line[0].decode())
                    self.intercept(data)
                (node if source is client else client).sendall(data)


class Mock:
    """Sends `readiness` to probes. Any other request gets the queued parts up to a None, which ends the connection."""

    def __init__(self, cleanup: ExitStack) -> None:
        self.parts: queue.Queue[str | None] = queue.Queue()
        self.requests: list[BaseHTTPRequestHandler] = []
        self.bodies: list[bytes] = []
        self.readiness = response(200)
        self.probes = 0
        self.refuses_watches = False
        mock = self

        class Handler(BaseHTTPRequestHandler):
            def handle(self) -> None:
                with suppress(ConnectionError):
                    super().handle()

            def do_GET(self) -> None:
                if self.path.endswith("/readyz"):
                    mock.probes += 1
                    self.wfile.write(mock.readiness.encode())
                    return
                if mock.refuses_watches and "/v1/watch" in self.path:
                    self.wfile.write(problem(403, "forbidden").encode())
                    return
                mock.bodies.append(self.rfile.read(int(self.headers.get("Content-Length", 0))))
                mock.requests.append(self)
                while (part := mock.parts.get()) is not None:
                    # Once the last part is sent, the client's next request could take the None.
                    is_last = list(mock.parts.queue)[:1] == [None] and mock.parts.get() is None
                    self.wfile.write(part.encode())
                    if is_last:
                        return

            do_PUT = do_POST = do_PATCH = do_DELETE = do_GET

        server = cleanup.enter_context(ThreadingHTTPServer(("127.0.0.1", 0), Handler))
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        cleanup.callback(server.shutdown)
        self.url = f"http://127.0.0.1:{server.server_port}"

    def send(self, *parts: str | None) -> None:
        for part in parts:
            self.parts.put(part)

    def send_slowly(self, *parts: str) -> None:
        """Queues ten parts per second in the background."""

        def run() -> None:
            for part in parts:
                self.send(part)
                time.sleep(0.1)

        threading.Thread(target=run, daemon=True).start()


def response(status: int, body: str = "", headers: str = "") -> str:
    return f"HTTP/1.1 {status} Mock\r\nConnection: close\r\nContent-Length: {len(body)}\r\n{headers}\r\n{body}"


def problem(status: int, name: str, headers: str = "") -> str:
    return response(status, f'{{"type":"urn:mangrove:problem:{name}","detail":"Mock."}}', headers)


class WebServer:
    """Runs a command in which `{fd}` stands for its listening socket, and which imports from `directory`."""

    def __init__(self, cleanup: ExitStack, command: str, directory: Path, environment: dict[str, str]) -> None:
        listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
        self.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        arguments = command.format(fd=listener.fileno()).split()
        process = subprocess.Popen(arguments, cwd=directory, env=os.environ | environment, pass_fds=[listener.fileno()])
        self.process = cleanup.enter_context(process)
        cleanup.callback(process.terminate)

    def get(self) -> Any:
        return urllib3.request(
            "GET", self.url, headers={"Connection": "close"}, timeout=WAIT_TIMEOUT, retries=False
        ).json()

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait(WAIT_TIMEOUT)
