"""Runs the recipes in docs/build/ that need other programs, as they are printed, and checks what they promise.

    tests/cluster/regions/wan sandbox python3 tests/deploy/applications/recipes.py PROGRAM

The sandbox provides the printed ports, and ends the processes. The PATH must have curl, prometheus, promtool,
redis-cli, traefik, and a python3 with the client. A command that ends with `&` keeps running, and any other is repeated
until its output matches the page.
"""

import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

DOCS = Path(__file__).resolve().parents[3] / "docs/build"
# The first page starts the nodes that the others use.
PAGES = ("discovery.md", "redis.md")
DIRECTIVE = "not run: tests/deploy/applications/recipes.py runs it"
BLOCK = re.compile(r"^<!-- ([^\n]*) -->\n```\w*\n(.*?)^```$", re.MULTILINE | re.DOTALL)
TIMEOUT = 120
TARGETS = "curl -s http://127.0.0.1:9090/api/v1/targets | grep -o '\"scrapeUrl[^,]*'"
TWO_VISITS = "curl -s -H 'Host: shop.example' http://127.0.0.1:8000/ http://127.0.0.1:8000/ | sort"


def run(command: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["bash", "-c", command], capture_output=True, text=True, timeout=TIMEOUT, check=False)


def expect(command: str, expected: str = "...") -> None:
    pattern = re.compile(".*".join(map(re.escape, expected.strip().split("..."))), re.DOTALL)
    deadline = time.monotonic() + TIMEOUT
    while (result := run(command)).returncode or not pattern.fullmatch(result.stdout.strip()):
        assert time.monotonic() < deadline, f"expected {expected!r}, but got {result}"
        time.sleep(0.5)


class Jobs:
    """The commands that run in the background."""

    def __init__(self) -> None:
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, command: str) -> None:
        with open(f"{command.split()[0]}.log", "a") as log:
            self.processes[command] = subprocess.Popen(["bash", "-c", f"exec {command}"], stdout=log, stderr=log)

    def stop(self, word: str, stop_signal: signal.Signals) -> None:
        (process,) = (process for command, process in self.processes.items() if word in command)
        process.send_signal(stop_signal)
        process.wait(TIMEOUT)


def run_page(page: Path, jobs: Jobs) -> None:
    blocks = BLOCK.findall(page.read_text())
    assert DIRECTIVE in dict(blocks), f"{page} has no command"
    for directive, text in blocks:
        if directive.startswith("file "):
            Path(directive.removeprefix("file ")).write_text(text)
        elif directive == DIRECTIVE:
            for step in f"\n{text}".split("\n$ ")[1:]:
                command, _, expected = step.partition("\n")
                print(f"$ {command}", flush=True)
                if command.endswith("&"):
                    jobs.start(command.removesuffix("&"))
                else:
                    expect(command, expected)


def check_consumers_follow_instances(jobs: Jobs) -> None:
    jobs.stop("services/web/a6", signal.SIGTERM)
    assert run("mangrove list services/web/").stdout == "services/web/a5\n"
    jobs.start("python3 web.py traefik/http/services/shop/loadbalancer/servers/a8/url 8008")
    expect(TWO_VISITS, "web_port 8007\nweb_port 8008")
    jobs.stop("servers/a7", signal.SIGINT)
    expect(TWO_VISITS, "web_port 8008\nweb_port 8008")
    expect(TARGETS, '"scrapeUrl":"http://127.0.0.1:8005/metrics"')


def main() -> None:
    if len(sys.argv) != 2 or "WAN_SANDBOX" not in os.environ:
        sys.exit(__doc__)
    os.environ["PATH"] = f"{Path(sys.argv[1]).resolve().parent}:{os.environ['PATH']}"
    # A shell starts background jobs with SIGINT ignored, and the instances would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # The files vanish with the sandbox.
    expect("mount -t tmpfs tmpfs /var/lib")
    os.chdir(tempfile.mkdtemp(dir="/var/lib"))
    jobs = Jobs()
    try:
        for page in PAGES:
            run_page(DOCS / page, jobs)
        check_consumers_follow_instances(jobs)
    except Exception:
        print(run("tail -n 20 ./*.log").stdout, file=sys.stderr)
        raise
    print("ok    recipes")


if __name__ == "__main__":
    main()
