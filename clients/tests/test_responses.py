"""Tests responses that a real node cannot be made to send on demand."""

import json
import math
import socket
import subprocess
import threading
import time
from contextlib import ExitStack, suppress

import pytest

import mangrove
from servers import Connect, Mock, problem, reserve_port, response, wait_until

STORED = response(204, headers="Mangrove-Siblings: 0\r\nMangrove-Context: seen\r\n")
STREAM = "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: text/event-stream\r\n\r\n"
RESET = 'event: reset\nid:\ndata: {"reason":"initial"}\n\n'
AMBIGUOUS = [
    "",
    response(502, "<html>"),
    response(503, "null"),
    response(503, "<html>", "Retry-After: 0\r\n"),
    response(504, "<html>", "Retry-After: 0\r\n"),
    response(200, "<html>"),
    response(200, "12345")[:-2],
    problem(500, "internal"),
    problem(503, "timed-out", "Retry-After: 0\r\n"),
    problem(503, "writes-stopped"),
]


def put(key: str, text: str = "v") -> str:
    data = {"key": key, "text": text, "size": len(text), "etag": "e", "dot": "1.0@01", "siblings": 1}
    return f"event: put\ndata: {json.dumps(data)}\n\n"


def delete(key: str) -> str:
    return f"event: delete\ndata: {json.dumps({'key': key})}\n\n"


def synced(id: str, staleness_ms: int | None = 0, **fields: object) -> str:
    return f"id: {id}\n" + heartbeat(staleness_ms, **fields).replace("heartbeat", "synced")


def heartbeat(staleness_ms: int | None, **fields: object) -> str:
    return f"event: heartbeat\ndata: {json.dumps({'staleness_ms': staleness_ms, 'stale': False, **fields})}\n\n"


def test_write_that_may_be_stored_is_not_repeated(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url)
    for reply in AMBIGUOUS:
        mock.send(*[reply, None] * 3)
        with pytest.raises(mangrove.OutcomeUnknownError):
            kv.increment("a")
        with pytest.raises(mangrove.OutcomeUnknownError):
            kv.put("a", "")
        with pytest.raises(mangrove.OutcomeUnknownError):
            kv.delete("a")
    mock.send(problem(503, "too-few-copies", "Retry-After: 0\r\n"), None)
    with pytest.raises(mangrove.TooFewCopiesError):
        kv.put("a", "")
    with pytest.raises(mangrove.OutcomeUnknownError):
        connect(endpoints=mock.url, timeout=4).increment("unanswered")
    assert len(mock.requests) == 3 * len(AMBIGUOUS) + 2


def test_unstored_write_and_any_read_are_repeated(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url)
    for status, name in (503, "not-ready"), (503, "overloaded"), (503, "too-few-members"), (507, "disk-nearly-full"):
        mock.send(problem(status, name), None, response(200, "7"), None)
        assert kv.increment("a") == 7
    for reply in AMBIGUOUS:
        mock.send(reply, None, problem(404, "key-not-found"), None)
        assert kv.get("a") is None


def test_proxy_response_is_neither_a_missing_key_nor_followed(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=f"{mock.url}/store/")
    for status in 404, 307, 401:
        mock.send(*[response(status, "<html>", "Location: /other\r\n"), None] * 2)
        with pytest.raises(mangrove.RejectedError):
            kv.get("a/b")
        with pytest.raises(mangrove.RejectedError):
            kv.put("a/b", "v")
    assert [request.path for request in mock.requests] == ["/store/v1/kv/a/b"] * 6


