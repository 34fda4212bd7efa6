"""The router on one node's real replicas: what it serves, waits for, forwards and refuses.

The node is wired as in production, without sockets: a log on the simulator's port would do too, but here three pure nodes
answer each other through `Forwarding`, and node "1" has the asyncio parts.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Iterator
from typing import Any

import pytest

from kvapi.v1 import failure_detection_pb2, kv_pb2, replication_pb2
from kvcommon.hashing import shard_of, shards_of_prefix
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
from kvnode.routing import range_router
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.read import VisibleVersion
from kvnode.shard.replica import Replica
from kvnode.types import Origin
from tests.support.router_harness import RouterHarness

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
SESSION = kv_pb2.CONSISTENCY_SESSION
BOUNDED = kv_pb2.CONSISTENCY_BOUNDED


@pytest.fixture
async def harness() -> RouterHarness:
    """Node 1 leads shard 0 of three nodes."""
    return RouterHarness(asyncio.get_running_loop())


def context(harness: RouterHarness, seconds: float = 0.2, hops: int = 0) -> RequestContext:
    """A caller that waits so long."""
    return RequestContext(harness.loop.time() + seconds, hops)


def put(key: bytes = b"k", level: kv_pb2.Consistency = STRONG, **fields: Any) -> kv_pb2.PutRequest:
    """A checked request."""
    return kv_pb2.PutRequest(key=key, value=b"v", consistency=level, **fields)


def get(key: bytes = b"k", level: kv_pb2.Consistency = STRONG, **fields: Any) -> kv_pb2.GetRequest:
    """A checked request."""
    return kv_pb2.GetRequest(key=key, consistency=level, **fields)


def token(revision: int = 0, **origins: int) -> bytes:
    """A session that saw a revision, and writes `n2=5` of node "2"."""
    made = kv_pb2.SessionToken()
    seen = made.positions.add(shard=0, revision=revision)
    for name, sequence in origins.items():
        seen.origins.add(node=name[1:], incarnation=1, sequence=sequence)
    return made.SerializeToString()


async def test_strong_write_at_the_leader_is_served_there(harness: RouterHarness) -> None:
    """With the revision that later reads compare."""
    response = await harness.router.put(put(), context(harness))
    assert (response.revision, response.served.node, response.served.role) == (2, "1", kv_pb2.ROLE_LEADER)
    found = await harness.router.get(get(), context(harness))
    assert (found.found, found.value, found.revision, found.tentative) == (True, b"v", 2, False)


async def test_strong_write_at_a_follower_is_forwarded_with_one_more_hop(harness: RouterHarness) -> None:
    """The leader's answer goes back as it is."""
    harness.follow("2")
    harness.answer = kv_pb2.PutResponse(revision=77)
    assert (await harness.router.put(put(), context(harness, hops=1))).revision == 77
    assert harness.forwarded == [("2", 2)]


async def test_request_forwarded_often_enough_is_not_forwarded_again(harness: RouterHarness) -> None:
    """Two nodes that each believe in the other must not play with it."""
    harness.follow("2")
    with pytest.raises(NotLeader):
        await harness.router.put(put(), context(harness, hops=2))


@pytest.mark.parametrize(("refused", "error"), [(False, OutcomeUnknown), (True, NoLeader)])
async def test_write_lost_with_the_node_it_was_forwarded_to(
    harness: RouterHarness, refused: bool, error: type[Exception]
) -> None:
    """Unknown, unless nobody listened there at all."""
    harness.follow("2")
    harness.answer = PeerUnreachable("gone", refused=refused)
    with pytest.raises(error):
        await harness.router.put(put(), context(harness))


async def test_write_without_a_leader_waits_and_then_says_so(harness: RouterHarness) -> None:
    """Definite: it was not proposed."""
    harness.follow("")
    with pytest.raises(NoLeader):
        await harness.router.put(put(), context(harness, 0.05))


async def test_write_past_its_deadline_is_not_proposed(harness: RouterHarness) -> None:
    """Expired work is dropped before it is proposed."""
    with pytest.raises(DeadlineExpired):
        await harness.router.put(put(), context(harness, -1.0))
    assert harness.replica.raft.log.last_index == 1


async def test_eventual_write_with_more_acks_than_replicas_is_refused(harness: RouterHarness) -> None:
    """It could only time out, with the write stored."""
    with pytest.raises(InvalidRequest) as error:
        await harness.router.put(put(level=EVENTUAL, acks=4), context(harness))
    assert (error.value.field, harness.replica.holder.size) == ("acks", 0)


