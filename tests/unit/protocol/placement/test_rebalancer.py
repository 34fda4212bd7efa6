"""Tests of the rebalancer: it terminates, balances the replicas, and moves one replica per node at a time."""

from __future__ import annotations

from collections.abc import Collection, Sequence

from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import cluster_pb2, members_pb2
from kvnode.protocol.placement.allocator import effective_replication
from kvnode.protocol.placement.changes import abandoned, moved
from kvnode.protocol.placement.cluster_map import (
    ClusterMap,
    InitialMember,
    initial_map,
    is_move_obsolete,
    replicas_of,
    successor,
)
from kvnode.protocol.placement.rebalancer import Move, next_moves
from tests.unit.protocol.placement.test_allocator import zones_of

HOLDS = cluster_pb2.MEMBER_PLAN_UNSPECIFIED
DRAIN = cluster_pb2.MEMBER_PLAN_DRAIN
REMOVE = cluster_pb2.MEMBER_PLAN_REMOVE
ZONES = st.sampled_from(["", "", "x", "y", "z"])


def cluster(zones: Sequence[str], shards: int, wanted: int = 3) -> ClusterMap:
    """Return the initial map of a cluster of n1, n2, … in these zones."""
    initial_members = {
        f"n{number}": InitialMember(f"h{number}:1", f"disk{number}", zone)
        for number, zone in enumerate(zones, 1)
    }
    return initial_map(initial_members, shards, wanted, 7, 1)


def with_members(known: ClusterMap, zones: Sequence[str]) -> ClusterMap:
    """Return the map with additional members, which have no replicas yet."""
    following = successor(known)
    for number, zone in enumerate(zones, len(known.members) + 1):
        following.members.add(name=f"n{number}", address=f"h{number}:1", uid=f"disk{number}", zone=zone)
    return following


def with_plans(known: ClusterMap, plans: dict[str, cluster_pb2.MemberPlan]) -> ClusterMap:
    """Return the map with the plans of some members changed."""
    following = successor(known)
    for member in following.members:
        member.plan = plans.get(member.name, member.plan)
    return following


def with_moves(known: ClusterMap, moves: Sequence[Move]) -> ClusterMap:
    """Return the map with the moves recorded as started, as `ClusterMapController` does."""
    following = successor(known)
    for move in moves:
        assert not known.shards[move.shard].HasField("next")
        following.shards[move.shard].next.CopyFrom(move.replicas)
    return following


def replica_names(replicas: members_pb2.Replicas) -> list[str]:
    """Return the names of all voters and learners."""
    return [*replicas.voters, *replicas.followers]


def eligible(known: ClusterMap) -> dict[str, str]:
    """Return the zone of each member that may host replicas."""
    return {member.name: member.zone for member in known.members if member.plan == HOLDS and member.uid}


def loads(known: ClusterMap) -> dict[str, int]:
    """Return the number of replicas on each eligible member."""
    return {name: sum(name in replicas_of(shard) for shard in known.shards) for name in eligible(known)}


def check_moves_in_flight(known: ClusterMap) -> None:
    """Check that each node gains at most one replica and loses at most one at a time."""
    arriving = list[str]()
    leaving = list[str]()
    for shard in known.shards:
        if shard.HasField("next"):
            before = replica_names(shard.now)
            after = replica_names(shard.next)
            assert before != after
            arriving += [name for name in after if name not in before]
            leaving += [name for name in before if name not in after]
    assert len(dict.fromkeys(arriving)) == len(arriving)
    assert len(dict.fromkeys(leaving)) == len(leaving)


def settled(
    known: ClusterMap, healthy: Collection[str] | None = None, order: Sequence[int] = (0,)
) -> ClusterMap:
    """Run moves until none is left, and return the map. `order` selects which move completes next."""
    for step in range(40 * len(known.shards) + 40):
        moves = next_moves(known, list(eligible(known)) if healthy is None else healthy)
        if moves:
            known = with_moves(known, moves)
        check_moves_in_flight(known)
        in_flight = [number for number, shard in enumerate(known.shards) if shard.HasField("next")]
        if not in_flight:
            return known
        number = in_flight[order[step % len(order)] % len(in_flight)]
        known = moved(known, number, known.shards[number].next)
    raise AssertionError("rebalancing does not terminate")


