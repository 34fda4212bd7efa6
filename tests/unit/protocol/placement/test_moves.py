"""Which shards move: it ends, everybody who shall hold shards holds its part, and no node has much to do at once."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import cluster_pb2, members_pb2
from kvnode.protocol.placement.allocator import copies
from kvnode.protocol.placement.changes import abandoned, moved
from kvnode.protocol.placement.cluster_map import (
    ClusterMap,
    InitialMember,
    found,
    is_in_vain,
    replicas_of,
    successor,
)
from kvnode.protocol.placement.rebalancer import Move, next_moves
from tests.unit.protocol.placement.test_dealing import zones_of

HOLDS = cluster_pb2.MEMBER_PLAN_UNSPECIFIED
DRAIN = cluster_pb2.MEMBER_PLAN_DRAIN
REMOVE = cluster_pb2.MEMBER_PLAN_REMOVE
ZONES = st.sampled_from(["", "", "x", "y", "z"])


def cluster(zones: Sequence[str], shards: int, wanted: int = 3) -> ClusterMap:
    """Founded by n1, n2, … in these zones."""
    founders = {
        f"n{number}": InitialMember(f"h{number}:1", f"disk{number}", zone)
        for number, zone in enumerate(zones, 1)
    }
    return found(founders, shards, wanted, 7, 1)


def with_members(known: ClusterMap, zones: Sequence[str]) -> ClusterMap:
    """More of them, which hold nothing yet."""
    following = successor(known)
    for number, zone in enumerate(zones, len(known.members) + 1):
        following.members.add(name=f"n{number}", address=f"h{number}:1", uid=f"disk{number}", zone=zone)
    return following


def with_plans(known: ClusterMap, plans: dict[str, cluster_pb2.MemberPlan]) -> ClusterMap:
    """Some shall hold nothing any more."""
    following = successor(known)
    for member in following.members:
        member.plan = plans.get(member.name, member.plan)
    return following


def begun(known: ClusterMap, moves: Sequence[Move]) -> ClusterMap:
    """As `ClusterMapController` writes them down."""
    following = successor(known)
    for move in moves:
        assert not known.shards[move.shard].HasField("next")
        following.shards[move.shard].next.CopyFrom(move.replicas)
    return following


def holders(replicas: members_pb2.Replicas) -> list[str]:
    """Whoever has a copy."""
    return [*replicas.voters, *replicas.followers]


def takers(known: ClusterMap) -> dict[str, str]:
    """Who may hold shards, with its zone."""
    return {member.name: member.zone for member in known.members if member.plan == HOLDS and member.uid}


def loads(known: ClusterMap) -> dict[str, int]:
    """How many shards each of them holds."""
    return {name: sum(name in replicas_of(shard) for shard in known.shards) for name in takers(known)}


def check_under_way(known: ClusterMap) -> None:
    """A node that fills, or empties, does so one shard at a time."""
    arriving = list[str]()
    leaving = list[str]()
    for shard in known.shards:
        if shard.HasField("next"):
            before = holders(shard.now)
            after = holders(shard.next)
            assert before != after
            arriving += [name for name in after if name not in before]
            leaving += [name for name in before if name not in after]
    assert len(dict.fromkeys(arriving)) == len(arriving)
    assert len(dict.fromkeys(leaving)) == len(leaving)


def settled(
    known: ClusterMap, well: Collection[str] | None = None, order: Sequence[int] = (0,)
) -> ClusterMap:
    """Lets everything move until nothing does; `order`: which of those under way arrives first."""
    for step in range(40 * len(known.shards) + 40):
        moves = next_moves(known, list(takers(known)) if well is None else well)
        if moves:
            known = begun(known, moves)
        check_under_way(known)
        under_way = [number for number, shard in enumerate(known.shards) if shard.HasField("next")]
        if not under_way:
            return known
        number = under_way[order[step % len(order)] % len(under_way)]
        known = moved(known, number, known.shards[number].next)
    raise AssertionError("replicas wander for ever")


def check_settled(known: ClusterMap) -> None:
    """Every shard has its copies, apart from each other; nobody could take a shard from a node that has two more."""
    zones = takers(known)
    load = loads(known)
    for shard in known.shards:
        held = holders(shard.now)
        assert set(held) <= set(zones)
        assert (len(shard.now.voters), len(shard.now.followers)) == copies(len(zones), known.copies)
        assert zones_of(held, zones) == min(len(held), zones_of(zones, zones))
        for giver in held:
            for taker in zones:
                if taker not in held and load[giver] > load[taker] + 1:
                    others = [name for name in held if name != giver]
                    assert zones_of([*others, taker], zones) < zones_of(held, zones), (
                        f"{giver} keeps too much: {load}"
                    )


ORDERS = st.lists(st.integers(0, 9), min_size=1, max_size=5)


@given(
    st.lists(st.just(""), min_size=1, max_size=5),
    st.lists(st.just(""), max_size=3),
    st.integers(1, 12),
    st.integers(1, 5),
    ORDERS,
    st.data(),
)
def test_shards_move_until_members_that_came_and_went_have_their_part(
    zones: list[str], more: list[str], shards: int, wanted: int, order: list[int], data: st.DataObject
) -> None:
    """Nothing stays with who shall go, and loads differ by one at most. What was well stays where it is."""
    known = with_members(cluster(zones, shards, wanted), more)
    names = [member.name for member in known.members]
    going = data.draw(st.lists(st.sampled_from(names), max_size=len(names) - 1, unique=True))
    known = with_plans(known, {name: data.draw(st.sampled_from([DRAIN, REMOVE])) for name in going})
    done = settled(known, order=order)
    check_settled(done)
    load = loads(done)
    assert max(load.values()) - min(load.values()) <= 1


@given(
    st.lists(ZONES, min_size=1, max_size=5), st.lists(ZONES, max_size=3), st.integers(1, 8), ORDERS, st.data()
)
def test_shards_move_as_zones_demand_and_are_balanced_within_that(
    zones: list[str], more: list[str], shards: int, order: list[int], data: st.DataObject
) -> None:
    """Copies of a shard stand apart first; then nobody holds two more than a node that could take one."""
    known = with_members(cluster(zones, shards), more)
    names = [member.name for member in known.members]
    going = data.draw(st.lists(st.sampled_from(names), max_size=len(names) - 1, unique=True))
    check_settled(settled(with_plans(known, dict.fromkeys(going, REMOVE)), order=order))


@given(st.integers(1, 7), st.integers(1, 20), st.integers(1, 5))
def test_cluster_that_was_just_founded_moves_nothing(nodes: int, shards: int, wanted: int) -> None:
    """Its shards are dealt as they would be moved; at most somebody else is preferred to lead one."""
    known = cluster([""] * nodes, shards, wanted)
    for move in next_moves(known, list(takers(known))):
        assert sorted(holders(move.replicas)) == sorted(holders(known.shards[move.shard].now))


@given(st.integers(1, 6), st.integers(1, 20), st.integers(1, 5), ORDERS)
def test_member_that_joins_takes_over_its_part_and_nothing_else_moves(
    nodes: int, shards: int, wanted: int, order: list[int]
) -> None:
    """A shard's replicas change by the new node for one old, or not at all."""
    before = cluster([""] * nodes, shards, wanted)
    after = settled(with_members(before, [""]), order=order)
    check_settled(after)
    for old, new in zip(before.shards, after.shards, strict=True):
        joined = [name for name in holders(new.now) if name not in holders(old.now)]
        left = [name for name in holders(old.now) if name not in holders(new.now)]
        assert joined in ([], [f"n{nodes + 1}"])
        assert len(left) <= len(joined)


