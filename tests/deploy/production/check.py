"""Usage: check.py PACKAGE. Runs docs/operate/production.md as printed, and checks the result of each section."""

import re
import shutil
import signal
import sys
from contextlib import ExitStack
from pathlib import Path

from hosts import Host, Shell, create_network, wait_until

ROOT = Path(__file__).resolve().parents[3]
SETUP_COMMANDS_MAX = 12

GARAGE_SETTINGS = f"""
metadata_dir = "/srv/garage/meta"
data_dir = "/srv/garage/data"
replication_factor = 1
rpc_bind_addr = "127.0.0.1:3901"
rpc_public_addr = "127.0.0.1:3901"
rpc_secret = "{"ab" * 32}"
[s3_api]
s3_region = "garage"
api_bind_addr = "0.0.0.0:3900"
"""

WRITER = """
. cluster/client.env
until [ -e stop ]; do
  for host in a b c; do
    key=shop/load/$((++count))
    mangrove put $key x --w quorum --timeout 20s --token-file shop.token --endpoint https://$host.example:7710
    echo $key >>written
    sleep 0.1
  done
done
touch stopped
"""


def read_blocks() -> list[tuple[str, str]]:
    """Returns the page's code blocks in order, each with its heading."""
    blocks, heading = [], ""
    page = (ROOT / "docs/operate/production.md").read_text()
    for title, code in re.findall(r"^#+ ([^\n]+)$|^```\w*\n(.*?)^```$", page, re.MULTILINE | re.DOTALL):
        heading = title or heading
        if code:
            blocks.append((heading, code))
    return blocks