def test_mirror_never_shows_or_resumes_a_partial_snapshot(connect: Connect, mock: Mock) -> None:
    mock.send(STREAM, RESET, put("old"), "event: future\ndata: ?\n\n", synced("1"))
    with connect(endpoints=mock.url).mirror("") as mirror:
        mock.send("id: 2\n" + put("truncated")[:-1], None)
        mock.send(STREAM, RESET, put("partial"), ": beat\nid: 3\n\n", None)
        mock.send(STREAM, "event: put\ndata: {\n\n", None)
        mock.send(STREAM, RESET, put("abandoned"))
        wait_until(lambda: len(mock.requests) == 4)
        assert all("metadata=false" in request.path for request in mock.requests)
        assert [request.headers["Last-Event-ID"] for request in mock.requests] == [None, "1", None, None]
        assert mirror.stale and mirror.snapshot() == {"old": "v"}
        mock.send(*(RESET + put("new") + synced("4")).replace("\n", "\r\n"))
        wait_until(lambda: not mirror.stale)
        assert mirror.snapshot() == {"new": "v"}
        mock.send(None, STREAM, put("missed"), synced("5"))
        wait_until(lambda: mirror.snapshot() == {"new": "v", "missed": "v"})


@pytest.mark.parametrize("staleness_ms", [None, 900_000])
def test_mirror_shows_only_the_changes_of_a_stale_node(connect: Connect, mock: Mock, staleness_ms: int | None) -> None:
    mock.send(STREAM, RESET, put("recent"), put("shared"), synced("1", 500_000))
    with connect(endpoints=mock.url).mirror("", binary=True) as mirror:
        behind = synced("2", staleness_ms, stale=True)
        mock.send(None, STREAM, RESET, put("deleted"), put("shared"), put("live"), behind, put("live", "w"))
        mock.send(None, STREAM, delete("shared"), behind)
        mock.send(put("deleted"), delete("recent"), heartbeat(staleness_ms, stale=True), put("done"))
        wait_until(lambda: mirror.get("done"))
        assert mock.requests[-1].headers["Last-Event-ID"] == "2"
        assert mirror.snapshot() == {"recent": b"v", "live": b"w", "done": b"v"}
        assert mirror.stale and mirror.error is None and 500 < mirror.age < 900
        # The snapshot takes over once its node is either fresh or ahead of the mirror.
        mock.send(heartbeat(staleness_ms) if staleness_ms else heartbeat(0, stale=True))
        wait_until(lambda: mirror.snapshot() == {"deleted": b"v", "live": b"w", "done": b"v"})


def test_mirror_loads_from_a_stale_node_and_then_prefers_any_known_age(connect: Connect, mock: Mock) -> None:
    mock.send(STREAM, RESET, put("a"), synced("1", None, stale=True))
    with connect(endpoints=mock.url).mirror("") as mirror:
        assert mirror.snapshot() == {"a": "v"}
        mock.send(RESET, put("b"), synced("2", 900_000, stale=True))
        wait_until(lambda: mirror.snapshot() == {"b": "v"})


def test_changes_within_a_snapshot_are_delivered_and_staged(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url)
    mock.send(*[STREAM, RESET, put("a"), put("b"), delete("b"), delete("z"), put("a", "w"), synced("1"), None] * 2)
    with kv.watch("", initial=True) as watch:
        events = iter(watch)
        assert [next(events).type for _ in range(7)] == ["reset", "put", "put", "delete", "delete", "put", "synced"]
    with kv.mirror("") as mirror:
        mock.send(STREAM, RESET, put("a"), delete("a"), None)
        wait_until(lambda: len(mock.requests) >= 4)
        assert mirror.snapshot() == {"a": "w"}


def test_command_prints_the_changes_within_a_snapshot(mock: Mock) -> None:
    mock.send(STREAM, RESET, put("a"), delete("a"), synced("1"), None)
    # A malformed event ends the command.
    mock.send(STREAM, "event: put\ndata: {\n\n", None)
    command = ["mangrove", "watch", "--initial", "--json", "--endpoint", mock.url]
    rows = map(json.loads, subprocess.run(command, stdout=subprocess.PIPE, check=False).stdout.splitlines()[:4])
    expected = [("reset", None), ("put", None), ("delete", None), ("synced", "1")]
    assert [(row["event"], row.get("id")) for row in rows] == expected


