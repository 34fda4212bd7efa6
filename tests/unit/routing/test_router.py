"""Tests of when the router serves, waits for, forwards or rejects a request.

The router runs on one node's real replicas and driver. `RouterHarness` scripts the two peers.
"""

from __future__ import annotations

import asyncio
import itertools
from typing import Any

import pytest

from kvapi.v1 import kv_pb2, replication_pb2
from kvcommon.hashing import shard_of, shards_of_prefix
from kvnode.codec.messages import ShardAck
from kvnode.errors import (
    DeadlineExpired,
    InvalidRequest,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    SessionLost,
    Unavailable,
)
from kvnode.peer.transport import PeerUnreachable
from kvnode.protocol.raft import leader
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.replica import Replica
from kvnode.types import Origin
from tests.support.router_harness import RouterHarness

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
SESSION = kv_pb2.CONSISTENCY_SESSION
BOUNDED = kv_pb2.CONSISTENCY_BOUNDED


@pytest.fixture
async def harness() -> RouterHarness:
    """Return a harness in which node 1 of three leads shard 0."""
    return RouterHarness(asyncio.get_running_loop())


def context(harness: RouterHarness, seconds: float = 0.2, hops: int = 0) -> RequestContext:
    """Return a request context whose deadline is `seconds` from now."""
    return RequestContext(harness.loop.time() + seconds, hops)


def put(key: bytes = b"k", consistency: kv_pb2.Consistency = STRONG, **fields: Any) -> kv_pb2.PutRequest:
    return kv_pb2.PutRequest(key=key, value=b"v", consistency=consistency, **fields)


def get(key: bytes = b"k", consistency: kv_pb2.Consistency = STRONG, **fields: Any) -> kv_pb2.GetRequest:
    return kv_pb2.GetRequest(key=key, consistency=consistency, **fields)


def token(revision: int = 0, **origins: int) -> bytes:
    """Return a session token for shard 0. `n2=5` means that the session saw write 5 of node "2"."""
    session_token = kv_pb2.SessionToken()
    seen = session_token.positions.add(shard=0, revision=revision)
    for name, sequence in origins.items():
        seen.origins.add(node=name[1:], incarnation=1, sequence=sequence)
    return session_token.SerializeToString()


async def test_strong_write_is_served_by_the_leader(harness: RouterHarness) -> None:
    response = await harness.serve(put(), context(harness))
    assert (response.revision, response.served.node, response.served.role) == (2, "1", kv_pb2.ROLE_LEADER)
    found = await harness.serve(get(), context(harness))
    assert (found.found, found.value, found.revision, found.tentative) == (True, b"v", 2, False)


async def test_follower_forwards_strong_write_with_one_more_hop(harness: RouterHarness) -> None:
    harness.follow("2")
    harness.answer = kv_pb2.PutResponse(revision=77)
    assert (await harness.serve(put(), context(harness, hops=1))).revision == 77
    assert harness.forwarded == [("2", 2)]


async def test_request_at_the_hop_limit_is_not_forwarded(harness: RouterHarness) -> None:
    """Two nodes that each consider the other the leader must not forward a request forever."""
    harness.follow("2")
    with pytest.raises(NotLeader):
        await harness.serve(put(), context(harness, hops=2))


@pytest.mark.parametrize(("refused", "error"), [(False, OutcomeUnknown), (True, NoLeader)])
async def test_failed_forward_has_unknown_outcome_unless_the_connection_was_refused(
    harness: RouterHarness, refused: bool, error: type[Exception]
) -> None:
    harness.follow("2")
    harness.answer = PeerUnreachable("gone", refused=refused)
    with pytest.raises(error):
        await harness.serve(put(), context(harness))
    assert refused or len(harness.forwarded) == 1, "a write that may have arrived must not be sent again"


async def test_write_without_a_leader_fails_with_no_leader(harness: RouterHarness) -> None:
    harness.follow("")
    with pytest.raises(NoLeader):
        await harness.serve(put(), context(harness, 0.05))


async def test_write_past_its_deadline_is_not_proposed(harness: RouterHarness) -> None:
    with pytest.raises(DeadlineExpired):
        await harness.serve(put(), context(harness, -1.0))
    assert harness.replica.raft.log.last_index == 1


async def test_eventual_write_with_more_acks_than_replicas_is_rejected(harness: RouterHarness) -> None:
    """Otherwise the write would be stored and then always time out."""
    with pytest.raises(InvalidRequest) as error:
        await harness.serve(put(consistency=EVENTUAL, acks=4), context(harness))
    assert (error.value.field, harness.replica.pending_writes.size) == ("acks", 0)


