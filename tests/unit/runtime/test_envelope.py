"""The envelope: who may talk to this node."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from kvapi.v1 import election_pb2, failure_detection_pb2, members_pb2, message_pb2, replication_pb2
from kvnode import cluster_version
from kvnode.errors import InvalidRequest, OldCopy, Unavailable, WrongCluster
from kvnode.peer.header import PeerHeaders
from kvnode.protocol.placement.cluster_map import ClusterMap, InitialMember, found, successor
from kvnode.runtime.incarnations import Incarnation, IncarnationTracker

HISTORY = 7
MAP = found(
    {name: InitialMember(f"{name}:1", f"uid-{name}") for name in "abc"},
    4,
    3,
    HISTORY,
    cluster_version.MAX_SUPPORTED,
)
MARK = 55
"""Of the start of b that a has met."""


def envelopes(me: str = "a", cluster_map: ClusterMap = MAP, **fields: Any) -> PeerHeaders:
    """A member's."""
    numbers = itertools.count(1)
    options = {
        "cluster_id": "c1",
        "uid": f"uid-{me}",
        "incarnation": 2,
        "incarnations": IncarnationTracker({"uid-b": Incarnation(2, MARK)}, lambda: None),
        "check_start": lambda peer, mark, address: None,
        **fields,
    }
    return PeerHeaders(
        me=me, cluster_map=cluster_map, clock=lambda: next(numbers), observe=lambda stamp: True, **options
    )


def sealed(request: Any = None, **changes: Any) -> Any:
    """b's message to a, with changes to its envelope."""
    message = envelopes("b").seal("a", request or replication_pb2.AppendRequest())
    for name, value in changes.items():
        setattr(message.message, name, value)
    return message


def invited(name: str, uid: str = "") -> ClusterMap:
    """The next map, with one more member."""
    following = successor(MAP)
    following.members.add(name=name, address=f"{name}:1", uid=uid)
    return following


def test_sealed_message_of_a_member_is_taken() -> None:
    """Everything that the envelope promises is in it."""
    message = sealed()
    envelopes().check(message)
    envelope = message.message
    assert (envelope.from_node, envelope.to_node, envelope.from_incarnation, envelope.from_uid) == (
        "b",
        "a",
        2,
        "uid-b",
    )
    assert (envelope.type, envelope.protocol_version, envelope.id) == (
        message_pb2.MESSAGE_TYPE_DATA,
        cluster_version.MAX_SUPPORTED,
        1,
    )
    assert (envelope.cluster_id, envelope.history) == ("c1", HISTORY)


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        (failure_detection_pb2.HeartbeatRequest(), message_pb2.MESSAGE_TYPE_HEARTBEAT),
        (election_pb2.RequestVoteRequest(), message_pb2.MESSAGE_TYPE_ELECTION),
        (replication_pb2.ReadIndexRequest(), message_pb2.MESSAGE_TYPE_CONTROL),
        (replication_pb2.ReplicateEventualRequest(), message_pb2.MESSAGE_TYPE_DATA),
    ],
)
def test_sealed_message_has_the_type_of_its_protocol(message: Any, kind: int) -> None:
    """It decides the queue, never the meaning."""
    assert envelopes().seal("b", message).message.type == kind


@pytest.mark.parametrize(
    ("changes", "says"),
    [
        ({"cluster_id": "other"}, "belongs to cluster c1"),
        ({"cluster_id": ""}, "unset"),
        ({"protocol_version": 99}, "uses cluster version 99.*support a common version"),
        ({"history": HISTORY + 1}, "another generation of cluster c1"),
        ({"history": 0}, "did not state its generation"),
        ({"to_node": "c"}, "a received a message for 'c'"),
        ({"from_node": "z"}, "not a peer of a"),
        ({"from_node": "a"}, "not a peer of a"),
        ({"from_node": ""}, "not a peer of a"),
    ],
)
def test_message_of_a_stranger_is_refused_with_the_reason(changes: dict[str, Any], says: str) -> None:
    """What happened, to whom, and what to do."""
    with pytest.raises(WrongCluster, match=says):
        envelopes().check(sealed(**changes))


def test_member_that_comes_back_without_its_disk_is_refused() -> None:
    """It may have voted, and does not know: another directory under the same name is another node."""
    with pytest.raises(WrongCluster, match="lost its disk"):
        envelopes().check(sealed(from_uid="uid-new"))


