"""Tests each operation against a healthy node."""

import inspect
import json
import time
from collections.abc import Callable
from contextlib import ExitStack
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import urllib3

import mangrove
from mangrove import Client
from servers import CERTIFICATE_COMMAND, Cluster, Connect, text, wait_until

AWKWARD_KEYS = [
    *b". .. a/../b ./a /a a/ a//b % %2e%2e %41 a+b ../+ ?&=#; a\\b __proto__".split(),
    *[b"a b", b"\0\r\n", b"\xff\xfe", b"\xe2\x82", b"\xed\xb2\x80", b"\xc0\xaf", b"\xc3\xc3\xa9", "\ufeffé💀".encode()],
]


def test_awkward_keys_survive_every_operation(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    node = Cluster(cleanup, tmp_path, 1)
    kv = connect(endpoints=node.urls)
    kv.delete("ready")
    expected = {key.decode(errors="surrogateescape"): key for key in sorted(AWKWARD_KEYS)}
    for key in AWKWARD_KEYS:
        kv.put(key, key)
        assert urllib3.request("GET", f"{node.urls[0]}/v1/kv?key=%{key.hex('%')}").data == key
    assert [(entry.key, entry.value) for entry in kv.list()] == list(expected.items())
    for name, key in expected.items():
        assert (entry := kv.get(name)) and (entry.key, entry.value) == (name, key)
        assert next(iter(kv.list(name))).key == name
    with kv.mirror("", binary=True) as mirror:
        assert mirror.snapshot() == expected
        for name in expected:
            kv.delete(name)
        wait_until(lambda: mirror.snapshot() == {})


def test_values_are_unchanged(kv: Client, key: str) -> None:
    values = [b"", bytes(range(256)) * 4096, "\ufeff\u2028\r\n\ndata: é💀".encode() * 20000]
    expected = {f"{key}/{i}": value for i, value in enumerate(values)}
    for name, value in expected.items():
        kv.put(name, value)
        assert (entry := kv.get(name)) and entry.value == value
    assert [entry.value for entry in kv.list(key)] == values
    with kv.mirror(key, binary=True) as binary, kv.mirror(key) as texts:
        assert binary.snapshot() == expected
        assert texts.snapshot() == {name: value.decode(errors="replace") for name, value in expected.items()}


def test_entry_has_its_metadata(kv: Client, key: str) -> None:
    assert kv.get(key) is None
    written = kv.put(key, "é", ttl=3600, content_type="text/x-flag", w="all")
    for entry in kv.get(key, r="quorum", context=written.context), *kv.list(key), *kv.siblings(key).entries:
        assert entry and (entry.text, entry.etag, entry.content_type) == ("é", written.etag, "text/x-flag")
        assert entry.expires and 3500 < entry.expires.timestamp() - time.time() < 3700


def test_listing_follows_pages(kv: Client, node: Cluster, key: str) -> None:
    operations = [{"op": "put", "key": f"{key}/%25%2B%FF{i:04}", "text": ""} for i in range(1100)]
    urllib3.request("POST", f"{node.urls[0]}/v1/batch", json={"operations": operations}, timeout=30)
    assert [entry.key for entry in kv.list(key)] == [f"{key}/%+\udcff{i:04}" for i in range(1100)]


def test_conditions_protect_a_value(kv: Client, key: str) -> None:
    first = kv.put(key, "1", if_none_match="*")
    with pytest.raises(mangrove.ConditionFailedError):
        kv.put(key, "2", if_none_match="*")
    second = kv.put(key, "2", if_match=first.etag)
    for outdated in first.etag, "", ():
        with pytest.raises(mangrove.ConditionFailedError):
            kv.delete(key, if_match=outdated)
    kv.delete(key, if_match=second.etag)
    assert kv.get(key) is None


def test_full_quota_refuses_values_but_not_deletes(kv: Client, node: Cluster, key: str) -> None:
    kv.put(key, "old")
    urllib3.request("PUT", f"{node.urls[0]}/v1/quotas?prefix={key}", json={"limit_bytes": 500}, timeout=30)
    with pytest.raises(mangrove.QuotaExceededError, match="of its quota of 500") as error:
        kv.put(key, "v" * 500)
    assert isinstance(error.value, mangrove.RejectedError)
    kv.delete(key)


def test_siblings_can_be_merged(kv: Client, key: str) -> None:
    assert kv.siblings(key).entries == []
    context = kv.put(key, "old").context
    assert [kv.put(key, value, context=context).siblings for value in "ab"] == [1, 2]
    read = kv.siblings(key)
    assert [entry.text for entry in read.entries] == ["b", "a"]
    assert kv.put(key, "ab", context=read.context, if_match=[entry.etag for entry in read.entries]).siblings == 1


def test_update_keeps_the_sibling_that_get_did_not_return(kv: Client, key: str) -> None:
    context = kv.siblings(key).context
    assert [kv.put(key, value, context=context).siblings for value in "ab"] == [1, 2]
    entry = kv.get(key)
    assert entry
    kv.put(key, entry.text + "c", context=entry.context)
    entry = kv.get(key)
    assert entry
    kv.put(key, entry.text + "d", if_match=entry.etag)
    assert [entry.text for entry in kv.siblings(key).entries] == ["bcd", "a"]


def test_counter_keeps_64_bits(kv: Client, key: str) -> None:
    assert (kv.increment(key), kv.increment(key, -3, ttl=3600)) == (1, -2)
    assert (entry := kv.get(key)) and entry.expires and json.loads(entry.text) == -2
    kv.put(key, str(2**63 - 2))
    assert kv.increment(key) == 2**63 - 1
    with pytest.raises(mangrove.RejectedError) as caught:
        kv.increment(key)
    assert (caught.value.type, caught.value.status) == ("counter-overflow", 409)


def test_bad_input_is_refused(kv: Client, connect: Connect, key: str) -> None:
    with pytest.raises(mangrove.RejectedError, match="key-empty"):
        kv.delete("")
    with pytest.raises(mangrove.RejectedError, match="bad-ttl"):
        kv.register(key, "", ttl=0)
    with pytest.raises(ValueError, match="Content-Type"):
        kv.put(key, "", content_type="a\nb")
    for endpoints in "", "7710", "ftp://127.0.0.1:1", "http://user:hidden@127.0.0.1:1":
        with pytest.raises(ValueError, match="endpoint") as caught:
            connect(endpoints=endpoints)
        assert "hidden" not in str(caught.value)


def test_watch_reports_changes_from_its_return_until_it_is_closed(kv: Client, key: str) -> None:
    kv.put(f"{key}/old", "")
    with kv.watch(key) as watch:
        changes = (event for event in watch if event.type in ("put", "delete", "reset"))
        kv.put(key, "new")
        assert (entry := next(changes).entry) and (entry.key, entry.text) == (key, "new")
        kv.delete(key)
        assert (event := next(changes)).type == "delete" and event.key == key
    assert list(changes) == []


def test_registration_is_renewed_until_it_is_closed(kv: Client, key: str) -> None:
    with kv.register(key, "here", ttl=6):
        assert (entry := kv.get(key)) and entry.expires
        kv.delete(key)
        wait_until(lambda: text(kv, key) == "here")
    time.sleep(2.5)
    assert kv.get(key) is None


def test_https_and_tokens(
    connect: Connect, cleanup: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Cluster(cleanup, tmp_path, 1, secure=True)
    node.run(CERTIFICATE_COMMAND.format("other"))
    token = node.run("mangrove token new app --read app/ --write app/")
    for name, value in (node.environment | {"MANGROVE_TOKEN": token}).items():
        monkeypatch.setenv(name, value)
    wrong_name = node.urls[0].replace("127.0.0.1", "localhost")
    for options in {"ca": ""}, {"ca": str(tmp_path / "other.crt")}, {"endpoints": wrong_name}:
        with pytest.raises(mangrove.UnavailableError, match="certificate"):
            connect(timeout=4, **options).put("app/a", "")
    with pytest.raises(mangrove.AccessDeniedError, match="unauthorized"):
        connect(token="").put("app/a", "")
    kv = connect()
    with pytest.raises(mangrove.AccessDeniedError, match="forbidden"):
        kv.put("other/a", "")
    kv.put("app/a", "0")
    assert (kv.increment("app/a"), text(kv, "app/a"), kv.delete("app/b").siblings) == (1, "1", 0)
    with pytest.raises(mangrove.AccessDeniedError):
        kv.mirror("other/")
    with kv.mirror("app/") as mirror, kv.register("app/me", "", ttl=3) as registration:
        node.run("mangrove token revoke app")
        wait_until(lambda: isinstance(mirror.error, mangrove.AccessDeniedError))
        wait_until(lambda: isinstance(registration.error, mangrove.AccessDeniedError))
        assert mirror.stale and mirror.get("app/a") == "1"


def test_client_certificate(
    connect: Connect, cleanup: ExitStack, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = Cluster(cleanup, tmp_path, 1, secure=True, mutual=True)
    for name, value in node.environment.items():
        monkeypatch.setenv(name, value)
    connect().put("a", "1")
    for options in {"cert": ""}, {"cert": str(tmp_path / "node.crt"), "key": str(tmp_path / "node.key")}:
        with pytest.raises(mangrove.UnavailableError, match="alert"):
            connect(timeout=1, **options).put("a", "2")
    both = tmp_path / "both.pem"
    both.write_text((tmp_path / "web.crt").read_text() + (tmp_path / "web.key").read_text())
    assert text(connect(cert=str(both)), "a") == "1"
    with pytest.raises(mangrove.AccessDeniedError):
        connect(token="").get("a")


def test_prefix_delete_can_be_undone(kv: Client, node: Cluster, key: str) -> None:
    kv.batch([{"op": "put", "key": f"{key}/{i}", "value": ""} for i in range(1100)])
    kv.put(f"{key}-other", "")
    deleted = kv.delete_prefix(f"{key}/")
    assert deleted.keys == 1100 and list(kv.keys(key)) == [f"{key}-other"]
    node.run(f"mangrove undo {deleted.undo_id} --yes")
    assert len(list(kv.keys(key))) == 1101
    with pytest.raises(mangrove.RejectedError, match="bad-parameter"):
        kv.delete_prefix("")


def test_keys_are_listed_in_order_with_their_folders(kv: Client, key: str) -> None:
    for name in "a", "b/1", "b/2", "c", "é/1", "\udcff":
        kv.put(f"{key}/{name}", "")
    assert list(kv.keys(f"{key}/b")) == [f"{key}/b/1", f"{key}/b/2"]
    assert list(kv.keys(f"{key}/", delimiter="/")) == [f"{key}/{name}" for name in ("a", "b/", "c", "é/", "\udcff")]


def test_ttl_can_be_set_and_removed(kv: Client, key: str) -> None:
    assert kv.expire(key, 60) is False
    kv.put(key, "v")
    assert kv.expire(key, 3600) is True
    assert (entry := kv.get(key)) and entry.expires and 3500 < entry.expires.timestamp() - time.time() < 3700
    assert kv.expire(key, None) is True
    assert (entry := kv.get(key)) and (entry.text, entry.expires) == ("v", None)


def test_hash_keeps_awkward_fields(kv: Client, key: str) -> None:
    assert (kv.fields(key), kv.get_field(key, "a")) == ({}, None)
    expected = {name.decode(errors="surrogateescape"): name for name in [b"", *AWKWARD_KEYS]}
    for name, value in expected.items():
        kv.put_field(key, name, value)
        assert kv.get_field(key, name) == value
    kv.delete_field(key, "a+b")
    del expected["a+b"]
    assert (kv.fields(key), kv.get_field(key, "a+b")) == (expected, None)
    with pytest.raises(mangrove.RejectedError, match="not a set"):
        kv.elements(key)


def test_set_keeps_awkward_elements(kv: Client, key: str) -> None:
    assert (kv.elements(key), kv.has_element(key, "a")) == (set(), False)
    expected = {name.decode(errors="surrogateescape") for name in [b"", *AWKWARD_KEYS]}
    for element in expected:
        kv.add_element(key, element)
        assert kv.has_element(key, element) is True
    kv.delete_element(key, "a+b")
    assert (kv.elements(key), kv.has_element(key, "a+b")) == (expected - {"a+b"}, False)
    with pytest.raises(mangrove.RejectedError, match="wrong-type"):
        kv.put_field(key, "a", "")


def test_batch_reports_each_operation(kv: Client, key: str) -> None:
    plain, counter = f"{key}/%\udcff", f"{key}/counter"
    results = kv.batch(
        [
            {"op": "put", "key": plain, "value": b"\xff", "ttl": 3600, "content_type": "a/b", "if_none_match": "*"},
            {"op": "put", "key": plain, "value": "refused", "if_match": ["other"]},
            {"op": "get", "key": plain},
            {"op": "get", "key": counter},
            {"op": "increment", "key": counter},
            {"op": "increment", "key": counter, "amount": -3, "ttl": 3600},
            {"op": "expire", "key": counter, "ttl": None},
            {"op": "put", "key": f"{key}/hash", "field": "a+", "value": "é"},
            {"op": "put", "key": f"{key}/set", "element": "%"},
            {"op": "delete", "key": plain},
        ],
        w="all",
    )
    assert [type(result.error) for result in results if result.error] == [mangrove.ConditionFailedError]
    assert results[1].error and results[3].entry is None and [result.count for result in results[4:6]] == [1, -2]
    assert (entry := results[2].entry) and entry.expires and entry.context == results[0].context
    assert (entry.key, entry.value, entry.content_type, entry.etag) == (plain, b"\xff", "a/b", results[0].etag)
    assert [(entry.key, entry.expires) for entry in kv.list(counter)] == [(counter, None)]
    assert (kv.fields(f"{key}/hash"), kv.elements(f"{key}/set"), kv.get(plain)) == ({"a+": "é".encode()}, {"%"}, None)
    misspelt: Any = {"op": "put", "key": plain, "value": "", "tll": 5}
    with pytest.raises(mangrove.RejectedError, match="tll"):
        kv.batch([misspelt])


def test_wrong_types_are_named_and_change_nothing(kv: Any, key: str) -> None:
    kv.put_field(key, "a", "1")
    cases: list[tuple[Callable[[], object], str]] = [
        (lambda: kv.put(key, 5), "a value must be"),
        (lambda: kv.get(None), "a key, .* must be"),
        (lambda: kv.delete_field(key, None), "field or element must be"),
        (lambda: kv.put(key, "", 5), "options must be an object|positional"),
        (lambda: kv.get(key, timeout=0), "positive number"),
    ]
    for call, words in cases:
        with pytest.raises((TypeError, ValueError), match=words):
            call()
    assert kv.fields(key) == {"a": b"1"}


def test_python_takes_a_timedelta(node: Cluster, key: str) -> None:
    kv: Any = node.clients[0]
    kv.put(key, "", ttl=timedelta(hours=1), timeout=timedelta(minutes=1))
    assert 3500 < kv.get(key).expires.timestamp() - time.time() < 3700
    with pytest.raises(TypeError, match="the TTL must be a number of seconds or a timedelta, not str"):
        kv.put(key, "", ttl="5s")


def test_closing_a_client_closes_all_that_it_has_opened(kv: Client, node: Cluster, key: str) -> None:
    with kv:
        registration, mirror, watch = kv.register(key, "here"), kv.mirror(key), kv.watch(key)
    assert node.clients[0].get(key) is None and registration.error is None
    assert mirror.stale and list(watch) == []
    with pytest.raises(mangrove.MangroveError, match="closed"):
        kv.get(key)


def test_both_python_clients_have_the_same_methods() -> None:
    def describe(client: type) -> dict[str, object]:
        methods = [(name, method) for name, method in inspect.getmembers(client) if not name.startswith("_")]
        return {name: inspect.signature(method).parameters for name, method in methods}

    assert describe(mangrove.AsyncClient) == describe(Client) != {}


@pytest.mark.parametrize("name", ["field", "element"])
def test_batch_does_not_take_a_missing_name_for_the_whole_key(kv: Client, key: str, name: str) -> None:
    kv.put_field(key, "kept", "1")
    with pytest.raises((TypeError, ValueError), match="field or element"):
        kv.batch([{"op": "delete", "key": key, name: None}])  # type: ignore[misc]
    assert kv.fields(key) == {"kept": b"1"}
