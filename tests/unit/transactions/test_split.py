"""Tests of splitting a transaction by shard and joining the shards' responses."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2
from kvcommon import hashing
from kvnode import rules
from kvnode.codec.messages import BatchResult, CollectResponse, GetResponse
from kvnode.protocol.two_phase_commit.results import merge_results
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.evaluate import ReadSet
from kvnode.transactions.split import ShardedTxn, anchor_key
from tests.support.hypothesis_profile import fuzz
from tests.support.messages import to_generated, to_library
from tests.support.state_machine import Compare, Machine, delete, get, part, put, ranged

SHARDS = 4
MAP = ShardMap(1, {}, (("1",),) * SHARDS)


def key_of(shard: int, name: bytes = b"") -> bytes:
    """Return a key that ends in `name` and belongs to `shard`."""
    return next(key for n in range(99) if MAP.shard_of(key := b"{%d}%b" % (n, name)) == shard)


def txn(
    *then: kv_pb2.BatchOperation, compare: tuple[Compare, ...] = (), otherwise: object = ()
) -> kv_pb2.TxnRequest:
    return kv_pb2.TxnRequest(then=then, compare=compare, otherwise=otherwise)  # type: ignore[arg-type]


def split(request: kv_pb2.TxnRequest) -> ShardedTxn:
    """Split a request over the shards of `MAP`."""
    return ShardedTxn(to_generated(request), MAP.shards)


def test_split_assigns_each_operation_to_its_shard() -> None:
    """Operations keep their order, and the layout names the shard of each result."""
    a = key_of(0)
    b = key_of(1)
    c = key_of(2)
    request = txn(
        put(a), get(b), put(b), compare=(Compare(key=c, exists=True),), otherwise=[get(a), delete(a)]
    )
    parts = split(request)
    assert {shard: to_library(each) for shard, each in parts.parts.items()} == {
        0: part(put(a), otherwise=[get(a), delete(a)]),
        1: part(get(b), put(b)),
        2: part(compare=[Compare(key=c, exists=True)]),
    }
    assert [source.shard for source in parts.layout.then] == [0, 1, 1]
    assert [source.shard for source in parts.layout.otherwise] == [0, 0]
    assert not parts.reads_only


def test_split_orders_shards_by_number() -> None:
    assert list(split(txn(get(key_of(3)), get(key_of(0)), get(key_of(2)))).parts) == [0, 2, 3]


@pytest.mark.parametrize(
    ("request_", "anchor"),
    [
        (txn(get(key_of(0)), put(key_of(1)), put(key_of(2))), 1),
        (txn(get(key_of(0)), otherwise=[get(key_of(3)), delete(key_of(2))]), 2),
        (txn(put(key_of(1)), otherwise=[put(key_of(2))], compare=(Compare(key=key_of(0)),)), 1),
        (txn(get(key_of(1)), compare=(Compare(key=key_of(3)), Compare(key=key_of(0)))), 3),
        (txn(ranged(b"p"), get(key_of(1)), otherwise=[get(key_of(2))]), 1),
        (txn(ranged(key_of(2))), 2),
        (txn(ranged(b"p"), otherwise=[ranged(b"q")]), MAP.shard_of(b"p")),
    ],
)
def test_anchor_is_the_shard_of_the_first_write_or_else_the_first_key(
    request_: kv_pb2.TxnRequest, anchor: int
) -> None:
    """`then` precedes `else`. Without any key, the prefix of the first range decides."""
    parts = split(request_)
    assert parts.anchor == anchor
    assert parts.anchor in parts.parts


@pytest.mark.parametrize(
    ("request_", "reads_only"),
    [
        (txn(get(b"a"), ranged(b"b"), compare=(Compare(key=b"c"),)), True),
        (txn(compare=(Compare(key=b"c"),)), True),
        (txn(get(b"a"), otherwise=[delete(b"a")]), False),
        (txn(put(b"a")), False),
    ],
)
def test_request_is_read_only_if_neither_branch_writes(request_: kv_pb2.TxnRequest, reads_only: bool) -> None:
    assert split(request_).reads_only is reads_only


@pytest.mark.parametrize(
    ("prefix", "shards"), [(b"p", 4), (b"{p", 4), (b"{}", 4), (b"{p}", 1), (b"x{p}y", 1)]
)
def test_range_is_sent_to_every_shard_that_may_have_its_keys(prefix: bytes, shards: int) -> None:
    """A complete hash tag confines the range to one shard."""
    parts = split(txn(ranged(prefix)))
    assert (len(parts.parts), bool(parts.layout.then[0].merge_limit)) == (shards, shards > 1)
    assert all(MAP.shard_of(prefix + suffix) in parts.parts for suffix in (b"1", b"}2", b"{3}", b"4}"))


SHORT_KEYS = st.binary(min_size=1, max_size=2)
BRANCHES = st.lists(
    st.one_of(
        *(st.builds(operation, SHORT_KEYS) for operation in (get, ranged, put, delete)),
        SHORT_KEYS.map(lambda key: kv_pb2.BatchOperation(increment={"key": key})),
        SHORT_KEYS.map(lambda key: kv_pb2.BatchOperation(put={"key": key, "sequential": True})),
    ),
    max_size=4,
)
READS = st.lists(st.builds(get, SHORT_KEYS) | st.builds(ranged, SHORT_KEYS), max_size=3)


@fuzz(200)
@given(READS | BRANCHES, READS | BRANCHES, st.lists(st.builds(Compare, key=SHORT_KEYS), max_size=2))
def test_node_and_client_choose_the_same_anchor_key(
    then: list[kv_pb2.BatchOperation], otherwise: list[kv_pb2.BatchOperation], compare: list[Compare]
) -> None:
    """Otherwise the client would send the transaction to a node that has to forward it."""
    request = kv_pb2.TxnRequest(compare=compare, then=then, otherwise=otherwise)
    assert anchor_key(to_generated(request)) == hashing.anchor_key(request)


# ---- joining ----


def page(*keys: bytes, token: bytes = b"") -> kv_pb2.BatchResult:
    """Return one shard's page of a range."""
    items = [kv_pb2.KeyValue(key=key) for key in keys]
    return kv_pb2.BatchResult(range=kv_pb2.RangeResponse(items=items, count=len(keys), next_page_token=token))


