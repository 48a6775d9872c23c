"""Makes 1,000 mirrors of 1,000 keys reload at once from a node in 256 MiB: crowd.py PROGRAM

Docker enforces the limit, without swap. The container borrows this machine's libraries, so it needs no base image.
The applications need the same as in check.py. They are paused while the node restarts and its keys change.
"""

import os
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

from programs import SECURITY_FLAGS, Operator, application_commands, ask, client_environment, create_certificate
from rig import wait_until

# The clients share the node's cores, so most use the language that reads fastest and presses the node hardest.
LANGUAGES = ["rust"] * 16 + ["python", "javascript"] * 2
MIRRORS_PER_PROCESS = 50
KEYS = [f"flags/{index:03}" for index in range(1000)]
OLD, NEW = "o" * 100, "n" * 100
TIMEOUT = 600


def docker(*arguments: str, stdin: str = "") -> str:
    return subprocess.check_output(["docker", *arguments], input=stdin, text=True, timeout=120).strip()


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def start_node(program: str, address: str, cleanup: ExitStack) -> str:
    empty_archive = "\0" * 1024
    image = docker("import", "-", stdin=empty_archive)
    cleanup.callback(docker, "rmi", image)
    mounts = [f"--volume={path}:{path}:ro" for path in ("/usr", "/lib", "/lib64", program) if Path(path).exists()]
    options = f"--memory=256m --memory-swap=256m --network=host --user={os.getuid()} --workdir=/data".split()
    flags = [f"--http={address}", f"--gossip={free_address()}", "--secret-file=secret", *SECURITY_FLAGS]
    container = docker("create", *options, *mounts, f"--volume={Path.cwd()}:/data", image, program, "serve", *flags)
    cleanup.callback(docker, "rm", "--force", container)
    docker("start", container)
    return container


def peak_mebibytes(container: str) -> float:
    """Returns the node's peak resident size, and fails if the node has died."""
    status = docker("exec", container, "grep", "VmHWM", "/proc/1/status")
    return int(status.split()[1]) / 1024


def wait_for_mirrors(applications: Sequence[subprocess.Popen[bytes]], values: list[str | None]) -> None:
    """Waits until all mirrors are fresh, and have these values for the first and the last key."""

    def are_current() -> bool:
        states = [state for application in applications for state in ask(application, [KEYS[0], KEYS[-1]])]
        assert all(state.size == len(KEYS) for state in states), "a mirror is partial"
        return all(state.values == values and not state.stale for state in states)

    wait_until(are_current, "the mirrors", TIMEOUT)


def check(program: str, cleanup: ExitStack) -> None:
    create_certificate(["127.0.0.1"])
    subprocess.run([program, "secret", "new", "secret"], check=True, capture_output=True)
    operator = Operator(program, free_address())
    container = start_node(program, operator.address, cleanup)
    operator.wait_for("/readyz")
    operator.write(dict.fromkeys(KEYS, OLD))
    token = operator.create_token("shop", "--read=flags/", "--write=services/")
    environment = os.environ | client_environment([operator.address], token)
    applications = []
    for index, language in enumerate(LANGUAGES):
        command = [*application_commands(program)[language], f"services/{index}", "127.0.0.1:8080", "30"]
        command += ["flags/"] * MIRRORS_PER_PROCESS
        applications.append(subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        cleanup.callback(applications[-1].kill)
        wait_for_mirrors(applications[-1:], [OLD, OLD])
    print("crowd: all mirrors have loaded", flush=True)

    for application in applications:
        application.send_signal(signal.SIGSTOP)
    docker("kill", container)
    docker("wait", container)
    docker("start", container)
    operator.wait_for("/readyz")
    operator.write({KEYS[0]: None, KEYS[-1]: NEW, "flags/added": NEW})
    started = time.monotonic()
    for application in applications:
        application.send_signal(signal.SIGCONT)
    wait_for_mirrors(applications, [None, NEW])
    seconds = time.monotonic() - started
    operator.write({KEYS[-1]: OLD})
    wait_for_mirrors(applications, [None, OLD])
    print(f"ok    crowd: all mirrors recover in {seconds:.1f} s; the node peaks at {peak_mebibytes(container):.0f} MiB")


def main() -> None:
    if len(sys.argv) != 2:
        sys.exit(__doc__)
    program = str(Path(sys.argv[1]).resolve())
    # The alarm interrupts a wait for an application that hangs.
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    signal.alarm(3 * TIMEOUT)
    with tempfile.TemporaryDirectory() as directory, ExitStack() as cleanup:
        os.chdir(directory)
        check(program, cleanup)


if __name__ == "__main__":
    main()
