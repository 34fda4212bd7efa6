"""Tests of membership changes: which are rejected, with which messages, and that all are idempotent."""

from __future__ import annotations

from collections.abc import Sequence

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import cluster_pb2, members_pb2
from kvnode import limits
from kvnode.errors import ChangeRefused, InvalidRequest
from kvnode.protocol.placement.changes import (
    DRAIN,
    HOLDS,
    JoinCandidate,
    LivenessView,
    admitted,
    awaits_handoff,
    decide,
    departed,
    moved,
    removable_members,
    reported,
)
from kvnode.protocol.placement.cluster_map import (
    REMOVE,
    ClusterMap,
    InitialMember,
    initial_map,
    member_of,
    successor,
    validate_map,
)
from kvnode.protocol.placement.zones import zone_warnings

SHARDS = 4
Request = cluster_pb2.ChangeMembersRequest


def cluster(nodes: int = 4, wanted: int = 3) -> ClusterMap:
    """Return the initial map of a cluster of n1, n2, …"""
    initial_members = {
        f"n{number}": InitialMember(f"h{number}:1", f"disk{number}") for number in range(1, nodes + 1)
    }
    return initial_map(initial_members, SHARDS, wanted, 7, 1)


def view(down: Sequence[str] = (), waiting: Sequence[str] = (), members: int = 9) -> LivenessView:
    """Return a view in which all members but `down` are live, and the nodes in `waiting` want to join."""
    names = frozenset(f"n{number}" for number in range(1, members + 1)) - frozenset(down)
    return LivenessView(
        names, {name: JoinCandidate(f"new-disk-of-{name}", f"new-{name}:1") for name in waiting}
    )


def add(name: str, address: str = "") -> Request:
    return Request(add=cluster_pb2.AddNode(name=name, address=address))


def replace(name: str, by: str = "") -> Request:
    return Request(replace=cluster_pb2.ReplaceNode(name=name, by=by))


def drain(name: str, copies: int = 0) -> Request:
    return Request(drain=cluster_pb2.DrainNode(name=name, copies=copies))


def remove(name: str, copies: int = 0) -> Request:
    return Request(remove=cluster_pb2.RemoveNode(name=name, copies=copies))


def plans(known: ClusterMap) -> dict[str, cluster_pb2.MemberPlan]:
    """Return each member's plan by name."""
    return {member.name: member.plan for member in known.members}


# ---- rejected changes --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("nodes", "wanted", "change", "down", "expected"),
    [
        (
            3,
            3,
            add("n2", "elsewhere:1"),
            (),
            "n2 is already a member at h2:1: to move it, restart it with the new",
        ),
        (3, 3, add("n4", "h2:1"), (), "h2:1 is already the address of n2"),
        (limits.NODES_MAX, 3, add("new", "h:1"), (), f"the maximum is {limits.NODES_MAX}"),
        (3, 3, replace("n2"), (), "n2 is running and has its data: drain it instead"),
        (
            3,
            3,
            replace("n2", by="n7"),
            ("n2",),
            "n7 is not a member and is not waiting to join: start it, or add it first",
        ),
        (
            3,
            3,
            replace("n2"),
            ("n2", "n3"),
            "shard 0 has no majority, with 1 of 3 replicas left: start the nodes",
        ),
        (3, 1, replace("n1"), ("n1",), "is on n1, which does not answer: start the nodes"),
        (1, 3, remove("n1"), (), "n1 is the last node that holds data: add another one first"),
        (1, 3, drain("n1", copies=1), (), "n1 is the last node that holds data"),
        (
            3,
            3,
            drain("n3"),
            (),
            "3 replicas need 3 nodes, but only 2 would be left: "
            "add a node first, or run kvctl node replication-factor 1",
        ),
        (
            3,
            3,
            remove("n3", copies=1),
            ("n2",),
            "n2 is down: without n3, shards 0, 1, 2, 3 would have no majority. Start n2",
        ),
        (
            5,
            5,
            remove("n5", copies=3),
            ("n1", "n2"),
            "are down: without n5, shards 0, 1, 2, 3 would have no majority. .* or replace them",
        ),
    ],
)
def test_change_that_cannot_complete_is_rejected_with_advice(
    nodes: int, wanted: int, change: Request, down: tuple[str, ...], expected: str
) -> None:
    with pytest.raises(ChangeRefused, match=expected):
        decide(cluster(nodes, wanted), change, view(down))


