"""Tests of peer message validation.

The malformed cases are minimized from inputs that halted nodes in fuzzing.
"""

from __future__ import annotations

from typing import Any

import pytest

from kvapi.v1 import (
    election_pb2,
    gossip_pb2,
    kv_pb2,
    members_pb2,
    message_pb2,
    replication_pb2,
    two_phase_commit_pb2,
)
from kvnode import limits, rules
from kvnode.api.validation.peer import PeerValidator
from kvnode.codec.messages import (
    AppendRequest,
    AppendResponse,
    HeartbeatRequest,
    HeartbeatResponse,
    Message,
    ShardAck,
    ShardAppendResult,
    ShardHeartbeat,
)
from kvnode.errors import InvalidRequest
from kvnode.routing.shard_map import make_shard_map
from kvnode.shard.replica import Replica
from kvnode.storage.memtable import Table
from kvnode.types import HardState, Origin
from tests.support.memory_store import MemoryStore
from tests.support.messages import to_generated
from tests.support.raft_messages import append, follower

MEMBERS = {"n1": "a:1", "n2": "a:2", "n3": "a:3"}
MAP = make_shard_map(MEMBERS, 2, 3)
KEY, FOREIGN = (next(key for n in range(99) if MAP.shard_of(key := b"%d" % n) == shard) for shard in (0, 1))
U64 = 2**64 - 1


def make_validator() -> PeerValidator:
    """Return the validator of n1, which hosts only shard 0."""
    raft = follower(leader="n3")
    table = Table(0, MemoryStore())
    replica = Replica(
        0,
        Origin("n1", 1),
        raft.voters,
        table,
        raft.log,
        HardState(),
        raft.settings,
        1.0,
        0.0,
        raft.rng,
        int,
        0.0,
        lambda replica: None,
    )
    replica.raft = raft
    return PeerValidator("n1", MAP, {0: replica})


def eventual(batch: dict[str, Any] | None = None, **write: Any) -> replication_pb2.ReplicateEventualRequest:
    """Return a valid eventual write from n2 to shard 0, with the given fields replaced."""
    fields = {"node": "n2", "incarnation": 1, "sequence": 1, "key": KEY, "hlc": 5, **write}
    header = {"shard": 0, "node": "n2", "incarnation": 1, **(batch or {})}
    return replication_pb2.ReplicateEventualRequest(
        batches=[{**header, "writes": [replication_pb2.EventualWrite(**fields)]}]
    )


def prepare(key: bytes = KEY, **fields: Any) -> two_phase_commit_pb2.PrepareRequest:
    """Return a valid prepare request that puts `key`, with `fields` replaced."""
    part = two_phase_commit_pb2.TransactionPart(then=[kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=key))])
    transaction = two_phase_commit_pb2.TransactionId(start=1, id=b"i" * 16)
    known = {"transaction": transaction, "participants": [0, 1], "anchor": 1, "part": part, **fields}
    return two_phase_commit_pb2.PrepareRequest(**known)


def sent_by(sender: str, request: Any) -> Any:
    """Set the sender in the request's header and return the request."""
    if request.message is None:
        request.message = Message()
    request.message.from_node = sender
    return request


def introduction(**fields: Any) -> members_pb2.JoinRequest:
    """Return an introduction with a valid map, in which `fields` are replaced."""
    valid = {
        "epoch": 1,
        "history": 1,
        "copies": 1,
        "members": [{"name": "n1"}],
        "shards": [{"now": {"voters": ["n1"]}}] * 2,
    }
    return members_pb2.JoinRequest(map=valid | fields)