def test_age_counts_from_the_last_known_staleness(connect: Connect, mock: Mock) -> None:
    mock.send(STREAM, RESET, synced("1", None))
    with connect(endpoints=mock.url).mirror("") as mirror:
        assert mirror.age == math.inf
        mock.send(synced("2", 500_000), synced("3", None), put("done"))
        wait_until(lambda: mirror.get("done"))
        assert 500 < mirror.age < 600


def test_staleness_includes_the_time_in_buffers(connect: Connect, mock: Mock) -> None:
    mock.send(STREAM, *[heartbeat(7000, elapsed_ms=elapsed) for elapsed in (0, 0, 900_000, 900_000)], None)
    mock.send(STREAM, heartbeat(7000, elapsed_ms=0))
    with connect(endpoints=mock.url).watch("") as watch:
        delays = (event.staleness - 7 for event in watch if event.type == "heartbeat" and event.staleness)
        # The third event comes from a fast clock, and the fifth from a new connection.
        for delay_min in 0.29, 0.59, 0, 0.29, 0:
            time.sleep(0.3)
            assert delay_min <= next(delays) < 100


def test_watch_stays_on_a_node_that_recovers_until_it_is_stale_again(connect: Connect, mock: Mock) -> None:
    mock.readiness = problem(503, "not-ready")
    mock.send(mock.readiness, None, STREAM)
    with connect(endpoints=mock.url).watch("") as watch:
        assert mock.requests[-1].headers["Mangrove-Majority"] is None
        mock.readiness, events = response(200), iter(watch)
        for stale in [True] * 2 + [False] * 16:
            mock.send(heartbeat(0, stale=stale))
            assert next(events).type == "heartbeat"
            time.sleep(0.5)
        mock.send_slowly(*[heartbeat(0, stale=True)] * 300)
        assert "moving" in str(next(event.error for event in events if event.type == "disconnected"))


def test_broken_watch_moves_on_without_a_probe(connect: Connect, mock: Mock, cleanup: ExitStack) -> None:
    other = Mock(cleanup)
    mock.readiness = other.readiness = response(502)
    mock.send(STREAM.replace("Connection: close", "Content-Length: 9999"), RESET, synced("1"))
    other.send(STREAM, RESET, put("moved"), synced("2"))
    with connect(endpoints=[mock.url, other.url]).mirror("") as mirror:
        mock.send(None, None)
        wait_until(lambda: mirror.get("moved"))


def test_watch_needs_no_probe_after_another_request_was_refused(
    connect: Connect, mock: Mock, cleanup: ExitStack
) -> None:
    mock.readiness = response(502)
    kv = connect(endpoints=[f"127.0.0.1:{reserve_port(cleanup)}", mock.url], timeout=2)
    with pytest.raises(mangrove.UnavailableError):
        kv.get("a")
    mock.send(STREAM)
    kv.watch("").close()


def test_mirror_that_does_not_load_fails(connect: Connect, mock: Mock) -> None:
    mock.send(STREAM, RESET, put("partial"))
    with pytest.raises(mangrove.UnavailableError):
        connect(endpoints=mock.url).mirror("", timeout=0.5)


def test_mirror_loads_past_its_timeout_while_keys_arrive(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url)
    mock.send_slowly(STREAM, RESET, *[put(str(i)) for i in range(60)], synced("1"))
    with kv.mirror("", timeout=4) as mirror:
        assert len(mirror.snapshot()) == 60


def test_mirror_whose_snapshot_keeps_starting_over_fails(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url)
    mock.send_slowly(STREAM, *[RESET + put("a")] * 300, synced("1"))
    with pytest.raises(mangrove.UnavailableError):
        kv.mirror("", timeout=1)