@given(st.integers(2, 6), st.integers(1, 8), st.integers(1, 5), st.data())
def test_shard_keeps_its_copies_where_nobody_is_well_enough_to_take_one(
    nodes: int, shards: int, wanted: int, data: st.DataObject
) -> None:
    """A member that shall go holds them until somebody else can. Whoever is not well gets nothing, and loses nothing. Of two
    copies only one votes, unless two are all that is wanted."""
    known = cluster([""] * nodes, shards, wanted)
    names = [member.name for member in known.members]
    going = data.draw(st.lists(st.sampled_from(names), max_size=nodes - 1, unique=True))
    well = data.draw(st.lists(st.sampled_from(names), unique=True))
    known = with_plans(known, dict.fromkeys(going, REMOVE))
    for move in next_moves(known, well):
        before = holders(known.shards[move.shard].now)
        after = holders(move.replicas)
        assert all(name in well for name in after if name not in before)
        assert all(name in going or name in well for name in before if name not in after)
        assert len(after) >= min(len(before), sum(copies(len(takers(known)), wanted)))
        assert (len(move.replicas.voters), len(move.replicas.followers)) == copies(len(after), wanted)


def test_lost_copies_are_made_again_before_anything_is_balanced() -> None:
    """The shard with the fewest copies that answer comes first."""
    known = with_plans(with_members(cluster([""] * 3, 6), [""]), {"n3": REMOVE})
    known.shards[4].now.voters[:] = ["n3", "n1"]
    (move,) = next_moves(known, ["n1", "n2", "n4"])
    assert (move.shard, sorted(move.replicas.voters)) == (4, ["n1", "n2", "n4"])