async def test_acks_are_counted_by_a_replica_that_no_longer_serves(harness: RouterHarness) -> None:
    """The shard moved away while the client waited, and came back as a learner."""
    harness.follow("2")
    local = harness.router.local
    holder = harness.replica.pending_writes
    writing = asyncio.ensure_future(harness.serve(put(consistency=EVENTUAL, acks=2), context(harness, 10.0)))
    while not holder.ack_wanted and not writing.done():
        await asyncio.sleep(0)
    local.replicas = {}
    holder.on_peer_holds("2", holder.me, 1)
    local.on_eventual_ack(0)
    holder.on_peer_holds("2", holder.me, 0)  # A later, lower report does not reduce the count.
    assert (await writing).acks == 2


async def test_pending_eventual_write_is_visible_to_its_session_but_not_to_strong_reads(
    harness: RouterHarness,
) -> None:
    harness.follow("2")
    written = await harness.serve(put(consistency=EVENTUAL), context(harness))
    assert written.operation_id == "0.1.1.1"
    found = await harness.serve(get(consistency=SESSION, session=written.served.session), context(harness))
    assert (found.value, found.tentative, found.revision) == (b"v", True, 0)
    harness.index = 1
    assert not (await harness.serve(get(), context(harness))).found
    harness.answer = NoLeader("nobody answers")
    state = await harness.router.operation(kv_pb2.OperationRequest(operation_id="0.1.1.1"), context(harness))
    assert state.state == kv_pb2.OPERATION_STATE_PENDING


async def test_token_covers_an_observed_tentative_delete(harness: RouterHarness) -> None:
    """Otherwise the session's next read, on another replica, could find the key again."""
    await harness.serve(put(), context(harness))
    harness.follow("2")
    delete = kv_pb2.DeleteRequest(key=b"k", consistency=EVENTUAL)
    await harness.serve(delete, context(harness))
    seen = await harness.serve(get(consistency=EVENTUAL), context(harness))
    position = kv_pb2.SessionToken.FromString(seen.served.session).positions[0]
    assert (seen.found, [(o.node, o.sequence) for o in position.origins]) == (False, [("1", 1)])


async def test_token_covers_tentative_keys_of_a_range(harness: RouterHarness) -> None:
    harness.follow("2")
    await harness.serve(put(consistency=EVENTUAL), context(harness))
    found = await harness.serve(kv_pb2.RangeRequest(consistency=SESSION), context(harness))
    position = kv_pb2.SessionToken.FromString(found.served[0].session).positions[0]
    assert ([item.key for item in found.items], [o.sequence for o in position.origins]) == ([b"k"], [1])


# ---- consistency levels ----


async def test_lagging_follower_forwards_session_read_to_the_leader(harness: RouterHarness) -> None:
    """The follower first waits for part of the timeout, in case it catches up."""
    harness.follow("2")
    harness.answer = kv_pb2.GetResponse(found=True)
    assert (await harness.serve(get(consistency=SESSION, session=token(revision=9)), context(harness))).found
    assert harness.forwarded == [("2", 1)]


async def test_session_read_fails_if_the_leader_lacks_an_eventual_write(harness: RouterHarness) -> None:
    """Only another replica has the write, so a read index cannot make it visible here."""
    with pytest.raises(Unavailable):
        await harness.serve(get(consistency=SESSION, session=token(n2=5)), context(harness, 0.05))


async def test_session_read_waits_until_the_eventual_write_arrives(harness: RouterHarness) -> None:
    """The write only has to be pending on the replica, not applied."""
    reading = asyncio.ensure_future(
        harness.serve(get(consistency=SESSION, session=token(n2=1)), context(harness))
    )
    await asyncio.sleep(0)
    batch = replication_pb2.EventualBatch(node="2", incarnation=1)
    batch.writes.add(node="2", incarnation=1, sequence=1, key=b"k", value=b"seen", hlc=1, base=1)
    harness.replica.on_eventual(batch, None, harness.loop.time())
    harness.driver.wake(0)
    assert (await reading).value == b"seen"


async def test_session_of_another_generation_fails_at_the_first_entry(harness: RouterHarness) -> None:
    """An empty replica does not know its generation yet. Once it does, the read stops waiting."""
    machine = harness.replica.machine
    history = machine.generation
    machine.generation = 0
    lost = kv_pb2.SessionToken(
        positions=[{"shard": 0, "revision": 99, "history": history + 1}]
    ).SerializeToString()
    reading = asyncio.ensure_future(
        harness.serve(get(consistency=SESSION, session=lost), context(harness, 5.0))
    )
    await asyncio.sleep(0)
    machine.generation = history
    await harness.serve(put(), context(harness))
    with pytest.raises(SessionLost):
        await reading


async def test_bounded_read_within_its_bound_is_served_locally(harness: RouterHarness) -> None:
    """The leader's staleness is the age of its last quorum acknowledgement."""
    found = await harness.serve(get(consistency=BOUNDED, max_staleness_ms=10_000), context(harness))
    assert (found.served.consistency, found.served.node) == (BOUNDED, "1")
    assert found.served.staleness_ms <= 10_000