async def test_copies_of_a_write_are_counted_by_a_replica_that_serves_nobody(harness: RouterHarness) -> None:
    """Its shard has left while the caller waited, and has come back to a learner."""
    harness.follow("2")
    local = harness.router.local
    holder = harness.replica.holder
    writing = asyncio.ensure_future(harness.router.put(put(level=EVENTUAL, acks=2), context(harness, 10.0)))
    while not holder.ack_wanted and not writing.done():
        await asyncio.sleep(0)
    local.replicas = {}
    holder.on_peer_holds("2", holder.me, 1)
    local.on_held(0)
    holder.on_peer_holds("2", holder.me, 0)  # What was promised is not taken back in the answer.
    assert (await writing).acks == 2


async def test_eventual_write_is_shown_to_its_session_as_tentative(harness: RouterHarness) -> None:
    """And to eventual reads; not to strong ones."""
    harness.follow("2")
    written = await harness.router.put(put(level=EVENTUAL), context(harness))
    assert written.operation_id == "0.1.1.1"
    found = await harness.router.get(get(level=SESSION, session=written.served.session), context(harness))
    assert (found.value, found.tentative, found.revision) == (b"v", True, 0)
    harness.index = 1
    assert not (await harness.router.get(get(), context(harness))).found
    harness.answer = NoLeader("nobody answers")
    state = await harness.router.operation(kv_pb2.OperationRequest(operation_id="0.1.1.1"), context(harness))
    assert state.state == kv_pb2.OPERATION_STATE_PENDING


async def test_tentative_deletion_seen_is_in_the_token(harness: RouterHarness) -> None:
    """Else the session's next read, at another replica, could find the key again."""
    await harness.router.put(put(), context(harness))
    harness.follow("2")
    delete = kv_pb2.DeleteRequest(key=b"k", consistency=EVENTUAL)
    await harness.router.delete(delete, context(harness))
    seen = await harness.router.get(get(level=EVENTUAL), context(harness))
    position = kv_pb2.SessionToken.FromString(seen.served.session).positions[0]
    assert (seen.found, [(o.node, o.sequence) for o in position.origins]) == (False, [("1", 1)])


async def test_range_with_tentative_keys_has_them_in_the_token(harness: RouterHarness) -> None:
    """As for a single key."""
    harness.follow("2")
    await harness.router.put(put(level=EVENTUAL), context(harness))
    found = await harness.ranges.range(kv_pb2.RangeRequest(consistency=SESSION), context(harness))
    position = kv_pb2.SessionToken.FromString(found.served[0].session).positions[0]
    assert ([item.key for item in found.items], [o.sequence for o in position.origins]) == ([b"k"], [1])


# ---- levels ---------------------------------------------------------------------------------------------------------


async def test_session_read_behind_its_token_is_forwarded_to_the_leader(harness: RouterHarness) -> None:
    """After a share of the time: the replica may catch up."""
    harness.follow("2")
    harness.answer = kv_pb2.GetResponse(found=True)
    assert (await harness.router.get(get(level=SESSION, session=token(revision=9)), context(harness))).found
    assert harness.forwarded == [("2", 1)]


async def test_session_read_at_a_leader_that_lacks_a_write_is_not_weakened(harness: RouterHarness) -> None:
    """An eventual write that only another replica holds: no read index brings it here, so it must not be served."""
    with pytest.raises(Unavailable):
        await harness.router.get(get(level=SESSION, session=token(n2=5)), context(harness, 0.05))


async def test_session_read_waits_until_the_write_arrives(harness: RouterHarness) -> None:
    """Held is enough."""
    reading = asyncio.ensure_future(
        harness.router.get(get(level=SESSION, session=token(n2=1)), context(harness))
    )
    await asyncio.sleep(0)
    batch = replication_pb2.EventualBatch(node="2", incarnation=1)
    batch.writes.add(node="2", incarnation=1, sequence=1, key=b"k", value=b"seen", hlc=1, base=1)
    harness.replica.on_eventual(batch, None, harness.loop.time())
    harness.driver.wake(0)
    assert (await reading).value == b"seen"


async def test_session_of_another_history_ends_its_wait_with_the_first_entry(harness: RouterHarness) -> None:
    """An empty replica cannot tell at first; the session does not wait for an index that means nothing here."""
    machine = harness.replica.machine
    history = machine.history
    machine.history = 0
    lost = kv_pb2.SessionToken(
        positions=[{"shard": 0, "revision": 99, "history": history + 1}]
    ).SerializeToString()
    reading = asyncio.ensure_future(
        harness.router.get(get(level=SESSION, session=lost), context(harness, 5.0))
    )
    await asyncio.sleep(0)
    machine.history = history
    await harness.router.put(put(), context(harness))
    with pytest.raises(SessionLost):
        await reading


