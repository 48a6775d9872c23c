"""Tests conditions that a majority decides: their fencing tokens, their errors and the failover after them."""

from contextlib import ExitStack
from pathlib import Path

import pytest

import mangrove
from mangrove import Client
from servers import Cluster, Connect, Mock, problem, response, text
from test_failover import cut_off_first_node

FENCE = 2**63 + 1
DECIDED = response(201, headers=f'ETag: "mine"\r\nMangrove-Siblings: 1\r\nMangrove-Fence: {FENCE}\r\n')


def test_decided_writes_have_rising_fences(kv: Client, key: str) -> None:
    created = kv.put(key, "1", if_none_match="*")
    (updated,) = kv.batch([{"op": "put", "key": key, "value": "2", "if_match": created.etag}])
    entry = kv.get(key, r="linearizable")
    assert entry and entry.text == "2"
    deleted = kv.delete(key, if_match=entry.etag)
    assert created.fence and updated.fence and deleted.fence and created.fence < updated.fence < deleted.fence
    assert kv.get(key, r="linearizable") is None
    assert kv.put(key, "3").fence is None


def test_undecided_write_goes_to_the_next_node(connect: Connect, mock: Mock, cleanup: ExitStack) -> None:
    other = Mock(cleanup)
    mock.send(problem(503, "undecided"), None)
    other.send(DECIDED, None)
    assert connect(endpoints=[mock.url, other.url]).put("a", "", if_none_match="*").fence == FENCE
    assert len(mock.requests) == len(other.requests) == 1


@pytest.mark.parametrize("reply", [problem(503, "outcome-unknown"), ""], ids=["reported", "lost"])
def test_condition_with_an_unknown_outcome_is_not_repeated(
    connect: Connect, mock: Mock, cleanup: ExitStack, reply: str
) -> None:
    other = Mock(cleanup)
    mock.send(reply, None)
    with pytest.raises(mangrove.OutcomeUnknownError) as raised:
        connect(endpoints=[mock.url, other.url]).put("a", "", if_match="old")
    assert raised.value.type == ("outcome-unknown" if reply else None)
    assert (len(mock.requests), len(other.requests)) == (1, 0)


def test_minority_refuses_a_condition_unless_it_is_local(connect: Connect, cleanup: ExitStack, tmp_path: Path) -> None:
    cluster = Cluster(cleanup, tmp_path, 3)
    cut_off_first_node(cluster)
    kv = connect(endpoints=cluster.urls[0])
    with pytest.raises(mangrove.UnavailableError) as raised:
        kv.put("a", "refused", if_none_match="*")
    assert raised.value.type == "undecided"
    assert kv.put("a", "local", if_none_match="*", w=1).fence is None and text(kv, "a") == "local"
    assert connect(endpoints=cluster.urls).put("b", "", if_none_match="*").fence
