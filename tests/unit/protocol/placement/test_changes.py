"""What operators may change: what is refused, in which words, and that everything may be said twice."""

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
    decide,
    departed,
    may_be_forgotten,
    moved,
)
from kvnode.protocol.placement.cluster_map import (
    REMOVE,
    ClusterMap,
    InitialMember,
    found,
    member_of,
    successor,
    validate_map,
)

SHARDS = 4
Wish = cluster_pb2.ChangeMembersRequest


def cluster(nodes: int = 4, wanted: int = 3) -> ClusterMap:
    """Of n1, n2, …"""
    founders = {
        f"n{number}": InitialMember(f"h{number}:1", f"disk{number}") for number in range(1, nodes + 1)
    }
    return found(founders, SHARDS, wanted, 7, 1)


def view(down: Sequence[str] = (), waiting: Sequence[str] = (), members: int = 9) -> LivenessView:
    """All members answer but those; some nodes wait to be taken in."""
    names = frozenset(f"n{number}" for number in range(1, members + 1)) - frozenset(down)
    return LivenessView(
        names, {name: JoinCandidate(f"new-disk-of-{name}", f"new-{name}:1") for name in waiting}
    )


def add(name: str, address: str = "") -> Wish:
    return Wish(add=cluster_pb2.AddNode(name=name, address=address))


def replace(name: str, by: str = "") -> Wish:
    return Wish(replace=cluster_pb2.ReplaceNode(name=name, by=by))


def drain(name: str, copies: int = 0) -> Wish:
    return Wish(drain=cluster_pb2.DrainNode(name=name, copies=copies))


def remove(name: str, copies: int = 0) -> Wish:
    return Wish(remove=cluster_pb2.RemoveNode(name=name, copies=copies))


def plans(known: ClusterMap) -> dict[str, cluster_pb2.MemberPlan]:
    """Of each member."""
    return {member.name: member.plan for member in known.members}


# ---- what is refused --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("nodes", "wanted", "wish", "down", "says"),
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
            "3 replicas need 3 nodes, but only 2 would be left: add a node first, or pass --replication-factor 1",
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
def test_change_that_can_never_come_true_is_refused_with_what_to_do(
    nodes: int, wanted: int, wish: Wish, down: tuple[str, ...], says: str
) -> None:
    """At once: nothing begins that would hang."""
    with pytest.raises(ChangeRefused, match=says):
        decide(cluster(nodes, wanted), wish, view(down))


@pytest.mark.parametrize(
    ("wish", "field", "says"),
    [
        (Wish(), "change", "missing; set one of"),
        (add("n5"), "add.address", 'give the address of n5 as "host:port"'),
        (replace("n9"), "replace.name", "'n9' is not a member; the members are n1, n2, n3, n4"),
        (drain("n9"), "name", "'n9' is not a member"),
        (remove("x" * 999), "name", f"'{'x' * 64}' is not a member"),
        (Wish(copies=0), "copies", "0; the replication factor must be 1 to 7"),
        (Wish(copies=8), "copies", "8; the replication factor must be 1 to 7"),
    ],
)
def test_change_that_means_nothing_is_refused_with_its_field(wish: Wish, field: str, says: str) -> None:
    """A mistake in the request, whatever the cluster does."""
    with pytest.raises(InvalidRequest, match=says) as refused:
        decide(cluster(), wish, view())
    assert refused.value.field == field


@pytest.mark.parametrize(
    "wish",
    [add("", "h:1"), add("n4~2", "h:1"), add("n 5", "h:1"), add("n5", "nowhere"), add("x" * 99, "h:1")],
)
def test_node_that_no_configuration_can_describe_is_not_invited(wish: Wish) -> None:
    """It could never come; and a name that says which life it is could come a second time."""
    with pytest.raises(InvalidRequest):
        decide(cluster(), wish, view())


@pytest.mark.parametrize("wish", [drain("n4", copies=8), remove("n4", copies=99)])
def test_node_does_not_go_with_more_copies_than_a_shard_can_have(wish: Wish) -> None:
    """The same bound as for copies by themselves."""
    with pytest.raises(InvalidRequest):
        decide(cluster(), wish, view())


# ---- what is decided --------------------------------------------------------------------------------------------------------


def test_node_that_is_added_joins_now_or_when_it_starts() -> None:
    """One that waits is a member at once; another one is invited, and becomes one with its data directory."""
    known = cluster()
    joins = decide(known, add("n5"), view(waiting=["n5"]))
    assert (joins.said, joins.warnings) == ("n5 joins", ("5 nodes, 4 shards: 1 will not lead any shard",))
    assert (joins.map.members[-1].uid, joins.map.members[-1].address) == ("new-disk-of-n5", "new-n5:1")
    invited = decide(known, add("n5", "h5:1"), view())
    assert invited.said == "n5 is invited: it joins when it starts"
    come = admitted(invited.map, members_pb2.Admission(name="n5", uid="disk5", zone="x"))
    assert (come.members[-1].uid, come.members[-1].address, come.members[-1].zone) == ("disk5", "h5:1", "x")
    for other in (
        members_pb2.Admission(name="n5", uid="other"),
        members_pb2.Admission(name="n6", uid="other"),
    ):
        with pytest.raises(ChangeRefused, match="no longer invited"):
            admitted(come, other)


