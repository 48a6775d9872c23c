"""Tests whole programs that use the installed packages."""

import os
import re
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import urllib3

from servers import WAIT_TIMEOUT, Balancer, Cluster, WebServer, reserve_port, text, wait_until

HERE = Path(__file__).parent


def test_gunicorn_workers_have_live_mirrors_and_keep_the_registration(cleanup: ExitStack, tmp_path: Path) -> None:
    node = Cluster(cleanup, tmp_path, 1, secure=True)
    kv = node.clients[0]
    kv.put("flags/a", "old")
    listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
    arguments = f"-m gunicorn --preload --no-control-socket --workers 2 --bind fd://{listener.fileno()} forking_app"
    server = subprocess.Popen(
        [sys.executable, *arguments.split()], cwd=HERE, env=os.environ | node.environment, pass_fds=[listener.fileno()]
    )
    cleanup.enter_context(server)
    cleanup.callback(server.terminate)
    replies: list[Any] = []

    def workers_that_saw(flag: str) -> set[int]:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        replies.append(urllib3.request("GET", url, timeout=WAIT_TIMEOUT, retries=False).json())
        return {reply["pid"] for reply in replies if reply["flag"] == flag}

    wait_until(lambda: len(workers_that_saw("old")) == 2)
    kv.put("flags/a", "new")
    wait_until(lambda: len(workers_that_saw("new")) == 2)
    workers = workers_that_saw("new")
    for pid in workers:
        os.kill(pid, signal.SIGTERM)
    wait_until(lambda: not any(Path(f"/proc/{pid}").exists() for pid in workers))
    kv.put("flags/a", "newest")
    wait_until(lambda: len(workers_that_saw("newest")) == 2)
    assert [reply["hits"] for reply in replies] == list(range(1, len(replies) + 1))
    assert text(kv, "services/web") == "here"
    server.terminate()
    assert server.wait(WAIT_TIMEOUT) == 0
    assert kv.get("services/web") is None


@pytest.mark.parametrize("secure", [False, True])
def test_typescript_program_runs_and_exits(cleanup: ExitStack, tmp_path: Path, secure: bool) -> None:
    node = Cluster(cleanup, tmp_path, 1, secure)
    output = subprocess.check_output(
        ["node", HERE / "usage.mjs"], env=os.environ | node.environment, text=True, timeout=WAIT_TIMEOUT
    )
    mirror = '[[["usage/a","on"]],["usage/a"],["on"],1,false,2]'
    assert output.split() == [mirror, "on", "key-empty", "TypeError", "true", "true"]


@pytest.mark.parametrize("flags", [[], ["--no-experimental-require-module"]])
def test_commonjs_program_runs_logs_and_exits(cleanup: ExitStack, tmp_path: Path, flags: list[str]) -> None:
    # A version that lacks the flag cannot require an ES module anyway.
    flags = [flag for flag in flags if subprocess.run(["node", flag, "-e", ""], check=False).returncode == 0]
    environment = os.environ | Cluster(cleanup, tmp_path, 1, secure=True).environment
    command = ["node", *flags, str(HERE / "usage.cjs")]
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WAIT_TIMEOUT, check=True)
    assert "Map(2) { 'a' => 1, 'usage/limit' => 5 }" in result.stdout
    assert result.stdout.endswith("}\nreset\nput\ncancelled\ntrue\n")
    assert re.fullmatch('mangrove: The mirror of "usage/limit" cannot decode .*\n', result.stderr)


@pytest.mark.parametrize("command", [[sys.executable, "program.py"], ["node", "program.mjs"]], ids=["py", "js"])
def test_program_for_the_first_version_runs_unchanged(cleanup: ExitStack, tmp_path: Path, command: list[str]) -> None:
    environment = os.environ | Cluster(cleanup, tmp_path, 1, secure=True).environment
    # That version ignored the token file.
    environment |= {"MANGROVE_TOKEN_FILE": "missing", "UNREACHABLE": f"127.0.0.1:{reserve_port(cleanup)}"}
    output = subprocess.check_output(
        command, cwd=HERE / "released", env=environment, stderr=subprocess.STDOUT, text=True, timeout=WAIT_TIMEOUT
    )
    assert output == "done\n"


def test_child_under_gevent_leaves_the_events_of_its_parent_alone(node: Cluster, key: str) -> None:
    command = [sys.executable, str(HERE / "gevent_fork.py"), key]
    output = subprocess.check_output(command, env=os.environ | node.environment, stderr=subprocess.STDOUT, text=True)
    assert output == "new new\n" * 2


def test_preloaded_gevent_workers_follow_a_change(cleanup: ExitStack, tmp_path: Path) -> None:
    node = Cluster(cleanup, tmp_path, 1)
    (tmp_path / "patch.py").write_text("from gevent import monkey; monkey.patch_all()")
    command = f"gunicorn --preload --no-control-socket -k gevent -w 2 -c {tmp_path}/patch.py -b fd://{{fd}} flags_app"
    server = WebServer(cleanup, command, HERE, node.environment)
    server.get()
    node.clients[0].put("flags/a", "on")
    workers: set[int] = set()
    while len(workers) < 2:
        if (report := server.get())["flags"] == {"flags/a": "on"} and report["changed"] == ["flags/a"]:
            workers.add(report["pid"])


def test_frozen_python_process_knows_that_its_mirror_is_stale(node: Cluster) -> None:
    code = """if True:
        import ctypes, sys, mangrove
        mirror = mangrove.Client().mirror("ready")
        # This call holds the interpreter's lock, so the mirror's thread cannot run before the next line.
        sys.setswitchinterval(1000)
        ctypes.PyDLL(None).sleep(6)
        print(f"{mirror.stale} {mirror}")
    """
    output = subprocess.check_output([sys.executable, "-c", code], env=os.environ | node.environment, text=True)
    assert output == "True <Mirror of 'ready', stale=True: {'ready': ''}>\n"


def test_javascript_abandons_its_connection_attempt(node: Cluster, cleanup: ExitStack) -> None:
    machine = Balancer(cleanup, *node.ports)
    machine.turn_off()
    code = """
        import { Client } from "mangrove-client";
        await new Client().get("ready");
        // The probe of the dead endpoint ends before this timer.
        await new Promise((resolve) => setTimeout(resolve, 4000));
        console.log(process.getActiveResourcesInfo().filter((name) => /Connect|TCP/.test(name)));
    """
    environment = os.environ | {"MANGROVE_ENDPOINTS": f"{machine.url},{node.urls[0]}"}
    assert subprocess.check_output(["node", "--input-type=module", "-e", code], cwd=HERE, env=environment) == b"[]\n"


def test_python_needs_aiohttp_only_for_the_asyncio_client(node: Cluster) -> None:
    code = "import sys; sys.modules['aiohttp'] = None; import mangrove; print(mangrove.Client().get('ready').key)"
    command = [sys.executable, "-c", f"{code}; mangrove.AsyncClient()"]
    result = subprocess.run(command, env=os.environ | node.environment, capture_output=True, text=True, check=False)
    assert result.stdout == "ready\n" and "[asyncio]" in result.stderr