@pytest.mark.parametrize(
    ("change", "field", "expected"),
    [
        (Request(), "change", "missing; set one of"),
        (add("n5"), "add.address", "n5 is not waiting to join.* kvctl node add n5=HOST:PORT"),
        (replace("n9"), "replace.name", "'n9' is not a member; the members are n1, n2, n3, n4"),
        (drain("n9"), "name", "'n9' is not a member"),
        (remove("x" * 999), "name", f"'{'x' * 64}' is not a member"),
        (Request(copies=0), "copies", "0; the replication factor must be 1 to 7"),
        (Request(copies=8), "copies", "8; the replication factor must be 1 to 7"),
    ],
)
def test_invalid_change_is_rejected_with_the_field_name(change: Request, field: str, expected: str) -> None:
    with pytest.raises(InvalidRequest, match=expected) as refused:
        decide(cluster(), change, view())
    assert refused.value.field == field


@pytest.mark.parametrize(
    "change",
    [add("", "h:1"), add("n4~2", "h:1"), add("n 5", "h:1"), add("n5", "nowhere"), add("x" * 99, "h:1")],
)
def test_node_with_an_invalid_name_or_address_is_not_invited(change: Request) -> None:
    """Such a node could never join, and a name with a "~" suffix could collide with a replacement's name."""
    with pytest.raises(InvalidRequest):
        decide(cluster(), change, view())


@pytest.mark.parametrize("change", [drain("n4", copies=8), remove("n4", copies=99)])
def test_drain_and_remove_reject_a_replication_factor_above_the_maximum(change: Request) -> None:
    with pytest.raises(InvalidRequest):
        decide(cluster(), change, view())


# ---- accepted changes --------------------------------------------------------------------------------------


def test_added_node_joins_immediately_or_when_it_starts() -> None:
    """A waiting node joins at once. Any other is invited, and joins when it presents its data directory."""
    known = cluster()
    joins = decide(known, add("n5"), view(waiting=["n5"]))
    assert (joins.message, joins.warnings) == ("n5 joins", ("5 nodes, 4 shards: 1 will not lead any shard",))
    assert (joins.map.members[-1].uid, joins.map.members[-1].address) == ("new-disk-of-n5", "new-n5:1")
    invited = decide(known, add("n5", "h5:1"), view())
    assert invited.message == "n5 is invited: it joins when it starts"
    joined = admitted(invited.map, members_pb2.Admission(name="n5", uid="disk5", zone="x"))
    assert (joined.members[-1].uid, joined.members[-1].address, joined.members[-1].zone) == (
        "disk5",
        "h5:1",
        "x",
    )
    for other in (
        members_pb2.Admission(name="n5", uid="other"),
        members_pb2.Admission(name="n6", uid="other"),
    ):
        with pytest.raises(ChangeRefused, match="no longer invited"):
            admitted(joined, other)


def test_lost_node_is_replaced_by_a_new_data_dir_or_by_another_node() -> None:
    """A new data directory gets a new member name, so that it is never confused with the old one."""
    known = cluster()
    down = ["n4"]
    later = decide(known, replace("n4"), view(down))
    assert later.message == "n4~2 replaces n4: start n4 with an empty data directory"
    assert plans(later.map) == {"n1": HOLDS, "n2": HOLDS, "n3": HOLDS, "n4": REMOVE, "n4~2": HOLDS}
    now = decide(known, replace("n4"), view(down, waiting=["n4"]))
    assert (now.message, now.map.members[-1].uid) == ("n4~2 replaces n4", "new-disk-of-n4")
    by_new_node = decide(known, replace("n4", by="n5"), view(down, waiting=["n5"]))
    assert (by_new_node.message, by_new_node.map.members[-1].name) == ("n5 replaces n4", "n5")
    drained = decide(known, drain("n3"), view()).map
    by_member = decide(drained, replace("n4", by="n3"), view(down))
    assert (by_member.message, plans(by_member.map)["n3"]) == ("n3 replaces n4", HOLDS)


def test_replacing_a_node_by_its_own_name_creates_a_new_member() -> None:
    """Passing the node's own name as `by` is the same as omitting `by`."""
    decision = decide(cluster(), replace("n4", by="n4"), view(["n4"], waiting=["n4"]))
    assert plans(decision.map) == {"n1": HOLDS, "n2": HOLDS, "n3": HOLDS, "n4": REMOVE, "n4~2": HOLDS}


def test_replacement_that_is_lost_before_it_gets_replicas_can_be_replaced() -> None:
    """The request counts as a duplicate until another new data directory waits under the same name."""
    once = decide(cluster(), replace("n4"), view(["n4"], waiting=["n4"])).map
    down = ["n4", "n4~2"]
    assert decide(once, replace("n4"), view(down)).message == "n4 is already being replaced"
    waiting = {"n4": JoinCandidate("third-disk-of-n4", "new-n4:1")}
    again = decide(once, replace("n4"), view(down)._replace(waiting=waiting))
    assert (again.message, again.map.members[-1].uid) == ("n4~3 replaces n4~2", "third-disk-of-n4")
    assert plans(again.map)["n4~2"] == REMOVE