def test_registration_repeats_a_renewal_and_deletes_with_its_context(connect: Connect, mock: Mock) -> None:
    mock.refuses_watches = True
    mock.send(response(502), None, STORED, None, STORED, None)
    # A third of this TTL would overflow a JavaScript timer.
    with connect(endpoints=mock.url).register("a", "", ttl=10**8) as registration:
        time.sleep(0.1)
        registration.close()
    requests = [(request.command, request.headers["Mangrove-Context"]) for request in mock.requests]
    assert requests == [("PUT", None), ("PUT", None), ("DELETE", "seen")]


def test_registration_replaces_the_siblings_that_a_conditional_write_keeps(connect: Connect, mock: Mock) -> None:
    mock.refuses_watches = True
    mock.send(response(204, headers="Mangrove-Siblings: 2\r\n"), None, STORED, None, STORED, None, STORED, None)
    with connect(endpoints=mock.url).register("a", "", ttl=10**8):
        requests = [(request.command, request.headers["If-None-Match"]) for request in mock.requests]
        assert requests == [("PUT", "*"), ("PUT", None)]


def test_prefix_delete_continues_with_one_undo_and_admits_a_partial_result(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url)
    first = response(200, '{"keys":2,"next":"a%2Bb","undo":{"id":"u"}}')
    mock.send(first, None, response(200, '{"keys":1,"next":null}'), None, first, None, problem(403, "forbidden"), None)
    assert (result := kv.delete_prefix("a")).keys == 3 and result.undo_id == "u"
    assert mock.requests[1].path == "/v1/kv?prefix=a&start=a%2Bb&undo=u"
    with pytest.raises(mangrove.OutcomeUnknownError, match="after 2 keys"):
        kv.delete_prefix("a")
    mock.send(first, None, problem(503, "too-few-copies"), None)
    with pytest.raises(mangrove.OutcomeUnknownError, match="may remain"):
        kv.delete_prefix("a")


def test_only_a_batch_of_reads_is_repeated(connect: Connect, mock: Mock) -> None:
    kv = connect(endpoints=mock.url)
    mock.send(
        "", None, response(200, '{"results":[{"key":"a","status":200,"value":"","etag":"e","siblings":1}]}'), None
    )
    assert kv.batch([{"op": "get", "key": "a"}])[0].entry
    mock.send("", None)
    with pytest.raises(mangrove.OutcomeUnknownError):
        kv.batch([{"op": "get", "key": "a"}, {"op": "delete", "key": "a"}])


def test_write_on_a_reused_connection_is_not_repeated(connect: Connect, cleanup: ExitStack) -> None:
    listener = cleanup.enter_context(socket.create_server(("127.0.0.1", 0)))
    requests = []

    def serve() -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection:
                    while (request := connection.recv(1 << 16)).startswith(b"GET"):
                        connection.sendall(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
                    requests.append(request.split()[0])

    threading.Thread(target=serve, daemon=True).start()
    with pytest.raises(mangrove.OutcomeUnknownError):
        connect(endpoints=f"127.0.0.1:{listener.getsockname()[1]}").delete("a")
    assert requests == [b"DELETE"]


def test_timeout_of_one_call_overrides_that_of_the_client(connect: Connect, mock: Mock, cleanup: ExitStack) -> None:
    # With the client's timeout, each call would exceed the test's time limit.
    kv = connect(endpoints=mock.url, timeout=1000)
    mock.send_slowly(response(200, "x" * 3000)[:-3000], *"x" * 3000)
    with pytest.raises(mangrove.UnavailableError):
        kv.get("a", timeout=1)
    silent = Mock(cleanup)
    with pytest.raises(mangrove.OutcomeUnknownError):
        connect(endpoints=silent.url, timeout=1000).put("a", "", timeout=3)
    kv = connect(endpoints=f"127.0.0.1:{reserve_port(cleanup)}", timeout=1000)
    for call in kv.delete, kv.watch, lambda prefix, timeout: list(kv.keys(prefix, timeout=timeout)):
        with pytest.raises(mangrove.UnavailableError):
            call("a", timeout=0.2)
