"""Keeps three applications running through the maintenance of a cluster's lifetime."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import mangrove
from servers import WAIT_TIMEOUT, Cluster, WebServer, read_example, spawn, wait_until

HERE = Path(__file__).parent
SERVICES = ["services/asyncio", "services/node", "services/shop/a5"]


def test_applications_outlive_token_certificate_and_members(cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3, secure=True, flags="--catalogue-prefix services/ --drain-time 1s")
    cluster.run("mangrove token new app --read flags/ --read services/ --write services/ --access-file app.access")
    (tmp_path / "gunicorn.conf.py").write_text(read_example("build/discovery.md", "gunicorn.conf.py"))
    applications = [
        WebServer(cleanup, command, HERE, {"MANGROVE_TOKEN_FILE": str(tmp_path / "app.access")})
        for command in (
            "uvicorn --no-access-log --fd {fd} flags_api:app",
            f"gunicorn --no-control-socket -c {tmp_path}/gunicorn.conf.py --bind fd://{{fd}} flags_app",
            "node flags_app.mjs {fd}",
        )
    ]
    pids = [application.get()["pid"] for application in applications]
    flags: list[str] = []

    def admin() -> mangrove.Client:
        settings = cluster.environment
        return mangrove.Client(settings["MANGROVE_ENDPOINTS"], token_file=tmp_path / "secret", ca=tmp_path / "ca.crt")

    def announce(step: str) -> None:
        flags.append(f"flags/{step}")
        admin().put(flags[-1], "on", w="quorum")
        wait_until(lambda: all(sorted(each.get()["flags"]) == sorted(flags) for each in applications))

    def observe() -> None:
        while not finished.wait(0.2):
            assert list(admin().keys("services/")) == SERVICES, f"a service was missing after {flags}"

    wait_until(lambda: all(list(client.keys("services/")) == SERVICES for client in cluster.clients))
    finished = threading.Event()
    observer = cleanup.enter_context(ThreadPoolExecutor()).submit(observe)
    cleanup.callback(finished.set)

    cluster.run("mangrove token rotate app --overlap 2s --access-file app.access")
    announce("rotation")
    cluster.issue_certificate()
    announce("renewal")
    for i in range(3):
        cluster.nodes[i].terminate()
        cluster.nodes[i].wait(WAIT_TIMEOUT)
        announce(f"stop-{i}")
        cluster.nodes[i] = spawn(cleanup, cluster.commands[i], tmp_path)
        wait_until(lambda i=i: cluster.is_serving(i))  # type: ignore[misc]
    for _ in range(3):
        cluster.add_member()
    # The applications learn the new addresses only from their access file.
    cluster.environment["MANGROVE_ENDPOINTS"] = ",".join(cluster.urls[3:])
    cluster.run("mangrove token rotate app --overlap 1h --access-file app.access")
    for i in range(3):
        cluster.run(f"mangrove leave --node n{i} --yes")
        assert cluster.nodes[i].wait(WAIT_TIMEOUT) == 0
        announce(f"leave-{i}")

    def expiries() -> set[object]:
        return {(entry.key, entry.expires) for entry in admin().list("services/")}

    before = expiries()
    wait_until(lambda: before.isdisjoint(expiries()))
    finished.set()
    observer.result()
    reports = [application.get() for application in applications]
    assert [report["pid"] for report in reports] == pids
    assert [set(report["changed"]) for report in reports] == [set(flags)] * 3