def test_removed_member_leaves_the_map_once_it_has_no_replicas() -> None:
    """A drained member stays in the map and can be added again."""
    known = decide(cluster(), remove("n4"), view()).map
    assert departed(known, "n4") is known
    for number, shard in enumerate(known.shards):
        others = members_pb2.Replicas(voters=["n1", "n2", "n3"])
        shard.next.CopyFrom(others)
        known = moved(known, number, others)
    assert not any(shard.HasField("next") for shard in known.shards)
    assert removable_members(known) == ["n4"]
    assert [member.name for member in departed(known, "n4").members] == ["n1", "n2", "n3"]
    drained = decide(departed(known, "n4"), drain("n3", copies=1), view()).map
    assert (plans(drained)["n3"], drained.copies, removable_members(drained)) == (DRAIN, 1, [])
    assert decide(drained, add("n3"), view()).message == "n3 takes shards again"


def test_replication_factor_above_the_node_count_is_accepted_with_a_warning() -> None:
    decision = decide(cluster(), Request(copies=5), view())
    assert (decision.map.copies, decision.message) == (5, "each shard gets 5 replicas")
    assert decision.warnings == ("there are only 4 nodes: add nodes to get more replicas",)


# ---- properties of all changes -----------------------------------------------------------------------------


REPEATED = {
    "add one that waits": (add("n5"), view(waiting=["n5"]), "n5 is already a member"),
    "invite": (add("n5", "h5:1"), view(), "n5 is already a member"),
    "replace": (replace("n4"), view(["n4"]), "n4 is already being replaced"),
    "replace by one that waits": (
        replace("n4"),
        view(["n4"], waiting=["n4"]),
        "n4 is already being replaced",
    ),
    "replace by another": (
        replace("n4", by="n5"),
        view(["n4"], waiting=["n5"]),
        "n4 is already being replaced",
    ),
    "drain": (drain("n4"), view(), "n4 is already being drained"),
    "remove": (remove("n4"), view(), "n4 is already being removed"),
    "copies": (Request(copies=1), view(), "the replication factor is already 1"),
}


@pytest.mark.parametrize("case", REPEATED)
def test_repeated_change_is_idempotent(case: str) -> None:
    """An operator may repeat a request, or a node may retry it after a lost response."""
    change, seen, expected = REPEATED[case]
    first = decide(cluster(), change, seen)
    again = decide(first.map, change, seen._replace(waiting={}))  # The waiting node has joined.
    assert again.map is first.map
    assert expected in again.message


NAMES = st.sampled_from(["n1", "n2", "n3", "n4", "n5"])
REQUESTS = st.one_of(
    st.builds(lambda name: add(name, f"{name}:9"), NAMES),
    st.builds(add, NAMES),
    st.builds(replace, NAMES, st.just("") | NAMES),
    st.builds(drain, NAMES, st.integers(0, 5)),
    st.builds(remove, NAMES, st.integers(0, 5)),
    st.builds(lambda copies: Request(copies=copies), st.integers(1, 7)),
)


@given(
    st.integers(1, 4),
    st.lists(st.tuples(REQUESTS, st.sets(NAMES), st.lists(NAMES, unique=True)), max_size=12),
)
def test_map_stays_valid_after_any_sequence_of_changes(
    nodes: int, steps: list[tuple[Request, set[str], list[str]]]
) -> None:
    """Each change increments the epoch, some member can always host shards, and no member name is reused."""
    known = cluster(nodes)
    seen = set(plans(known))
    there = set(plans(known))
    for change, down, waiting in steps:
        try:
            following = decide(known, change, view(sorted(down), waiting)).map
        except ChangeRefused, InvalidRequest:
            continue
        assert following.epoch == known.epoch + (following is not known)
        for name in removable_members(following):
            following = departed(following, name)
        assert validate_map(following, [SHARDS]) is None
        assert any(member.plan == HOLDS and member.uid for member in following.members)
        new = set(plans(following)) - there
        assert not new & seen
        known = following
        there = set(plans(following))
        seen = seen | new


def test_member_of_resolves_a_node_name_to_its_current_member() -> None:
    """Operators use node names, and need not know how often a node's disk was replaced."""
    known = successor(cluster())
    known.members.add(name="n4~2", address="h4:1")
    known.members.add(name="n4~3", address="h4:1")
    for name, plan, found_ in (
        ("n4", HOLDS, "n4"),
        ("n4", REMOVE, "n4~3"),
        ("n4~2", REMOVE, "n4~2"),
        ("n9", HOLDS, None),
    ):
        known.members[3].plan = plan
        member = member_of(known, name)
        assert (member.name if member else None) == found_


def in_zones(zones: str) -> ClusterMap:
    """Return the initial map of a cluster with one node for each letter, which is its zone."""
    members = {
        f"n{number}": InitialMember(f"h{number}:1", f"disk{number}", zone)
        for number, zone in enumerate(zones, 1)
    }
    return initial_map(members, SHARDS, 3, 7, 1)


