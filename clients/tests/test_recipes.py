"""Runs the manual's recipes for web frameworks and browsers."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest
import urllib3

from servers import WAIT_TIMEOUT, Balancer, Cluster, WebServer, read_example, read_page, reserve_port, spawn, wait_until

HERE = Path(__file__).parent


def test_fastapi_starts_offline_catches_up_and_deregisters(cleanup: ExitStack, tmp_path: Path) -> None:
    node = Cluster(cleanup, tmp_path, 1)
    kv, machine = node.clients[0], Balancer(cleanup, *node.ports)
    kv.put("flags/limit", "20")
    machine.turn_off()
    (tmp_path / "api.py").write_text(read_example("build/clients.md", "api.py"))
    server = WebServer(cleanup, "uvicorn --fd {fd} api:app", tmp_path, {"MANGROVE_ENDPOINTS": machine.url})
    assert server.get() == {"limit": 10}
    machine.turn_on()
    wait_until(lambda: server.get() == {"limit": 20} and list(kv.keys("services/")))
    assert urllib3.request("POST", f"{server.url}/visits", timeout=WAIT_TIMEOUT).json() == 1
    server.stop()
    assert list(kv.keys("services/")) == []


def test_gunicorn_reloads_without_a_gap(cleanup: ExitStack, tmp_path: Path) -> None:
    node = Cluster(cleanup, tmp_path, 1)
    kv = node.clients[0]
    (tmp_path / "gunicorn.conf.py").write_text(read_example("build/discovery.md", "gunicorn.conf.py"))
    command = f"gunicorn --no-control-socket -c {tmp_path}/gunicorn.conf.py --bind fd://{{fd}} flags_app"
    server = WebServer(cleanup, command, HERE, node.environment)
    worker = server.get()["pid"]
    assert list(kv.keys("services/")) == ["services/shop/a5"]
    with kv.watch("services/") as watch:
        server.process.send_signal(signal.SIGHUP)
        wait_until(lambda: not Path(f"/proc/{worker}").exists() and server.get())
        kv.put("services/~reloaded", "")
        server.stop()
        events = (event for event in watch if event.type == "delete" or event.key.endswith("reloaded"))
        assert [next(events).key for _ in range(2)] == ["services/~reloaded", "services/shop/a5"]


@pytest.mark.parametrize("framework", ["django", "flask"])
def test_session_is_served_by_an_offline_follower(cleanup: ExitStack, tmp_path: Path, framework: str) -> None:
    member = Cluster(cleanup, tmp_path, 1, flags="--followers-max 1")
    http, redis = (f"127.0.0.1:{reserve_port(cleanup)}" for _ in range(2))
    spawn(
        cleanup,
        f"mangrove serve --name f --data-dir f --follow {member.urls[0]} --http {http} --redis {redis}".split(),
        tmp_path,
    )
    wait_until(lambda: subprocess.run(["mangrove", "health", "--endpoint", http], check=False).returncode == 0)
    (tmp_path / f"{framework}_sessions.py").write_text(read_example("build/recipes.md", f"{framework}_sessions.py"))
    command = [sys.executable, str(HERE / "session_site.py"), framework, f"redis://{redis}/1?socket_timeout=30"]
    environment = os.environ | {"PYTHONPATH": str(tmp_path)}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as site:
        assert site.stdin and site.stdout
        print(file=site.stdin, flush=True)
        assert site.stdout.readline() == "200 ada True\n"
        member.nodes[0].kill()
        member.nodes[0].wait()
        assert site.communicate("\n")[0] == "200 ada False\n"


def test_cors_recipe_allows_all_that_the_client_sends_and_reads(node: Cluster, key: str) -> None:
    script = ["node", str(HERE / "headers.mjs"), key]
    used = json.loads(subprocess.check_output(script, env=os.environ | node.environment, timeout=WAIT_TIMEOUT))
    recipe = dict(re.findall(r'add_header Access-Control-(\S+) "([^"]*)"', read_page("reference/proxies.md")))
    assert {"Last-Event-ID", "Mangrove-Majority"} <= set(used["Allow-Headers"])
    for name, values in used.items():
        # A browser always exposes the first, and handles the second itself.
        assert set(values) - {"Content-Type", "Connection"} <= set(recipe[name].split(", ")), name