async def test_bounded_read_within_its_bound_is_served_here(harness: RouterHarness) -> None:
    """The leader's bound is the age of its last quorum."""
    found = await harness.router.get(get(level=BOUNDED, max_staleness_ms=10_000), context(harness))
    assert (found.served.consistency, found.served.node) == (BOUNDED, "1")
    assert found.served.staleness_ms <= 10_000


@pytest.mark.parametrize("hops", [0, 2])
async def test_bounded_read_beyond_the_leaders_bound_asks_a_majority(
    harness: RouterHarness, hops: int
) -> None:
    """Also on its last hop: the leader needs nobody to forward to."""
    harness.replica.raft.progress["2"].acked_at = harness.replica.raft.progress["3"].acked_at = (
        harness.loop.time() - 1.0
    )
    harness.answers_rounds = True
    found = await harness.router.get(get(level=BOUNDED, max_staleness_ms=100), context(harness, hops=hops))
    assert found.served.node == "1"


@pytest.mark.parametrize(("shards", "reads"), [(1, 1), (2, 4)])
async def test_bounded_range_with_a_bound_below_a_round_trip_does_not_ask_for_ever(
    shards: int, reads: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each further round would be as old when it is answered: a shard is asked again once, if others had to be waited for."""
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
            ack = failure_detection_pb2.ShardAck(term=replica.raft.term, accepted=True)
            replica.raft.on_lead_ack("2", ack, number, sent, harness.loop.time())
            harness.driver.wake(shard)

    harness.want_round = want_round  # type: ignore[method-assign]
    for replica in harness.replicas.values():
        replica.raft.progress["2"].acked_at = replica.raft.progress["3"].acked_at = harness.loop.time() - 1.0
    request = kv_pb2.RangeRequest(consistency=BOUNDED, max_staleness_ms=5)
    assert len((await harness.ranges.range(request, context(harness, 1.0))).served) == shards
    assert len(asked) == reads


async def test_bounded_read_at_a_follower_without_a_bound_is_forwarded_or_refused(
    harness: RouterHarness,
) -> None:
    """Never weaker than asked."""
    harness.follow("2")
    harness.answer = kv_pb2.GetResponse(found=True)
    assert (await harness.router.get(get(level=BOUNDED, max_staleness_ms=10), context(harness))).found
    with pytest.raises(Unavailable):
        await harness.router.get(get(level=BOUNDED, max_staleness_ms=10), context(harness, hops=2))


async def test_strong_read_at_a_follower_asks_the_leader_for_the_index(harness: RouterHarness) -> None:
    """And is served here once that is applied."""
    harness.follow("2")
    harness.index = 1
    assert (await harness.router.get(get(), context(harness))).served.node == "1"
    harness.index = 5
    with pytest.raises(DeadlineExpired):
        await harness.router.get(get(), context(harness, 0.05))


async def test_strong_read_whose_leader_is_deposed_meanwhile_asks_the_next_one(
    harness: RouterHarness,
) -> None:
    """A shard that is handed over is not an error, also for callers that do not try again."""
    harness.answers_rounds = False
    read = asyncio.ensure_future(harness.router.get(get(), context(harness)))
    await asyncio.sleep(0)
    assert harness.replica.raft.reads
    harness.follow("2")
    assert (await read).served.node == "1"


# ---- ranges ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("reverse", [False, True])
async def test_range_in_pages_has_every_key_once(reverse: bool) -> None:
    """The token of a page leads to the next, in both directions, over several shards."""
    harness = RouterHarness(asyncio.get_running_loop(), shards=3)
    for number in range(7):
        await harness.router.put(put(b"k%d" % number), context(harness))
    keys = []
    page_token = b""
    while True:
        page = await harness.ranges.range(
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
    counted = await harness.ranges.range(
        kv_pb2.RangeRequest(prefix=b"k", count_only=True, consistency=STRONG), context(harness)
    )
    assert (counted.count, len(counted.items)) == (7, 0)


async def test_range_backwards_shows_tentative_writes_in_their_places(harness: RouterHarness) -> None:
    """Those that the replica holds, over committed rows and between them; a tentative deletion hides a row."""
    for key in (b"a", b"c", b"e"):
        await harness.router.put(put(key), context(harness))
    harness.follow("")  # Nobody gives them a place in the log.
    for key in (b"b", b"f"):
        await harness.router.put(put(key, EVENTUAL), context(harness))
    await harness.router.delete(kv_pb2.DeleteRequest(key=b"c", consistency=EVENTUAL), context(harness))
    page = await harness.ranges.range(
        kv_pb2.RangeRequest(consistency=EVENTUAL, reverse=True), context(harness)
    )
    assert [(item.key, item.tentative) for item in page.items] == [
        (b"f", True),
        (b"e", False),
        (b"b", True),
        (b"a", False),
    ]


async def test_range_backwards_reads_no_more_than_it_gives(
    harness: RouterHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The last ten of many keys cost ten rows, and the one that shows that there are more."""
    for number in range(200):
        await harness.router.put(put(b"k%03d" % number), context(harness))
    scan = range_router.scan
    read = list[bytes]()

    def counted(*arguments: Any) -> Iterator[tuple[bytes, VisibleVersion | None]]:
        for row in scan(*arguments):
            read.append(row[0])
            yield row

    monkeypatch.setattr(range_router, "scan", counted)
    page = await harness.ranges.range(
        kv_pb2.RangeRequest(limit=10, consistency=STRONG, reverse=True), context(harness)
    )
    assert [item.key for item in page.items] == [b"k%03d" % number for number in range(199, 189, -1)]
    assert len(read) == 11


@pytest.mark.parametrize("reverse", [False, True])
async def test_range_whose_remote_part_was_cut_ends_where_that_does(reverse: bool) -> None:
    """What follows the part's last key there is not known; the next page begins behind it."""
    harness = RouterHarness(asyncio.get_running_loop(), shards=2)
    here = next(b"k%d" % number for number in range(1, 9) if harness.map.shard_of(b"k%d" % number) == 1)
    await harness.router.put(put(here), context(harness))
    harness.follow("2")
    part, beyond = (b"z", b"a") if reverse else (b"a", b"z")
    harness.answer = kv_pb2.RangeResponse(
        items=[kv_pb2.KeyValue(key=part)], next_page_token=part, reverse=reverse
    )
    request = kv_pb2.RangeRequest(consistency=BOUNDED, max_staleness_ms=60_000, reverse=reverse)
    page = await harness.ranges.range(request, context(harness))
    assert ([item.key for item in page.items], page.next_page_token) == ([part], part)
    harness.answer = kv_pb2.RangeResponse(items=[kv_pb2.KeyValue(key=beyond)], reverse=reverse)
    page = await harness.ranges.range(request, context(harness))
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
def test_range_by_a_complete_tag_asks_one_shard(prefix: bytes, one_shard: bool) -> None:
    """An empty tag is none: such keys are spread over all shards."""
    shards = shards_of_prefix(prefix, 16)
    assert (len(shards) == 1) is one_shard
    for suffix in (b"", b"1", b"}2", b"{3}"):
        assert shard_of(prefix + suffix, 16) in shards or (not prefix + suffix)


# ---- operations -----------------------------------------------------------------------------------------------------


def test_operation_of_each_state_is_told(harness: RouterHarness) -> None:
    """Applied, superseded, settled, pending, unknown."""
    machine = harness.replica.machine
    machine.sequenced[Origin("2", 1)] = 3
    machine.placed.append((Origin("2", 1), 3, 8, b"k"))
    states = [
        harness.router._operation(harness.replica, Origin("2", 1), sequence).state for sequence in (3, 2, 4)
    ]
    assert states == [
        kv_pb2.OPERATION_STATE_APPLIED,
        kv_pb2.OPERATION_STATE_SETTLED,
        kv_pb2.OPERATION_STATE_UNKNOWN,
    ]


@pytest.mark.parametrize("text", ["", "nonsense", "99.n.1.1", "-1.n.1.1", "0.n.1.x"])
async def test_operation_id_that_is_none_is_refused(harness: RouterHarness, text: str) -> None:
    """With the field's name."""
    with pytest.raises(InvalidRequest) as error:
        await harness.router.operation(kv_pb2.OperationRequest(operation_id=text), context(harness))
    assert error.value.field == "operation_id"


def test_stand_is_a_leader_with_one_entry(harness: RouterHarness) -> None:
    """What the other tests begin with."""
    assert isinstance(harness.replica, Replica)
    assert (harness.replica.is_leader, harness.replica.applied) == (True, 1)


async def test_operation_that_is_pending_here_is_asked_of_the_leader(harness: RouterHarness) -> None:
    """The leader has applied the most: so answers of different nodes do not go back in time."""
    harness.follow("2")
    written = await harness.router.put(put(level=EVENTUAL), context(harness))
    harness.answer = kv_pb2.OperationResponse(state=kv_pb2.OPERATION_STATE_APPLIED, revision=9)
    request = kv_pb2.OperationRequest(operation_id=written.operation_id)
    assert (await harness.router.operation(request, context(harness))).revision == 9
    harness.answer = kv_pb2.OperationResponse(state=kv_pb2.OPERATION_STATE_UNKNOWN)
    assert (await harness.router.operation(request, context(harness))).state == kv_pb2.OPERATION_STATE_PENDING