def test_message_of_a_level_that_both_speak_is_taken(monkeypatch: pytest.MonkeyPatch) -> None:
    """While the cluster's level rises, some members have heard of it and some have not."""
    message = sealed(protocol_version=cluster_version.MAX_SUPPORTED + 1)
    with pytest.raises(WrongCluster, match="uses cluster version"):
        envelopes().check(message)
    monkeypatch.setattr(cluster_version, "newest", lambda: cluster_version.MAX_SUPPORTED + 1)
    envelopes().check(message)


def test_refused_message_moves_neither_clock_nor_memory() -> None:
    """A stranger must not drag the clock along, or have its start remembered."""
    seen: list[int] = []
    saved: list[bool] = []
    mine = envelopes(incarnations=IncarnationTracker({}, lambda: saved.append(True)))
    mine.observe = lambda stamp: bool(seen.append(stamp)) or True
    heartbeat = failure_detection_pb2.HeartbeatRequest(lives=[MARK])
    with pytest.raises(WrongCluster):
        mine.check(sealed(heartbeat, cluster_id="other"))
    assert (seen, saved) == ([], [])
    mine.check(sealed(heartbeat, sent_at=77))
    assert (seen, saved) == ([77], [True])


@pytest.mark.parametrize("uid", ["", "u" * 200])
def test_member_without_a_data_directory_is_refused(uid: str) -> None:
    """Nobody could tell its starts from those of a copy."""
    with pytest.raises(InvalidRequest, match="from_uid"):
        envelopes().check(sealed(from_uid=uid))


@pytest.mark.parametrize(
    "kind", [failure_detection_pb2.HeartbeatRequest, failure_detection_pb2.HeartbeatResponse]
)
def test_start_of_a_member_is_introduced_by_a_heartbeat(kind: Any) -> None:
    """Or by the answer to one. Before that it may be an old copy that has forgotten a vote: nothing else of it is taken."""
    mine = envelopes()
    append = sealed(from_incarnation=3)
    with pytest.raises(Unavailable, match="has just started"):
        mine.check(append)
    mine.check(sealed(kind(lives=[MARK, 66]), from_incarnation=3))
    mine.check(append)
    with pytest.raises(OldCopy):
        mine.check(sealed(from_incarnation=2))


def test_map_is_taken_of_a_member_that_has_just_started() -> None:
    """It may never introduce its start by a heartbeat: the map that it knows says that this node is no member any more. An old
    copy's word is still none."""
    answer = members_pb2.IntroduceResponse(map=MAP)
    envelopes().check(sealed(answer, from_incarnation=3))
    with pytest.raises(OldCopy):
        envelopes().check(sealed(answer, from_incarnation=1))


def test_members_that_come_and_go_are_known_by_the_newest_map() -> None:
    """One that is invited has no data directory yet, and cannot speak before it has come."""
    mine = envelopes()
    theirs = envelopes("d")
    heartbeat = theirs.seal("a", failure_detection_pb2.HeartbeatRequest(lives=[1]))
    for known in (MAP, invited("d")):
        mine.follow(known)
        with pytest.raises(WrongCluster):
            mine.check(heartbeat)
    mine.follow(invited("d", "uid-d"))
    mine.check(heartbeat)
    mine.follow(MAP)
    with pytest.raises(WrongCluster, match="not a peer of a"):
        mine.check(heartbeat)


def test_stranger_that_belongs_to_no_cluster_yet_may_introduce_itself() -> None:
    """It speaks no level, and is no member. One of another cluster, or of an old founding of this one, may not."""
    mine = envelopes()
    nowhere = ClusterMap(level=99)
    stranger = envelopes("z", nowhere).seal("", members_pb2.IntroduceRequest())
    mine.check_stranger(stranger)
    with pytest.raises(WrongCluster):
        mine.check(stranger)
    for changes in ({"cluster_id": "other"}, {"history": HISTORY + 1}, {"history": HISTORY}):
        other = type(stranger).FromString(stranger.SerializeToString())
        for name, value in changes.items():
            setattr(other.message, name, value)
        with pytest.raises(WrongCluster):
            mine.check_stranger(other)