def check_settled(known: ClusterMap) -> None:
    """Check that every shard is fully replicated across zones, and that no move could improve the balance."""
    zones = eligible(known)
    load = loads(known)
    for shard in known.shards:
        held = replica_names(shard.now)
        assert set(held) <= set(zones)
        assert (len(shard.now.voters), len(shard.now.followers)) == effective_replication(
            len(zones), known.copies
        )
        assert zones_of(held, zones) == min(len(held), zones_of(zones, zones))
        for source in held:
            for destination in zones:
                if destination not in held and load[source] > load[destination] + 1:
                    others = [name for name in held if name != source]
                    assert zones_of([*others, destination], zones) < zones_of(held, zones), (
                        f"{source} has too many replicas: {load}"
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
def test_replicas_are_balanced_after_members_join_and_leave(
    zones: list[str], more: list[str], shards: int, wanted: int, order: list[int], data: st.DataObject
) -> None:
    """Departing members end up with no replicas, and the others' replica counts differ by at most one."""
    known = with_members(cluster(zones, shards, wanted), more)
    names = [member.name for member in known.members]
    departing = data.draw(st.lists(st.sampled_from(names), max_size=len(names) - 1, unique=True))
    known = with_plans(known, {name: data.draw(st.sampled_from([DRAIN, REMOVE])) for name in departing})
    done = settled(known, order=order)
    check_settled(done)
    load = loads(done)
    assert max(load.values()) - min(load.values()) <= 1


@given(
    st.lists(ZONES, min_size=1, max_size=5), st.lists(ZONES, max_size=3), st.integers(1, 8), ORDERS, st.data()
)
def test_zone_diversity_takes_precedence_over_balance(
    zones: list[str], more: list[str], shards: int, order: list[int], data: st.DataObject
) -> None:
    known = with_members(cluster(zones, shards), more)
    names = [member.name for member in known.members]
    departing = data.draw(st.lists(st.sampled_from(names), max_size=len(names) - 1, unique=True))
    check_settled(settled(with_plans(known, dict.fromkeys(departing, REMOVE)), order=order))


@given(st.integers(1, 7), st.integers(1, 20), st.integers(1, 5))
def test_new_cluster_moves_no_replicas(nodes: int, shards: int, wanted: int) -> None:
    """The allocator and the rebalancer agree, so at most a preferred leader changes."""
    known = cluster([""] * nodes, shards, wanted)
    for move in next_moves(known, list(eligible(known))):
        assert sorted(replica_names(move.replicas)) == sorted(replica_names(known.shards[move.shard].now))


@given(st.integers(1, 6), st.integers(1, 20), st.integers(1, 5), ORDERS)
def test_join_moves_replicas_only_to_the_new_member(
    nodes: int, shards: int, wanted: int, order: list[int]
) -> None:
    before = cluster([""] * nodes, shards, wanted)
    after = settled(with_members(before, [""]), order=order)
    check_settled(after)
    for old, new in zip(before.shards, after.shards, strict=True):
        joined = [name for name in replica_names(new.now) if name not in replica_names(old.now)]
        left = [name for name in replica_names(old.now) if name not in replica_names(new.now)]
        assert joined in ([], [f"n{nodes + 1}"])
        assert len(left) <= len(joined)


@given(st.integers(2, 6), st.integers(1, 8), st.integers(1, 5), st.data())
def test_moves_use_only_healthy_members_and_keep_the_replica_count(
    nodes: int, shards: int, wanted: int, data: st.DataObject
) -> None:
    """A departing member keeps its replicas until a healthy member can take them.

    An unhealthy member gains no replica, and loses none unless it is departing. Of two replicas only one
    votes, unless the replication factor is two.
    """
    known = cluster([""] * nodes, shards, wanted)
    names = [member.name for member in known.members]
    departing = data.draw(st.lists(st.sampled_from(names), max_size=nodes - 1, unique=True))
    healthy = data.draw(st.lists(st.sampled_from(names), unique=True))
    known = with_plans(known, dict.fromkeys(departing, REMOVE))
    for move in next_moves(known, healthy):
        before = replica_names(known.shards[move.shard].now)
        after = replica_names(move.replicas)
        assert all(name in healthy for name in after if name not in before)
        assert all(name in departing or name in healthy for name in before if name not in after)
        assert len(after) >= min(len(before), sum(effective_replication(len(eligible(known)), wanted)))
        assert (len(move.replicas.voters), len(move.replicas.followers)) == effective_replication(
            len(after), wanted
        )


def test_repairs_take_precedence_over_balancing() -> None:
    """The shard with the fewest live replicas is repaired first."""
    known = with_plans(with_members(cluster([""] * 3, 6), [""]), {"n3": REMOVE})
    known.shards[4].now.voters[:] = ["n3", "n1"]
    (move,) = next_moves(known, ["n1", "n2", "n4"])
    assert (move.shard, sorted(move.replicas.voters)) == (4, ["n1", "n2", "n4"])


def test_voters_are_not_reduced_while_waiting_for_a_replacement() -> None:
    """Shrinking to one voter would let a single further failure lose acknowledged writes."""
    known = with_plans(cluster([""] * 3, 4), {"n3": REMOVE})
    known.members.add(name="n3~2", address="h3:1")
    assert next_moves(known, ["n1", "n2"]) == []
    known.members[-1].uid = "disk4"
    assert next_moves(known, ["n1", "n2"]) == []
    (move,) = next_moves(known, ["n1", "n2", "n3~2"])
    assert sorted(move.replicas.voters) == ["n1", "n2", "n3~2"]


def test_preferred_leaders_are_rebalanced_without_moving_replicas() -> None:
    """Otherwise a node that joined or returned would lead no shard."""
    known = cluster([""] * 3, 9)
    for shard in known.shards:
        shard.now.voters[:] = ["n1", "n2", "n3"]
    done = settled(known)
    preferred = [shard.now.voters[0] for shard in done.shards]
    assert [preferred.count(name) for name in ("n1", "n2", "n3")] == [3, 3, 3]
    assert all(sorted(shard.now.voters) == ["n1", "n2", "n3"] for shard in done.shards)


def test_invited_member_gets_no_replicas_before_it_joins() -> None:
    known = successor(cluster([""] * 3, 4))
    known.members.add(name="n4", address="h4:1")
    assert next_moves(known, ["n1", "n2", "n3"]) == []


def test_move_to_a_departing_member_is_abandoned() -> None:
    """Otherwise the removal of a node that died while receiving replicas would wait forever."""
    before = with_members(cluster(["", "", ""], 1), [""])
    target = members_pb2.Replicas(voters=["n1", "n2", "n4"])
    known = with_moves(before, [Move(0, target)])
    assert not is_move_obsolete(known, 0)
    known = with_plans(known, {"n4": REMOVE})
    assert is_move_obsolete(known, 0)
    assert abandoned(known, 0, members_pb2.Replicas(voters=["n2", "n1", "n4"])) == known, (
        "a report about a different move should be ignored"
    )
    after = abandoned(known, 0, target)
    assert (after.epoch, after.shards[0]) == (known.epoch + 1, before.shards[0])


def test_move_from_a_departing_member_is_not_obsolete() -> None:
    known = with_plans(with_members(cluster(["", "", ""], 1), [""]), {"n3": REMOVE})
    assert not is_move_obsolete(
        with_moves(known, [Move(0, members_pb2.Replicas(voters=["n1", "n2", "n4"]))]), 0
    )


def test_departing_voter_is_not_chosen_as_preferred_leader() -> None:
    """The replacement for n3 has not joined, so no replica can move, but a leader must be a member that
    stays.
    """
    known = cluster(["", "", ""], 8)
    for shard in known.shards:
        shard.now.voters[:] = ["n1", "n2", "n3"]
    known = with_plans(known, {"n3": REMOVE})
    known.members.add(name="n3~2", address="h3:1")
    (move,) = next_moves(known, ["n1", "n2"])
    assert move.replicas.voters[0] == "n2"