def test_drain_warns_if_one_zone_will_hold_a_majority() -> None:
    before = in_zones("aabc")
    assert not zone_warnings(before)
    assert not decide(before, drain("n1"), view()).warnings
    [warning] = decide(before, drain("n4"), view()).warnings
    assert warning.startswith("zone a will hold a majority of the replicas of 4 of 4 shards")


@pytest.mark.parametrize(("zones", "warnings"), [("aab", 1), ("aaa", 0), ("abc", 0)])
def test_zone_with_a_majority_is_reported_unless_it_is_the_only_zone(zones: str, warnings: int) -> None:
    assert len(zone_warnings(in_zones(zones))) == warnings


def test_cordon_is_idempotent_and_warns_if_no_voter_is_left() -> None:
    current = cluster(3)
    for name in ("n1", "n2", "n3"):
        request = Request(cordon=cluster_pb2.CordonNode(name=name, cordoned=True))
        update = decide(current, request, view())
        assert bool(update.warnings) == (name == "n3")
        current = update.map
        assert decide(current, request, view()).map == current


def test_node_stays_cordoned_when_its_disk_is_replaced() -> None:
    cordoned = decide(
        cluster(3), Request(cordon=cluster_pb2.CordonNode(name="n3", cordoned=True)), view()
    ).map
    replaced = decide(cordoned, replace("n3"), view(down=["n3"], waiting=["n3"])).map
    assert [member.name for member in replaced.members if member.cordoned] == ["n3~2"]


def test_unknown_leader_zone_is_rejected_with_the_known_zones() -> None:
    with pytest.raises(InvalidRequest, match="no member is in the zone 'd'; the zones are a, b, c"):
        decide(in_zones("abc"), Request(leader_zone="d"), view())


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_report_about_an_older_map_changes_nothing(is_abandoned: bool) -> None:
    """A late report could take a shard from the only node that still has it."""
    before = cluster(wanted=1)
    before.shards[0].next.voters.append("n4")
    report = members_pb2.Moved(replicas=before.shards[0].next, abandoned=is_abandoned, epoch=before.epoch)
    assert not reported(before, report).shards[0].HasField("next")
    later = successor(before)
    assert reported(later, report) is later


@pytest.mark.parametrize(
    ("later", "is_awaited"),
    [
        (remove("n4"), True),
        (drain("n4"), True),
        (Request(cordon={"name": "n4", "cordoned": False}), True),
        (Request(remove={"name": "n4", "lost": True}), False),
        (replace("n4"), False),
    ],
)
def test_removal_awaits_a_stopped_node_until_it_is_declared_lost(later: Request, is_awaited: bool) -> None:
    known = decide(cluster(), remove("n4"), view()).map
    assert awaits_handoff(decide(known, later, view(down=["n4"])).map.members[3]) == is_awaited


@pytest.mark.parametrize("is_cordoned", [False, True])
def test_removal_of_a_node_that_is_down_warns_of_lost_writes(is_cordoned: bool) -> None:
    known = cluster()
    known.members[3].cordoned = is_cordoned
    update = decide(known, remove("n4"), view(down=["n4"]))
    assert update.warnings == ("n4 does not answer: any eventual writes that only it has are lost",)
    assert not awaits_handoff(update.map.members[3])


@pytest.mark.parametrize("successors", [(), ("n4~2",)], ids=["down", "running"])
def test_declaring_a_member_lost_never_removes_its_successor(successors: tuple[str, ...]) -> None:
    lost = Request(remove={"name": "n4", "lost": True})
    known = decide(cluster(), remove("n4"), view()).map
    known = decide(known, add("n4"), view(down=["n4"], waiting=["n4"])).map
    later = LivenessView(frozenset(("n1", "n2", "n3", *successors)), {})
    assert decide(known, replace("n4"), later).map == decide(known, lost, later).map
    for _ in range(2):
        known = decide(known, lost, later).map
        assert not awaits_handoff(known.members[3])
        assert plans(known)["n4~2"] != REMOVE
    del known.members[3]
    with pytest.raises(ChangeRefused, match="n4~2 is not being removed"):
        decide(known, lost, later)


def test_member_that_lost_its_disk_during_its_removal_can_be_replaced() -> None:
    known = decide(cluster(), remove("n4"), view()).map
    known = decide(known, replace("n4"), view(down=["n4"])).map
    assert [(member.name, member.cordoned) for member in known.members[3:]] == [
        ("n4", False),
        ("n4~2", False),
    ]


def test_nodes_that_will_lead_no_shard_are_reported() -> None:
    known = cluster()
    del known.shards[1:]
    [warning] = decide(known, add("n5"), view(waiting=["n5"])).warnings
    assert warning == "5 nodes, 1 shard: 4 will not lead any shard"
