"""Tests token files and access files, and their replacement while a client runs."""

import shutil
import textwrap
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

import mangrove
from servers import CERTIFICATE_COMMAND, Cluster, Connect, reserve_port, spawn, text, wait_until


@pytest.fixture(scope="module")
def secure(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with ExitStack() as stack:
        yield Cluster(stack, tmp_path_factory.mktemp("secure"), 1, secure=True)


@pytest.fixture
def access(secure: Cluster, tmp_path: Path, key: str) -> Path:
    """Returns an access file for the keys below `key`."""
    secure.run(f"mangrove token new t{key} --read {key} --write {key} --access-file {tmp_path}/access")
    return tmp_path / "access"


def test_cluster_secret_gives_the_operator_token(
    connect: Connect, secure: Cluster, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    # These are the variables of `client.env`.
    for name, value in (secure.environment | {"MANGROVE_TOKEN": ""}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("MANGROVE_TOKEN_FILE", str(secure.directory / "secret"))
    connect().put(key, "")
    monkeypatch.setenv("MANGROVE_TOKEN", secure.run(f"mangrove token new t{key}"))
    with pytest.raises(mangrove.AccessDeniedError, match="forbidden"):
        connect().put(key, "")


def test_access_file_supplies_only_defaults(
    connect: Connect, access: Path, cleanup: ExitStack, monkeypatch: pytest.MonkeyPatch, key: str
) -> None:
    monkeypatch.setenv("MANGROVE_TOKEN_FILE", str(access))
    connect().put(key, "")
    monkeypatch.setenv("MANGROVE_ENDPOINTS", f"127.0.0.1:{reserve_port(cleanup)}")
    with pytest.raises(mangrove.UnavailableError):
        connect(timeout=0.2).get(key)


def test_files_may_be_saved_in_other_ways(connect: Connect, secure: Cluster, access: Path, key: str) -> None:
    ca, secret = access.with_name("ca"), access.with_name("secret")
    originals = {access: access.read_text()} | {
        path: (secure.directory / name).read_text() for path, name in ((ca, "ca.crt"), (secret, "secret"))
    }
    for path, original in originals.items():
        path.write_text("\ufeff" + textwrap.indent(original, "  "), "utf-8", newline="\r\n")
    connect(token_file=str(access)).put(key, "saved")
    assert text(connect(endpoints=secure.urls, token_file=str(secret), ca=str(ca)), key) == "saved"
    for encoding in "utf-16", "latin-1":
        access.write_text("# café\n" + originals[access], encoding)
        with pytest.raises(ValueError, match=f"{access.name} is not valid UTF-8"):
            connect(token_file=str(access)).get(key)


def test_unusable_file_is_named_but_not_quoted(connect: Connect, secure: Cluster, access: Path) -> None:
    secret, bad = (secure.directory / "secret").read_text().strip(), access.with_name("bad")
    altered = secret[:-20] + secret[-20:].swapcase()
    for option, content, words in [
        ("token_file", "\n", "neither one token"),
        ("token_file", "x" * (5 << 20), "too large"),
        ("token_file", access.read_text()[:-5], "truncated"),
        ("token_file", secret[:-1], "truncated"),
        ("token_file", altered, "altered"),
        ("ca", secret, "no certificate"),
    ]:
        bad.write_text(content)
        with pytest.raises(ValueError, match=words) as caught:
            connect(endpoints=secure.urls, **{option: str(bad)}).get("a")
        assert str(bad) in str(caught.value) and content[-30:] not in str(caught.value)


def test_running_client_follows_a_rotation(
    connect: Connect, secure: Cluster, access: Path, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    kv, admin = connect(token_file=str(access)), secure.clients[0]
    with kv.mirror(key) as mirror, kv.register(f"{key}/me", "", ttl=3) as registration:
        old = mangrove.Client(token_file=shutil.copy(access, access.with_name("old")))
        secure.run(f"mangrove token rotate t{key} --overlap 2s --access-file {access}")

        def has_old_token_ended() -> bool:
            # No request fails meanwhile.
            kv.increment(f"{key}/count")
            with suppress(mangrove.AccessDeniedError):
                return old.get(f"{key}/count") is None
            return True

        wait_until(has_old_token_ended)
        # The watch ends within seconds after its token.
        wait_until(lambda: "The mirror" in caplog.text)
        admin.put(f"{key}/flag", "new")
        wait_until(lambda: mirror.get(f"{key}/flag") and not mirror.stale)
        # A renewal after the old token's end needs the new one.
        admin.delete(f"{key}/me")
        wait_until(lambda: admin.get(f"{key}/me") and registration.error is None)


@pytest.mark.parametrize("replaced", ["token", "certificates"])
def test_holder_and_waiter_of_a_lock_follow_a_rotation(
    connect: Connect, cleanup: ExitStack, tmp_path: Path, replaced: str
) -> None:
    node = Cluster(cleanup, tmp_path, 1, secure=True, mutual=True)
    node.run("mangrove token new app --read job --write job --access-file access")
    files = {"token_file": "access", "ca": "ca.crt", "cert": "web.crt", "key": "web.key"}
    options = {name: str(tmp_path / file) for name, file in files.items()}
    admin = mangrove.Client(**options | {"token_file": str(tmp_path / "secret")}, endpoints=node.urls)  # type: ignore[arg-type]
    lock = connect(**options).lock("job", ttl=30)
    with ThreadPoolExecutor() as pool, connect(**options) as kv:
        waiting = pool.submit(kv.lock, "job")
        wait_until(lambda: list(admin.keys("job#")))
        if replaced == "token":
            # The new token arrives only after the waiter's next request.
            node.run("mangrove token rotate app --overlap 0s --access-file next")
            time.sleep(5)
            (tmp_path / "next").replace(tmp_path / "access")
        else:
            node.nodes[0].kill()
            node.run(CERTIFICATE_COMMAND.format("ca"))
            node.issue_certificate()
            node.issue_client_certificate()
            spawn(cleanup, node.commands[0], tmp_path)
        taken = admin.get("job")
        wait_until(lambda: admin.get("job") != taken)
        assert lock.held and not waiting.done()
        lock.release()
        assert waiting.result().fence > lock.fence


def test_client_survives_a_damaged_file_and_moves_to_new_endpoints(
    connect: Connect, cleanup: ExitStack, tmp_path: Path, access: Path, key: str, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "old").mkdir()
    old, file = Cluster(cleanup, tmp_path / "old", 1, secure=True), tmp_path / "current"
    old.run(f"mangrove token new app --read --access-file {file}")
    kv = connect(token_file=str(file))
    with kv.mirror(key) as mirror:
        file.write_text(access.read_text()[:-5])
        old.nodes[0].kill()
        wait_until(lambda: "keeps its credentials" in caplog.text)
        # The new file has another endpoint, CA and token.
        file.write_text(access.read_text())
        kv.put(key, "moved")
        wait_until(lambda: mirror.get(key) == "moved")


def test_client_certificate_is_read_again(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    node, both = Cluster(cleanup, tmp_path, 1, secure=True, mutual=True), tmp_path / "both.pem"
    both.write_text((tmp_path / "node.crt").read_text() + (tmp_path / "node.key").read_text())
    kv = connect(endpoints=node.urls, token_file=f"{tmp_path}/secret", ca=f"{tmp_path}/ca.crt", cert=str(both))
    with pytest.raises(mangrove.UnavailableError):
        kv.get("ready", timeout=0.3)
    both.write_text((tmp_path / "web.crt").read_text() + (tmp_path / "web.key").read_text())
    assert kv.get("ready")