def test_lost_node_is_replaced_by_another_life_or_by_another_node() -> None:
    """The new data directory has a name of its own: the old one must never be taken for it."""
    known = cluster()
    down = ["n4"]
    later = decide(known, replace("n4"), view(down))
    assert later.said == "n4~2 replaces n4: start n4 with an empty data directory"
    assert plans(later.map) == {"n1": HOLDS, "n2": HOLDS, "n3": HOLDS, "n4": REMOVE, "n4~2": HOLDS}
    now = decide(known, replace("n4"), view(down, waiting=["n4"]))
    assert (now.said, now.map.members[-1].uid) == ("n4~2 replaces n4", "new-disk-of-n4")
    by_newcomer = decide(known, replace("n4", by="n5"), view(down, waiting=["n5"]))
    assert (by_newcomer.said, by_newcomer.map.members[-1].name) == ("n5 replaces n4", "n5")
    drained = decide(known, drain("n3"), view()).map
    by_member = decide(drained, replace("n4", by="n3"), view(down))
    assert (by_member.said, plans(by_member.map)["n3"]) == ("n3 replaces n4", HOLDS)


def test_lost_node_that_is_replaced_by_itself_gets_another_life() -> None:
    """As if no other had been named: its own name says who comes, not that it is there still."""
    decision = decide(cluster(), replace("n4", by="n4"), view(["n4"], waiting=["n4"]))
    assert plans(decision.map) == {"n1": HOLDS, "n2": HOLDS, "n3": HOLDS, "n4": REMOVE, "n4~2": HOLDS}


def test_successor_that_is_lost_before_it_has_got_anything_is_replaced_too() -> None:
    """Another new directory waits under the same name; before it does the wish is only a repeated one."""
    once = decide(cluster(), replace("n4"), view(["n4"], waiting=["n4"])).map
    down = ["n4", "n4~2"]
    assert decide(once, replace("n4"), view(down)).said == "n4 is already being replaced"
    waiting = {"n4": JoinCandidate("third-disk-of-n4", "new-n4:1")}
    again = decide(once, replace("n4"), view(down)._replace(waiting=waiting))
    assert (again.said, again.map.members[-1].uid) == ("n4~3 replaces n4~2", "third-disk-of-n4")
    assert plans(again.map)["n4~2"] == REMOVE


def test_member_that_shall_go_is_forgotten_once_it_holds_nothing() -> None:
    """One that is drained stays a member, and may take shards again."""
    known = decide(cluster(), remove("n4"), view()).map
    assert departed(known, "n4") is known
    for number, shard in enumerate(known.shards):
        others = members_pb2.Replicas(voters=["n1", "n2", "n3"])
        shard.next.CopyFrom(others)
        known = moved(known, number, others)
    assert not any(shard.HasField("next") for shard in known.shards)
    assert may_be_forgotten(known) == ["n4"]
    assert [member.name for member in departed(known, "n4").members] == ["n1", "n2", "n3"]
    drained = decide(departed(known, "n4"), drain("n3", copies=1), view()).map
    assert (plans(drained)["n3"], drained.copies, may_be_forgotten(drained)) == (DRAIN, 1, [])
    assert decide(drained, add("n3"), view()).said == "n3 takes shards again"


def test_copies_wanted_may_be_more_than_there_are_nodes_for() -> None:
    """The wish stays, and the operator is told."""
    decision = decide(cluster(), Wish(copies=5), view())
    assert (decision.map.copies, decision.said) == (5, "each shard gets 5 replicas")
    assert decision.warnings == ("there are only 4 nodes: add nodes to get more replicas",)


# ---- whatever is asked for --------------------------------------------------------------------------------------------------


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
    "copies": (Wish(copies=1), view(), "the replication factor is already 1"),
}


@pytest.mark.parametrize("case", REPEATED)
def test_change_that_is_asked_for_twice_is_made_once(case: str) -> None:
    """An operator, or a node whose answer was lost, may say it again at once: nothing changes, and the words say so."""
    wish, seen, says = REPEATED[case]
    first = decide(cluster(), wish, seen)
    again = decide(first.map, wish, seen._replace(waiting={}))  # (Who waited is a member now.)
    assert again.map is first.map
    assert says in again.said


NAMES = st.sampled_from(["n1", "n2", "n3", "n4", "n5"])
WISHES = st.one_of(
    st.builds(lambda name: add(name, f"{name}:9"), NAMES),
    st.builds(add, NAMES),
    st.builds(replace, NAMES, st.just("") | NAMES),
    st.builds(drain, NAMES, st.integers(0, 5)),
    st.builds(remove, NAMES, st.integers(0, 5)),
    st.builds(lambda copies: Wish(copies=copies), st.integers(1, 7)),
)


@given(
    st.integers(1, 4), st.lists(st.tuples(WISHES, st.sets(NAMES), st.lists(NAMES, unique=True)), max_size=12)
)
def test_map_after_any_changes_is_one_that_a_cluster_can_have(
    nodes: int, steps: list[tuple[Wish, set[str], list[str]]]
) -> None:
    """Its epoch grows by one with each, somebody still holds the shards, and no name ever comes a second time."""
    known = cluster(nodes)
    seen = set(plans(known))
    there = set(plans(known))
    for wish, down, waiting in steps:
        try:
            following = decide(known, wish, view(sorted(down), waiting)).map
        except (ChangeRefused, InvalidRequest):
            continue
        assert following.epoch == known.epoch + (following is not known)
        for name in may_be_forgotten(following):
            following = departed(following, name)
        assert validate_map(following, SHARDS) is None
        assert any(member.plan == HOLDS and member.uid for member in following.members)
        new = set(plans(following)) - there
        assert not new & seen
        known = following
        there = set(plans(following))
        seen = seen | new


def test_member_is_found_by_its_nodes_name_in_its_latest_life() -> None:
    """Operators know nodes, not how often their disks were lost."""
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
