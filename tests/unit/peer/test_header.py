"""Tests of the peer message header, which decides whose messages a node accepts."""

from __future__ import annotations

import itertools
from typing import Any

import pytest

from kvapi.v1 import election_pb2, members_pb2, message_pb2, replication_pb2
from kvnode import cluster_version
from kvnode.codec.messages import AppendRequest, HeartbeatRequest, HeartbeatResponse
from kvnode.errors import InvalidRequest, StaleDataDir, Unavailable, WrongCluster
from kvnode.peer.header import PeerHeaders
from kvnode.protocol.placement.cluster_map import ClusterMap, InitialMember, initial_map, successor
from kvnode.runtime.incarnations import Incarnation, IncarnationTracker

GENERATION = 7
MAP = initial_map(
    {name: InitialMember(f"{name}:1", f"uid-{name}") for name in "abc"},
    4,
    3,
    GENERATION,
    cluster_version.MAX_SUPPORTED,
)
BOOT_ID = 55
"""The boot id of the incarnation of b that a knows."""


def make_headers(me: str = "a", cluster_map: ClusterMap = MAP, **fields: Any) -> PeerHeaders:
    """Return the `PeerHeaders` of member `me`."""
    numbers = itertools.count(1)
    options = {
        "cluster_id": "c1",
        "uid": f"uid-{me}",
        "incarnation": 2,
        "incarnations": IncarnationTracker({"uid-b": Incarnation(2, BOOT_ID)}, lambda: None),
        "check_incarnation": lambda peer, boot_id, address, is_response: None,
        **fields,
    }
    return PeerHeaders(
        me=me, cluster_map=cluster_map, clock=lambda: next(numbers), observe=lambda stamp: True, **options
    )


def message_from_b(request: Any = None, **changes: Any) -> Any:
    """Return a message from b to a, with `changes` applied to its header."""
    message = make_headers("b").add_header("a", request or AppendRequest())
    for name, value in changes.items():
        setattr(message.message, name, value)
    return message


def invited(name: str, uid: str = "") -> ClusterMap:
    """Return the successor of `MAP` with one more member."""
    next_map = successor(MAP)
    next_map.members.add(name=name, address=f"{name}:1", uid=uid)
    return next_map


def test_message_from_a_member_is_accepted() -> None:
    message = message_from_b()
    make_headers().check(message)
    header = message.message
    assert (header.from_node, header.to_node, header.from_incarnation, header.from_uid) == (
        "b",
        "a",
        2,
        "uid-b",
    )
    assert (header.type, header.protocol_version, header.id) == (
        message_pb2.MESSAGE_TYPE_DATA,
        cluster_version.MAX_SUPPORTED,
        1,
    )
    assert (header.cluster_id, header.history) == ("c1", GENERATION)


@pytest.mark.parametrize(
    ("message", "kind"),
    [
        (HeartbeatRequest(), message_pb2.MESSAGE_TYPE_HEARTBEAT),
        (election_pb2.RequestVoteRequest(), message_pb2.MESSAGE_TYPE_ELECTION),
        (members_pb2.JoinRequest(), message_pb2.MESSAGE_TYPE_CONTROL),
        (replication_pb2.ReplicateEventualRequest(), message_pb2.MESSAGE_TYPE_DATA),
    ],
)
def test_header_has_the_message_type_of_its_protocol(message: Any, kind: int) -> None:
    assert make_headers().add_header("b", message).message.type == kind


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"cluster_id": "other"}, "belongs to cluster c1"),
        ({"cluster_id": ""}, "unset"),
        ({"protocol_version": 99}, "uses cluster version 99.*support a common version"),
        ({"protocol_version": 1}, "uses cluster version 1.*no rolling upgrade from the release that b runs"),
        ({"rules_digest": 7}, "b and a run different builds.*00000007"),
        ({"history": GENERATION + 1}, "another generation of cluster c1"),
        ({"history": 0}, "did not state its generation"),
        ({"to_node": "c"}, "a received a message for 'c'"),
        ({"from_node": "z"}, "not a peer of a"),
        ({"from_node": "a"}, "not a peer of a"),
        ({"from_node": ""}, "not a peer of a"),
    ],
)
def test_message_with_a_foreign_header_is_rejected_with_the_reason(
    changes: dict[str, Any], reason: str
) -> None:
    with pytest.raises(WrongCluster, match=reason):
        make_headers().check(message_from_b(**changes))


def test_generated_message_without_a_header_is_rejected() -> None:
    with pytest.raises(WrongCluster, match="an unnamed node"):
        make_headers().check(AppendRequest())


def test_member_with_a_new_data_directory_is_rejected() -> None:
    """The member may have voted before it lost its disk, so the new directory counts as another node."""
    with pytest.raises(WrongCluster, match="lost its disk"):
        make_headers().check(message_from_b(from_uid="uid-new"))