def merged(limit: int, *pages: kv_pb2.BatchResult) -> tuple[list[bytes], bytes]:
    """Merge the pages and return the resulting keys and page token."""
    request = txn(ranged(b"p", limit=limit))
    parts = ShardedTxn(to_generated(request), len(pages))
    found = {
        shard: CollectResponse(matched=True, then=[to_generated(each)]) for shard, each in enumerate(pages)
    }
    response = merge_results(parts.layout, found)
    result = to_library(response).results[0].range
    assert result.count == len(result.items)
    return [item.key for item in result.items], result.next_page_token


@pytest.mark.parametrize(
    ("limit", "pages", "keys", "token"),
    [
        (9, [page(b"a", b"c"), page(b"b")], [b"a", b"b", b"c"], b""),
        (9, [page(), page()], [], b""),
        (2, [page(b"a", b"c"), page(b"b")], [b"a", b"b"], b"b"),
        (2, [page(b"a"), page(b"b")], [b"a", b"b"], b""),
        (2, [page(b"a", b"c", token=b"c"), page(b"b", b"d", token=b"d")], [b"a", b"b"], b"b"),
        (2, [page(b"a", b"b", token=b"b"), page()], [b"a", b"b"], b"b"),
        (9, [page(b"a", token=b"b"), page(b"b", b"c", b"d")], [b"a", b"b"], b"b"),
        (9, [page(token=b"b"), page(b"c", token=b"c")], [], b"b"),
        (9, [page(b"a", token=b"a"), page(b"b", b"c")], [b"a"], b"a"),
    ],
)
def test_pages_of_several_shards_merge_in_key_order(
    limit: int, pages: list[kv_pb2.BatchResult], keys: list[bytes], token: bytes
) -> None:
    """The result ends where the first truncated page ends, because that shard's later keys are unknown."""
    assert merged(limit, *pages) == (keys, token)


def test_merged_page_without_a_limit_uses_the_default() -> None:
    keys = [b"p%03d" % number for number in range(rules.RANGE_LIMIT_DEFAULT + 5)]
    found, token = merged(0, page(*keys[::2]), page(*keys[1::2]))
    assert (found, token) == (keys[:100], keys[99])


def test_merge_takes_each_result_from_its_shard_in_the_executed_branch() -> None:
    a = key_of(0)
    b = key_of(1)
    request = txn(put(a), otherwise=[get(b), get(a), get(b)])
    results = [BatchResult(get=GetResponse(found=True, revision=n)) for n in range(3)]
    found = {
        0: CollectResponse(otherwise=[results[0]]),
        1: CollectResponse(otherwise=[results[1], results[2]]),
    }
    response = merge_results(split(request).layout, found)
    assert (response.succeeded, [each.get.revision for each in to_library(response).results]) == (
        False,
        [1, 0, 2],
    )


KEYS = st.sampled_from(
    [key_of(shard, name) for shard in range(SHARDS) for name in (b"", b"1")] + [b"p", b"p1", b"p2", b"q"]
)
OPERATIONS = st.one_of(
    st.builds(put, KEYS),
    st.builds(delete, KEYS),
    st.builds(get, KEYS),
    st.builds(ranged, st.sampled_from([b"p", b"{", b"{1}"]), st.integers(0, 4)),
)


@given(
    st.lists(KEYS, unique=True),
    st.lists(OPERATIONS, min_size=1, max_size=5),
    st.lists(OPERATIONS, max_size=3),
    st.lists(st.builds(Compare, key=KEYS, exists=st.booleans()), max_size=2),
)
def test_sharded_execution_matches_a_single_shard(
    present: list[bytes],
    then: list[kv_pb2.BatchOperation],
    otherwise: list[kv_pb2.BatchOperation],
    compare: list[Compare],
) -> None:
    single = Machine()
    shards = [Machine() for _ in range(SHARDS)]
    for key in present:
        single.put(key)
        shards[MAP.shard_of(key)].put(key)
    request = kv_pb2.TxnRequest(compare=compare, then=then, otherwise=otherwise)
    parts = split(request)
    succeeded = all(
        ReadSet(shards[shard].rows).matches(each.compare, []) for shard, each in parts.parts.items()
    )
    whole = to_generated(request)
    assert succeeded == ReadSet(single.rows).matches(whole.compare, [])
    found = {
        shard: CollectResponse(
            matched=ReadSet(shards[shard].rows).matches(each.compare, []),
            then=ReadSet(shards[shard].rows).results(each.then, 1),
            otherwise=ReadSet(shards[shard].rows).results(each.otherwise, 1),
        )
        for shard, each in parts.parts.items()
    }
    response = to_library(merge_results(parts.layout, found))
    expected = ReadSet(single.rows).results(whole.then if succeeded else whole.otherwise, 1)
    assert len(response.results) == len(expected)
    for answer, wanted in zip(response.results, map(to_library, expected), strict=True):
        if answer.HasField("range"):
            assert [item.key for item in answer.range.items] == [item.key for item in wanted.range.items]
            assert answer.range.next_page_token == wanted.range.next_page_token
        elif answer.HasField("get"):
            assert (answer.get.found, answer.get.value) == (wanted.get.found, wanted.get.value)
        else:
            assert answer == wanted
