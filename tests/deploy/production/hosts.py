"""Debian hosts with systemd, each in its own container and network namespace, on a network without a route to others."""

import os
import select
import subprocess
import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

IMAGE = "mangrove-host:local"
TIMEOUT_SECONDS = 180
END_MARKER = b"--- command succeeded\n"


def docker(*arguments: str, stdin: str = "") -> str:
    result = subprocess.run(
        ["docker", *arguments], input=stdin, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
    )
    assert result.returncode == 0, f"{arguments}: exit code {result.returncode}\n{result.stdout}{result.stderr}"
    return result.stdout.strip()


def wait_until(check: Callable[[], object]) -> None:
    """Repeats a check until none of its assertions fails."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while True:
        try:
            check()
            return
        except AssertionError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.5)


def create_network(cleanup: ExitStack) -> str:
    name = f"mangrove-production-{os.getpid()}"
    docker("network", "create", "--internal", name)
    cleanup.callback(docker, "network", "rm", name)
    return name


class Host:
    def __init__(self, name: str, network: str, cleanup: ExitStack) -> None:
        self.name = f"{name}.example"
        # systemd needs these rights to set up the sandboxes of its services.
        options = ["--cap-add=SYS_ADMIN", "--cap-add=SYS_PTRACE", "--security-opt=apparmor=unconfined"]
        options += ["--cgroupns=private", "--tmpfs=/run"]
        self.container = docker(
            "create", *options, f"--hostname={name}", f"--network={network}", f"--network-alias={self.name}", IMAGE
        )
        cleanup.callback(docker, "rm", "--force", self.container)
        self.reboot()

    def reboot(self) -> None:
        docker("restart", "-t", "0", self.container)
        self.wait_for("systemctl is-active multi-user.target")

    def run(self, script: str, stdin: str = "") -> str:
        return docker("exec", "-i", "-w", "/srv", self.container, "bash", "-ec", script, stdin=stdin)

    def wait_for(self, script: str) -> None:
        wait_until(lambda: self.run(script))

    def upload(self, source: Path, target: str) -> None:
        docker("cp", str(source.resolve()), f"{self.container}:{target}")


class Shell:
    """A reader's shell, which keeps its variables. It ends at the first error, and traces its commands to a file."""

    def __init__(self, host: Host, cleanup: ExitStack) -> None:
        self.host = host
        command = ["docker", "exec", "-i", "-w", "/srv", host.container, "bash", "-euo", "pipefail"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
        cleanup.callback(self.process.kill)
        self.run("exec 9>trace; BASH_XTRACEFD=9")

    def run(self, script: str) -> str:
        assert self.process.stdin and self.process.stdout
        # `set -e` alone ignores a failure before `&&`.
        end = f"[ $? = 0 ]; set +x; echo {END_MARKER.decode()}"
        self.process.stdin.write(f"set -x; {{ {script}\n}} </dev/null 2>&1; {end}".encode())
        output = b""
        while not output.endswith(END_MARKER):
            is_ready = select.select([self.process.stdout], [], [], TIMEOUT_SECONDS)[0]
            chunk = self.process.stdout.read(65536) if is_ready else b""
            assert chunk, f"{script}\nfailed or timed out:\n{output.decode()}"
            output += chunk
        return output.removesuffix(END_MARKER).decode()

    def history(self) -> list[str]:
        """Returns the executed commands. Each pass of a loop and each side of `&&` counts."""
        lines = self.host.run("cat trace").splitlines()
        return [
            line for line in lines if line.startswith("+ ") and not line.startswith(("+ for ", "+ '['", "+ set +x"))
        ]