@pytest.mark.parametrize("hops", [0, 2])
async def test_stale_leader_confirms_with_a_quorum_for_a_bounded_read(
    harness: RouterHarness, hops: int
) -> None:
    """This also works at the hop limit, because the leader does not forward."""
    harness.replica.raft.progress["2"].acked_at = harness.replica.raft.progress["3"].acked_at = (
        harness.loop.time() - 1.0
    )
    harness.answers_rounds = True
    found = await harness.serve(get(consistency=BOUNDED, max_staleness_ms=100), context(harness, hops=hops))
    assert found.served.node == "1"


@pytest.mark.interpreted
@pytest.mark.parametrize(("shards", "reads"), [(1, 1), (2, 4)])
async def test_bounded_range_with_a_bound_below_the_round_trip_time_terminates(
    shards: int, reads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Every further round would be just as stale, so each shard is read again at most once."""
    harness = RouterHarness(asyncio.get_running_loop(), shards)
    rounds = itertools.count(1)
    asked = []
    read = Replica.read
    monkeypatch.setattr(Replica, "read", lambda self, *rest: (asked.append(self.shard), read(self, *rest)))

    def want_round() -> None:
        number = next(rounds)
        for replica in harness.replicas.values():
            leader.on_round_started(replica.raft, number)
        harness.loop.call_later(0.02, answered, number, harness.loop.time())

    def answered(number: int, sent: float) -> None:
        for shard, replica in harness.replicas.items():
            ack = ShardAck(term=replica.raft.term, accepted=True)
            replica.raft.on_heartbeat_ack("2", ack, number, sent, harness.loop.time())
            harness.driver.wake(shard)

    harness.want_round = want_round  # type: ignore[method-assign]
    for replica in harness.replicas.values():
        replica.raft.progress["2"].acked_at = replica.raft.progress["3"].acked_at = harness.loop.time() - 1.0
    request = kv_pb2.RangeRequest(consistency=BOUNDED, max_staleness_ms=5)
    assert len((await harness.serve(request, context(harness, 1.0))).served) == shards
    assert len(asked) == reads


async def test_follower_with_unknown_staleness_forwards_or_rejects_a_bounded_read(
    harness: RouterHarness,
) -> None:
    harness.follow("2")
    harness.answer = kv_pb2.GetResponse(found=True)
    assert (await harness.serve(get(consistency=BOUNDED, max_staleness_ms=10), context(harness))).found
    with pytest.raises(Unavailable):
        await harness.serve(get(consistency=BOUNDED, max_staleness_ms=10), context(harness, hops=2))


async def test_strong_read_on_a_follower_waits_for_the_leaders_read_index(harness: RouterHarness) -> None:
    harness.follow("2")
    harness.index = 1
    assert (await harness.serve(get(), context(harness))).served.node == "1"
    harness.index = 5
    with pytest.raises(DeadlineExpired):
        await harness.serve(get(), context(harness, 0.05))


async def test_strong_read_retries_with_the_new_leader_after_a_leader_change(
    harness: RouterHarness,
) -> None:
    """A leadership transfer must not fail reads, even for clients that do not retry."""
    harness.answers_rounds = False
    read = asyncio.ensure_future(harness.serve(get(), context(harness)))
    await asyncio.sleep(0)
    assert harness.replica.raft.reads
    harness.follow("2")
    assert (await read).served.node == "1"


# ---- ranges ----


@pytest.mark.parametrize("reverse", [False, True])
async def test_paginated_range_over_several_shards_returns_every_key_once(reverse: bool) -> None:
    harness = RouterHarness(asyncio.get_running_loop(), shards=3)
    for number in range(7):
        await harness.serve(put(b"k%d" % number), context(harness))
    keys = []
    page_token = b""
    while True:
        page = await harness.serve(
            kv_pb2.RangeRequest(
                prefix=b"k",
                limit=3,
                page_token=page_token,
                consistency=STRONG,
                keys_only=True,
                reverse=reverse,
            ),
            context(harness),
        )
        keys.extend(item.key for item in page.items)
        assert not any(item.value for item in page.items)
        page_token = page.next_page_token
        if not page_token:
            break
    assert sorted(keys, reverse=reverse) == keys == list(dict.fromkeys(keys))
    assert set(keys) == {b"k%d" % number for number in range(7)}
    counted = await harness.serve(
        kv_pb2.RangeRequest(prefix=b"k", count_only=True, consistency=STRONG), context(harness)
    )
    assert (counted.count, len(counted.items)) == (7, 0)


async def test_reverse_range_merges_tentative_writes_in_order(harness: RouterHarness) -> None:
    """A tentative delete hides the committed row."""
    for key in (b"a", b"c", b"e"):
        await harness.serve(put(key), context(harness))
    harness.follow("")  # Without a leader, the writes stay pending.
    for key in (b"b", b"f"):
        await harness.serve(put(key, EVENTUAL), context(harness))
    await harness.serve(kv_pb2.DeleteRequest(key=b"c", consistency=EVENTUAL), context(harness))
    page = await harness.serve(kv_pb2.RangeRequest(consistency=EVENTUAL, reverse=True), context(harness))
    assert [(item.key, item.tentative) for item in page.items] == [
        (b"f", True),
        (b"e", False),
        (b"b", True),
        (b"a", False),
    ]


@pytest.mark.parametrize("reverse", [False, True])
async def test_range_page_ends_where_a_truncated_remote_page_ends(reverse: bool) -> None:
    """The remote shard's keys after that point are unknown."""
    harness = RouterHarness(asyncio.get_running_loop(), shards=2)
    here = next(b"k%d" % number for number in range(1, 9) if harness.map.shard_of(b"k%d" % number) == 1)
    await harness.serve(put(here), context(harness))
    harness.follow("2")
    part, beyond = (b"z", b"a") if reverse else (b"a", b"z")
    harness.answer = kv_pb2.RangeResponse(
        items=[kv_pb2.KeyValue(key=part)], next_page_token=part, reverse=reverse
    )
    request = kv_pb2.RangeRequest(consistency=BOUNDED, max_staleness_ms=60_000, reverse=reverse)
    page = await harness.serve(request, context(harness))
    assert ([item.key for item in page.items], page.next_page_token) == ([part], part)
    harness.answer = kv_pb2.RangeResponse(items=[kv_pb2.KeyValue(key=beyond)], reverse=reverse)
    page = await harness.serve(request, context(harness))
    assert ([item.key for item in page.items], page.next_page_token) == ([here, beyond], b"")


@pytest.mark.parametrize(
    ("prefix", "one_shard"),
    [
        (b"", False),
        (b"a", False),
        (b"{a", False),
        (b"{}", False),
        (b"{}a}", False),
        (b"{a}", True),
        (b"x{a}y", True),
    ],
)
def test_prefix_with_a_complete_hash_tag_maps_to_one_shard(prefix: bytes, one_shard: bool) -> None:
    """An empty tag does not count, so such keys are spread over all shards."""
    shards = shards_of_prefix(prefix, 16)
    assert (len(shards) == 1) is one_shard
    for suffix in (b"", b"1", b"}2", b"{3}"):
        assert shard_of(prefix + suffix, 16) in shards or (not prefix + suffix)


# ---- operations ----


def test_operation_state_is_applied_settled_or_unknown(harness: RouterHarness) -> None:
    machine = harness.replica.machine
    machine.eventual.sequenced[Origin("2", 1)] = 3
    machine.eventual.recent.append((Origin("2", 1), 3, 8, b"k"))
    states = [
        harness.router._operation(harness.replica, Origin("2", 1), sequence).state for sequence in (3, 2, 4)
    ]
    assert states == [
        kv_pb2.OPERATION_STATE_APPLIED,
        kv_pb2.OPERATION_STATE_SETTLED,
        kv_pb2.OPERATION_STATE_UNKNOWN,
    ]


@pytest.mark.parametrize("text", ["", "nonsense", "99.n.1.1", "-1.n.1.1", "0.n.1.x"])
async def test_malformed_operation_id_is_rejected(harness: RouterHarness, text: str) -> None:
    with pytest.raises(InvalidRequest) as error:
        await harness.router.operation(kv_pb2.OperationRequest(operation_id=text), context(harness))
    assert error.value.field == "operation_id"


def test_harness_starts_as_a_leader_with_one_entry(harness: RouterHarness) -> None:
    assert isinstance(harness.replica, Replica)
    assert (harness.replica.is_leader, harness.replica.applied) == (True, 1)


async def test_state_of_a_locally_pending_operation_is_fetched_from_the_leader(
    harness: RouterHarness,
) -> None:
    """The leader has applied the most, so the state does not regress when a client switches nodes."""
    harness.follow("2")
    written = await harness.serve(put(consistency=EVENTUAL), context(harness))
    harness.answer = kv_pb2.OperationResponse(state=kv_pb2.OPERATION_STATE_APPLIED, revision=9)
    request = kv_pb2.OperationRequest(operation_id=written.operation_id)
    assert (await harness.router.operation(request, context(harness))).revision == 9
    harness.answer = kv_pb2.OperationResponse(state=kv_pb2.OPERATION_STATE_UNKNOWN)
    assert (await harness.router.operation(request, context(harness))).state == kv_pb2.OPERATION_STATE_PENDING
