"""Tests whole programs that use the installed packages."""

import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
import urllib3

from servers import WAIT_TIMEOUT, Cluster, text, wait_until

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
    assert output.split() == ['[[["usage/a","on"]],["usage/a"],["on"],1,false,2]', "on", "key-empty", "TypeError"]