MALFORMED = {
    "map": [
        introduction(epoch=U64),
        introduction(members=[{"name": "n1"}] * 2),
        introduction(members=[{"name": "n2"}]),
        introduction(shards=[{}] * 2),
    ],
    "message.from_node": [sent_by("n" * 1000, members_pb2.JoinRequest())],
    "moved.shard": [members_pb2.ChangeRequest(moved={"shard": 2, "replicas": {"voters": ["n1"]}})],
    "last_log_index": [election_pb2.RequestVoteRequest(term=3, last_log_index=U64)],
    "batches[0].writes[0].key": [eventual(key=b""), eventual(key=b"k" * 4097), eventual(key=FOREIGN)],
    "batches[0].node": [eventual({"node": "n1"}), eventual({"node": "x" * 300}), eventual({"node": ""})],
    "batches[0].writes[0].node": [eventual(node="n3"), eventual(incarnation=2)],
    "batches[0].writes[0].sequence": [
        eventual(sequence=0),
        eventual(sequence=U64),
        eventual(hlc=U64),
        eventual(base=U64),
    ],
    "batches[0].writes[0].skipped": [eventual(skipped=1), eventual(replaced_by=U64), eventual(place=1)],
    "batches[0].writes[0].after": [
        eventual(after=[{"node": "n3"}] * (rules.SEEN_NODES_MAX + 1)),
        eventual(after=[{"node": "n" * (limits.MEMBER_NAME_SIZE_MAX + 1)}]),
    ],
    "batches[0].sequenced": [eventual({"sequenced": U64})],
    "participants": [prepare(participants=[1]), prepare(participants=[0, 0, 1]), prepare(participants=[])],
    "transaction.start": [prepare(transaction=two_phase_commit_pb2.TransactionId(start=U64, id=b"i" * 16))],
    "part.then[0].put.key": [prepare(b""), prepare(b"k" * 5000)],
    "part.then[0].key": [prepare(FOREIGN)],
    "part.then[0]": [prepare(part=two_phase_commit_pb2.TransactionPart(then=[kv_pb2.BatchOperation()]))],
    "committed_at": [two_phase_commit_pb2.ResolveRequest(committed_at=U64)],
    "request.session": [
        two_phase_commit_pb2.DecideRequest(request=kv_pb2.RequestId(session=b"s" * 600, sequence=1))
    ],
    "leads[0].term": [
        sent_by("n2", HeartbeatRequest(leads=[ShardHeartbeat(term=term)])) for term in (3, U64)
    ],
    "appends[0].term": [sent_by("n2", AppendRequest(appends=[append((3, 2))]))],
    "appends[0].entries": [sent_by("n3", AppendRequest(appends=[append((1, 1), 3)]))],
    "last_index": [
        sent_by("n3", replication_pb2.InstallSnapshotRequest(term=3, last_index=U64, last_term=1))
    ],
}


@pytest.mark.parametrize(
    ("field", "request_"), [(field, message) for field, messages in MALFORMED.items() for message in messages]
)
def test_malformed_peer_request_is_rejected_with_its_field(field: str, request_: Any) -> None:
    """None of these requests may reach a log or change a replica's state."""
    with pytest.raises(InvalidRequest) as error:
        make_validator().check_request(to_generated(request_))
    assert error.value.field == field


@pytest.mark.parametrize(
    "message",
    [
        eventual(),
        eventual(sequence=3, skipped=2, replaced_by=4),
        eventual(after=[{"node": "n" * limits.MEMBER_NAME_SIZE_MAX}] * rules.SEEN_NODES_MAX),
        prepare(),
        introduction(),
        sent_by("n3", AppendRequest(appends=[append((3, 2), 3)])),
    ],
)
def test_well_formed_peer_request_is_accepted(message: Any) -> None:
    make_validator().check_request(to_generated(message))


@pytest.mark.parametrize(
    "answer",
    [
        AppendResponse(results=[ShardAppendResult(shard=7)]),
        AppendResponse(results=[ShardAppendResult(term=U64)]),
        AppendResponse(results=[ShardAppendResult(term=3, index=U64)]),
        HeartbeatResponse(map=introduction(epoch=0).map),
        replication_pb2.ReplicateEventualResponse(held=[{"shard": 7}]),
        HeartbeatResponse(acks=[ShardAck(term=U64)]),
    ],
)
def test_malformed_peer_response_is_rejected(answer: Any) -> None:
    """The responses have an unknown shard, an out-of-range term or index, or an invalid map."""
    with pytest.raises(InvalidRequest):
        make_validator().check_response(answer)


def check_gossip(is_request: bool, **fields: Any) -> None:
    """Check an exchange with a valid suspicion, in which the given fields are replaced."""
    valid = {"name": "n2", "version": 3, "state": message_pb2.NODE_STATE_ACTIVE, "suspected_by": "n3"}
    records = [gossip_pb2.MemberRecord(**{**valid, **fields})]
    if is_request:
        make_validator().check_request(gossip_pb2.ExchangeRequest(records=records))
    else:
        make_validator().check_response(gossip_pb2.ExchangeResponse(records=records))


@pytest.mark.parametrize("is_request", [True, False])
@pytest.mark.parametrize(
    ("field", "fields"),
    [
        ("state", {"state": message_pb2.NODE_STATE_FAILED}),
        ("state", {"state": 99}),
        ("suspected_by", {"suspected_by": "n3\n"}),
        ("suspected_by", {"suspected_by": "n" * 64}),
        ("version", {"version": 2}),
        ("version", {"suspected_by": ""}),
    ],
)
def test_malformed_gossip_record_is_rejected(is_request: bool, field: str, fields: dict[str, Any]) -> None:
    with pytest.raises(InvalidRequest, match=rf"records\[0\]\.{field}"):
        check_gossip(is_request, **fields)


def test_suspicion_by_a_member_that_is_not_in_the_map_is_accepted() -> None:
    check_gossip(is_request=True, suspected_by="n9~2")