def test_message_of_any_supported_cluster_version_is_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    """During an upgrade, members learn the new cluster version at different times."""
    message = message_from_b(protocol_version=cluster_version.MAX_SUPPORTED + 1)
    with pytest.raises(WrongCluster, match="uses cluster version"):
        make_headers().check(message)
    monkeypatch.setattr(cluster_version, "newest", lambda: cluster_version.MAX_SUPPORTED + 1)
    make_headers().check(message)


def test_rejected_message_updates_neither_clock_nor_incarnations() -> None:
    seen: list[int] = []
    saved: list[bool] = []
    receiver = make_headers(incarnations=IncarnationTracker({}, lambda: saved.append(True)))
    receiver.observe = lambda stamp: bool(seen.append(stamp)) or True
    heartbeat = HeartbeatRequest(lives=[BOOT_ID])
    with pytest.raises(WrongCluster):
        receiver.check(message_from_b(heartbeat, cluster_id="other"))
    assert (seen, saved) == ([], [])
    receiver.check(message_from_b(heartbeat, sent_at=77))
    assert (seen, saved) == ([77], [True])


@pytest.mark.parametrize("uid", ["", "u" * 200])
def test_message_with_an_invalid_uid_is_rejected(uid: str) -> None:
    """Without a uid, a restart cannot be distinguished from a stale data directory."""
    with pytest.raises(InvalidRequest, match="from_uid"):
        make_headers().check(message_from_b(from_uid=uid))


@pytest.mark.parametrize("kind", [HeartbeatRequest, HeartbeatResponse])
def test_new_incarnation_is_accepted_only_after_a_heartbeat(kind: Any) -> None:
    """Without its boot ids, the sender could be a stale copy that has forgotten a vote."""
    receiver = make_headers()
    append = message_from_b(from_incarnation=3)
    with pytest.raises(Unavailable, match="has just started"):
        receiver.check(append)
    receiver.check(message_from_b(kind(lives=[BOOT_ID, 66]), from_incarnation=3))
    receiver.check(append)
    with pytest.raises(StaleDataDir):
        receiver.check(message_from_b(from_incarnation=2))


def test_cluster_map_is_accepted_from_an_unconfirmed_incarnation() -> None:
    """The sender sends no heartbeats to a node that its map has removed.

    An older incarnation is still rejected.
    """
    answer = members_pb2.JoinResponse(map=MAP)
    make_headers().check(message_from_b(answer, from_incarnation=3))
    with pytest.raises(StaleDataDir):
        make_headers().check(message_from_b(answer, from_incarnation=1))


def test_accepted_senders_follow_the_latest_cluster_map() -> None:
    """An invited member has no uid yet and is rejected until it has joined."""
    receiver = make_headers()
    sender = make_headers("d")
    heartbeat = sender.add_header("a", HeartbeatRequest(lives=[1]))
    for known in (MAP, invited("d")):
        receiver.apply_cluster_map(known)
        with pytest.raises(WrongCluster):
            receiver.check(heartbeat)
    receiver.apply_cluster_map(invited("d", "uid-d"))
    receiver.check(heartbeat)
    receiver.apply_cluster_map(MAP)
    with pytest.raises(WrongCluster, match="not a peer of a"):
        receiver.check(heartbeat)


def test_node_without_a_cluster_may_introduce_itself() -> None:
    """A non-member of another cluster, or one that already has a generation, may not."""
    receiver = make_headers()
    nowhere = ClusterMap(level=99)
    introduction = make_headers("z", nowhere).add_header("", members_pb2.JoinRequest())
    receiver.check_cluster(introduction)
    with pytest.raises(WrongCluster):
        receiver.check(introduction)
    for changes in ({"cluster_id": "other"}, {"history": GENERATION + 1}, {"history": GENERATION}):
        other = type(introduction).FromString(introduction.SerializeToString())
        for name, value in changes.items():
            setattr(other.message, name, value)
        with pytest.raises(WrongCluster):
            receiver.check_cluster(other)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [({"protocol_version": 0}, "states no cluster version"), ({"rules_digest": 7}, "different builds")],
)
def test_incompatible_build_may_not_introduce_itself(changes: dict[str, int], reason: str) -> None:
    """The cluster would otherwise admit a member that can never take part."""
    with pytest.raises(WrongCluster, match=reason):
        make_headers().check_cluster(message_from_b(history=0, **changes))


def test_newer_release_may_introduce_itself() -> None:
    newer = cluster_version.MAX_SUPPORTED + 1
    make_headers().check_cluster(message_from_b(history=0, protocol_version=newer, rules_digest=7))