def test_shard_has_no_fewer_voters_while_a_lost_nodes_successor_has_not_come() -> None:
    """Two of three go on; writes that only one of them has would be lost with it."""
    known = with_plans(cluster([""] * 3, 4), {"n3": REMOVE})
    known.members.add(name="n3~2", address="h3:1")
    assert next_moves(known, ["n1", "n2"]) == []
    known.members[-1].uid = "disk4"
    assert next_moves(known, ["n1", "n2"]) == []
    (move,) = next_moves(known, ["n1", "n2", "n3~2"])
    assert sorted(move.replicas.voters) == ["n1", "n2", "n3~2"]


def test_preferred_leaders_are_dealt_out_again_without_moving_anything() -> None:
    """Else a node that came back, or came, would lead nothing."""
    known = cluster([""] * 3, 9)
    for shard in known.shards:
        shard.now.voters[:] = ["n1", "n2", "n3"]
    done = settled(known)
    preferred = [shard.now.voters[0] for shard in done.shards]
    assert [preferred.count(name) for name in ("n1", "n2", "n3")] == [3, 3, 3]
    assert all(sorted(shard.now.voters) == ["n1", "n2", "n3"] for shard in done.shards)


def test_invited_member_that_has_not_come_gets_nothing() -> None:
    """Nobody waits for it."""
    known = successor(cluster([""] * 3, 4))
    known.members.add(name="n4", address="h4:1")
    assert next_moves(known, ["n1", "n2", "n3"]) == []


def test_move_to_a_member_that_shall_go_is_abandoned() -> None:
    """Else the removal of a node that died while it took shards would wait for it for ever."""
    before = with_members(cluster(["", "", ""], 1), [""])
    target = members_pb2.Replicas(voters=["n1", "n2", "n4"])
    known = begun(before, [Move(0, target)])
    assert not is_in_vain(known, 0)
    known = with_plans(known, {"n4": REMOVE})
    assert is_in_vain(known, 0)
    assert abandoned(known, 0, members_pb2.Replicas(voters=["n2", "n1", "n4"])) == known, (
        "another move, long over"
    )
    after = abandoned(known, 0, target)
    assert (after.epoch, after.shards[0]) == (known.epoch + 1, before.shards[0])


def test_move_from_a_member_that_shall_go_is_not_in_vain() -> None:
    """It is what empties the member."""
    known = with_plans(with_members(cluster(["", "", ""], 1), [""]), {"n3": REMOVE})
    assert not is_in_vain(begun(known, [Move(0, members_pb2.Replicas(voters=["n1", "n2", "n4"]))]), 0)


def test_leaving_voter_that_is_preferred_nowhere_is_no_successor() -> None:
    """Its own successor is invited, and has not come: nothing can move, and who decides must live on."""
    known = cluster(["", "", ""], 8)
    for shard in known.shards:
        shard.now.voters[:] = ["n1", "n2", "n3"]
    known = with_plans(known, {"n3": REMOVE})
    known.members.add(name="n3~2", address="h3:1")
    (move,) = next_moves(known, ["n1", "n2"])
    assert move.replicas.voters[0] == "n2"