class Trial:
    def __init__(self, cleanup: ExitStack) -> None:
        network = create_network(cleanup)
        self.hosts = [Host(name, network, cleanup) for name in ["a", "b", "c", "web-1", "web-2", "admin", "d"]]
        *self.members, self.follower, self.agent, self.admin, self.spare = self.hosts
        self.s3 = Host("s3", network, cleanup)
        self.shell = Shell(self.admin, cleanup)
        self.blocks = read_blocks()

    def next_block(self, expected_heading: str) -> str:
        heading, code = self.blocks.pop(0)
        assert heading == expected_heading, f"the page continues with {heading!r}: change this test, too"
        return code

    def run_section(self, heading: str) -> str:
        output = self.shell.run(self.next_block(heading))
        print(f"## {heading}\n{output}", flush=True)
        return output

    def as_admin(self, script: str) -> str:
        return self.admin.run(f". cluster/client.env; {script}")

    def wait_for_members(self) -> None:
        def check() -> None:
            for host in self.members:
                status = self.as_admin(
                    f"export MANGROVE_ENDPOINTS=https://{host.name}:7710; mangrove health; mangrove status"
                )
                assert f"all {len(self.members)} roots are equal" in status, status

        wait_until(check)

    def check_delivery(self, value: str) -> None:
        """Checks that a key reaches the follower, and that both agents install a revision and report it."""
        self.as_admin(
            f"mangrove put probe {value}; mkdir -p web; echo {value} >web/file; mangrove bundle publish web web"
        )
        read = "mangrove get probe --endpoint http://127.0.0.1:7710"
        self.follower.wait_for(f"{read} --token-file /etc/mangrove/node/follower.access | grep -x {value}")
        self.follower.wait_for(f"{read} 2>&1 | grep -e --open-prefix")
        for host in [self.follower, self.agent]:
            host.wait_for(f"grep -x {value} /var/lib/mangrove-bundles/web/current/file")
        wait_until(lambda: self.as_admin("mangrove bundle status web | grep '2 current'"))

    def install(self, package: Path) -> None:
        self.admin.run("ssh-keygen -q -t ed25519 -N '' -f ~/.ssh/id_ed25519")
        for host in self.hosts:
            host.run("mkdir -p ~/.ssh; cat >~/.ssh/authorized_keys", self.admin.run("cat ~/.ssh/id_ed25519.pub"))
            self.admin.run(f"echo {host.name} {host.run('cat /etc/ssh/ssh_host_ed25519_key.pub')} >>~/.ssh/known_hosts")
            host.upload(package, "/srv/mangrove.deb")
            if host is not self.spare:
                host.run("dpkg -i mangrove.deb")
        self.spare.upload(ROOT / "deploy", "/srv/deploy")
        self.spare.run("dpkg-deb -x mangrove.deb package; deploy/systemd/install package/usr/bin/mangrove")

    def set_up(self) -> None:
        assert "all 3 roots are equal" in self.run_section("Start the members")
        self.run_section("Add a follower or an agent")
        self.wait_for_members()
        commands = self.shell.history()
        print(f"the set-up took {len(commands)} commands")
        assert 0 < len(commands) <= SETUP_COMMANDS_MAX, commands
        self.run_section("An agent without a follower")
        self.run_section("Connect an application")
        self.check_delivery("first")
        for host in self.members:
            url = f"https://{host.name}:7710/v1/kv/probe"
            assert self.admin.run(f"curl -so /dev/null -w '%{{http_code}}' --cacert cluster/ca.crt {url}") == "401"
            host.run("systemctl is-active mangrove-export.timer; . /etc/mangrove/node/client.env; mangrove status")
            for path in ["/etc/mangrove/node/secret", "/run/mangrove/secret"]:
                host.run(f"test -s {path}; runuser -u nobody -- test ! -r {path}")

    def start_garage(self, settings: str) -> None:
        self.s3.upload(Path(shutil.which("garage") or "garage"), "/usr/bin/garage")
        self.s3.run("cat >/etc/garage.toml; systemd-run --unit garage garage server", GARAGE_SETTINGS)
        self.s3.wait_for("garage status")
        self.s3.run(
            "garage layout assign -z test -c 1G $(garage node id -q | cut -d@ -f1); garage layout apply --version 1"
        )
        self.s3.run(f"{settings}garage key import --yes -n backup $AWS_ACCESS_KEY_ID $AWS_SECRET_ACCESS_KEY")
        self.s3.run("garage bucket create mangrove; garage bucket allow mangrove --read --write --key backup")

    def back_up(self) -> None:
        settings = self.next_block("Back up")
        self.start_garage(settings)
        self.admin.run("cat >cluster/export.env", settings)
        self.run_section("Back up")
        self.as_admin("mangrove put shop/state ruined --w all")
        assert "shop/state" in self.run_section("Try a restore")
        self.as_admin("mangrove import restored/var/backups/mangrove/* --restore --yes")
        assert self.as_admin("mangrove get shop/state --r all") == "open"
        self.admin.run(
            "set -a; . cluster/export.env; RESTIC_PASSWORD=wrong restic snapshots 2>&1 | grep 'wrong password'"
        )
        # The timer catches up on a night that it has missed.
        self.members[1].run("""
            systemctl stop mangrove-export.timer
            touch -d '3 days ago' /var/lib/systemd/timers/stamp-mangrove-export.timer
            mkdir /run/systemd/system/mangrove-export.timer.d
            printf '[Timer]\\nRandomizedDelaySec=0\\n' >/run/systemd/system/mangrove-export.timer.d/now.conf
            systemctl daemon-reload; systemctl start mangrove-export.timer""")
        self.members[1].wait_for("ls /var/backups/mangrove/*Z.mangrove")

    def process_ids(self) -> list[str]:
        return [host.run("systemctl show -p MainPID mangrove mangrove-bundle@web") for host in self.hosts]

    def wait_until_refused(self, token_file: str) -> None:
        for host in self.members:
            command = f"mangrove get probe --token-file {token_file} --endpoint https://{host.name}:7710"
            self.admin.wait_for(f". cluster/client.env; {command} 2>&1 | grep -E 'revoked|different cluster secret'")

    def rotate(self) -> None:
        process_ids = self.process_ids()
        self.admin.run("cp -r cluster before; cp web-1.access before/")
        self.admin.run("cat >writer; systemd-run --unit mangrove-writer --same-dir bash -e writer", WRITER)
        self.admin.wait_for("test -s written")

        self.run_section("Certificates")
        for host in self.members:
            self.admin.run(f"! cmp {{before,cluster}}/{host.name}/http.crt")
            strict = f"-CAfile before/ca.crt -x509_strict -verify_return_error -verify_hostname {host.name}"
            served = f"openssl s_client {strict} {host.name}:7710 >served; openssl x509 -in served"
            self.admin.wait_for(f"{served} | cmp - cluster/{host.name}/http.crt")
        rotate_token = self.next_block("A token")
        self.shell.run(rotate_token)
        self.admin.run("mangrove get probe --token-file before/web-1.access")
        # A second rotation ends the overlap, so that the follower and its agent must read their file again.
        self.shell.run(rotate_token.replace("--overlap 24h", "--overlap 0s"))
        progress = self.run_section("The secret")
        assert re.findall(r"secret rotation: step (.) of 3 is done", progress) == ["1", "2"]
        self.wait_until_refused("before/secret")
        self.wait_until_refused("before/web-1.access")
        assert "secret rotation" not in self.as_admin("mangrove status")

        self.admin.run("systemctl is-active mangrove-writer; touch stop")
        self.admin.wait_for("test -e stopped")
        self.wait_for_members()
        self.as_admin("mangrove export --dir load --prefix shop/load/")
        count = self.admin.run("wc -l <written")
        assert self.admin.run("ls load | wc -l") == count
        self.check_delivery("rotated")
        self.members[0].run("systemctl start mangrove-export")
        assert self.process_ids() == process_ids
        print(f"all {count} quorum writes succeeded during the rotations, and nothing restarted")

    def grow(self) -> None:
        # The unit refuses a folder that was copied one level too deep.
        self.admin.run("scp -r cluster/a.example root@d.example:/etc/mangrove/node/")
        self.spare.run("! systemctl start mangrove")
        self.spare.run("systemctl stop mangrove; rm -r /etc/mangrove/node/a.example")
        self.run_section("Add a member")
        self.members.append(self.spare)
        self.wait_for_members()
        assert not self.blocks, f"the test does not run {self.blocks}"

    def lose_disk(self) -> None:
        """Starts an empty member while the others are down, and then lets it join again."""
        for host in self.members:
            host.run("systemctl stop mangrove")
        emptied, survivor, *others = self.members
        emptied.run("find /var/lib/mangrove/ -mindepth 1 -delete; systemctl start mangrove; sleep 15")
        self.as_admin(f"mangrove health --endpoint https://{emptied.name}:7710 2>&1 | grep 'not ready'")
        # The export of a member that is cut off must not replace a good one.
        survivor.run("systemctl start mangrove; echo EXPORT_KEEP=1 >/etc/mangrove/export.env")
        wait_until(lambda: self.as_admin(f"mangrove health --endpoint https://{survivor.name}:7710"))
        exports = set(survivor.run("ls /var/backups/mangrove").split())
        survivor.run("! systemctl start mangrove-export")
        assert exports < set(survivor.run("ls /var/backups/mangrove").split())
        for host in others:
            host.run("systemctl start mangrove")
        self.wait_for_members()
        assert self.as_admin(f"mangrove get shop/state --endpoint https://{emptied.name}:7710") == "open"

    def reinstall_and_reboot(self) -> None:
        for host in [self.members[1], self.follower, self.agent]:
            host.run("dpkg -i mangrove.deb")
            if host is not self.agent:
                host.run("systemctl is-active mangrove")
            host.reboot()
        self.wait_for_members()
        self.check_delivery("rebooted")
        self.agent.run("test ! -e /var/lib/mangrove; ! systemctl is-active mangrove")
        # The unit also works without any file in /etc/mangrove/node.
        self.admin.run("systemctl start mangrove")
        self.admin.wait_for("mangrove health")
        self.admin.run("dpkg --purge mangrove; test ! -e /etc/mangrove")

    def rebuild_after_total_loss(self) -> None:
        """Checks that an empty cluster on the same host prunes its own snapshots, but not those of the lost cluster."""
        host = self.members[0]

        def list_snapshots() -> set[str]:
            return set(host.run("set -a; . /etc/mangrove/export.env; restic list snapshots --quiet").split())

        before = list_snapshots()
        for member in self.members:
            member.run("systemctl stop mangrove")
        host.run("""
            find /var/lib/mangrove/ /var/backups/mangrove /etc/mangrove/node -mindepth 1 -delete
            echo RESTIC_KEEP=--keep-last=1 >>/etc/mangrove/export.env
            mangrove init --hosts a.example new; cp new/a.example/* /etc/mangrove/node/
            systemctl start mangrove; . new/client.env; mangrove status --wait 1m
            systemctl start mangrove-export; systemctl start mangrove-export""")
        after = list_snapshots()
        assert before and before < after and len(after - before) == 1, (before, after)


def main() -> None:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with ExitStack() as cleanup:
        trial = Trial(cleanup)
        try:
            trial.install(Path(sys.argv[1]))
            trial.set_up()
            trial.back_up()
            trial.rotate()
            trial.grow()
            trial.lose_disk()
            trial.reinstall_and_reboot()
            trial.rebuild_after_total_loss()
        except Exception:
            for host in trial.hosts:
                print(f"## {host.name}\n", host.run("journalctl --no-pager -o cat -n 20 -u 'mangrove*' || true"))
            raise
    print("the production page runs as printed")


if __name__ == "__main__":
    main()
