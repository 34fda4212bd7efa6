"""Tests how shard outages are reconstructed from leadership records and node outages."""

from __future__ import annotations

import pytest

from kvapi.v1 import cluster_pb2
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability, ShardAvailability
from tests.support.availability_model import EPOCH_MS, HEARTBEAT_MS, REPAIR_MS, STEP_MS, World

TOLERANCE_MS = HEARTBEAT_MS + 2 * STEP_MS
REPLICAS = {0: ("n1", "n2", "n3"), 1: ("n2", "n3", "n1")}


def shard(found: Availability, number: int = 0) -> ShardAvailability:
    return next(one for one in found.shards if one.shard == number)


def gaps(found: ShardAvailability) -> list[tuple[int, int, bool]]:
    """Return the (start, end, planned) of each outage, relative to the start of the model."""
    return [(o.interval.from_ms - EPOCH_MS, o.interval.to_ms - EPOCH_MS, o.planned) for o in found.outages]


def led_world(*shards: int) -> World:
    """Return a three-node model in which n1 leads the shards from 1 s on."""
    world = World()
    for number in shards or (0,):
        world.at(1000, world.lead, "n1", number, 1, "", 1000, "START")
    return world


def test_shard_before_its_first_leader_is_not_counted() -> None:
    world = led_world()
    world.run(10_000)
    found = shard(availability(world.answers(), replicas=REPLICAS))
    assert (found.leader, found.outages, found.figures.uptime_share) == ("n1", (), 1.0)
    assert found.figures.up_ms == 9000
    assert [(e.leader, e.cause, e.leaderless_ms) for e in found.elections] == [("n1", "START", 1000)]


def test_shard_is_down_from_leader_crash_until_next_leader_commits() -> None:
    world = led_world()
    world.crash("n1", 10_000, 20_000)
    world.at(11_200, world.lead, "n2", 0, 2, "n1", 1300, "NODE_FAILED")
    world.run(30_000)
    found = shard(availability(world.answers(), replicas=REPLICAS))
    ((begin, end, planned),) = gaps(found)
    assert (end, planned, found.leader) == (11_200, False, "n2")
    assert begin == pytest.approx(10_000, abs=TOLERANCE_MS)
    assert found.outages[0].reason == "n1 failed, n2 was elected"
    assert found.figures.failures == 1
    assert [(name, span.to_ms - EPOCH_MS) for name, span in found.leaderships] == [
        ("n1", begin),
        ("n2", 30_000),
    ]


@pytest.mark.parametrize(("gap_ms", "expected"), [(30, []), (2_000, [(8_000, 10_000, True)])])
def test_leadership_transfer_is_no_outage_unless_it_takes_long(gap_ms: int, expected: object) -> None:
    world = led_world()
    world.at(10_000, world.lead, "n2", 0, 2, "n1", gap_ms, "TRANSFER")
    world.run(20_000)
    found = shard(availability(world.answers(), replicas=REPLICAS))
    assert (gaps(found), found.figures.failures) == (expected, 0)
    assert [election.leader for election in found.elections] == ["n1", "n2"]


def test_split_is_no_outage_and_keeps_the_earlier_history_of_the_system() -> None:
    world = led_world()
    world.at(10_000, world.lead, "n1", 0, 2, "", 30, "SPLIT")
    world.at(10_000, world.lead, "n2", 1, 2, "", 30, "SPLIT")
    world.run(20_000)
    found = availability(world.answers(), replicas=REPLICAS)
    assert (found.system.outages, found.system.figures.up_ms) == ((), 19_000)
    assert shard(found, 1).figures.up_ms == 10_000


def test_shard_is_down_while_leader_is_paused() -> None:
    """No other node takes over, so the same leadership continues after the pause."""
    world = led_world()
    world.pause("n1", 10_000, 14_000)
    world.run(20_000)
    found = shard(availability(world.answers()))
    ((begin, end, planned),) = gaps(found)
    assert (begin, end) == (pytest.approx(10_000, abs=TOLERANCE_MS), pytest.approx(14_000, abs=TOLERANCE_MS))
    assert (planned, found.leader, found.outages[0].reason) == (False, "n1", "leader n1 was unavailable")


def test_shard_is_down_from_leader_restart_until_next_election() -> None:
    """The leader's own restart record ends its leadership, even if no peer noticed the restart."""
    world = led_world()
    world.crash("n1", 10_000, 10_200)
    world.at(12_000, world.lead, "n1", 0, 2, "", 1700, "START")
    world.run(20_000)
    found = shard(availability(world.answers(), replicas=REPLICAS))
    ((begin, end, planned),) = gaps(found)
    assert (end, planned) == (12_000, False)
    assert 10_000 - 2050 <= begin <= 10_000


def test_shard_without_quorum_is_down_although_leader_is_up() -> None:
    """n1 cannot commit. n2, which wins later, has just restarted and knows no previous leader."""
    world = led_world()
    world.crash("n2", 10_000, 20_000)
    world.crash("n3", 10_000)
    world.at(20_600, world.lead, "n2", 0, 2, "", 600, "START")
    world.run(30_000)
    found = shard(availability(world.answers(), replicas=REPLICAS))
    ((begin, end, _),) = gaps(found)
    assert (begin, end) == (pytest.approx(10_000, abs=TOLERANCE_MS), 20_600)


def test_leaderless_shard_is_down_since_latest_leader_contact() -> None:
    world = led_world()
    world.run(20_000)
    answers = world.answers()
    for answer, since_ms in zip(answers, (5000, 3000, 4000), strict=True):
        answer.without_leader.add(shard=0, since_ms=since_ms, previous="n1")
    found = shard(availability(answers, replicas=REPLICAS))
    assert gaps(found) == [(17_000, 20_000, False)]
    assert found.outages[0].ongoing
    assert found.leader == ""


def test_shard_is_up_if_one_replica_knows_a_leader() -> None:
    """The other replicas may be partitioned from the leader."""
    world = led_world()
    world.run(20_000)
    answers = world.answers()
    for answer in answers[1:]:
        answer.without_leader.add(shard=0, since_ms=5000, previous="n1")
    assert shard(availability(answers, replicas=REPLICAS)).outages == ()


def test_leadership_of_unreachable_node_is_taken_from_followers() -> None:
    """n2 took over and then died. Without the followers' records, its leadership would be missed."""
    world = led_world()
    world.crash("n1", 10_000, 15_000)
    world.at(11_200, world.lead, "n2", 0, 2, "n1", 1300, "NODE_FAILED")
    world.crash("n2", 20_000)
    world.at(21_000, world.lead, "n3", 0, 3, "n2", 1100, "NODE_FAILED")
    world.run(30_000)
    answers = world.answers()
    assert [answer.node for answer in answers] == ["n1", "n3"]
    found = shard(availability(answers, {"n2": "it does not answer"}, REPLICAS))
    assert [(e.leader, e.previous, e.cause) for e in found.elections] == [
        ("n1", "", "START"),
        ("n2", "n1", "NODE_FAILED"),
        ("n3", "n2", "NODE_FAILED"),
    ]
    (first, second) = gaps(found)
    assert first == (pytest.approx(10_000, abs=TOLERANCE_MS), 11_200 + STEP_MS, False)
    assert second == (pytest.approx(20_000, abs=TOLERANCE_MS), 21_000, False)


def test_leadership_known_only_to_new_follower_adds_no_outage() -> None:
    """The follower cannot know how long the new leader has led."""
    world = led_world()
    world.run(20_000)
    answers = world.answers("n2")
    unknown = cluster_pb2.LEADERSHIP_CAUSE_UNSPECIFIED
    answers[1].leaderships.add(shard=0, term=2, leader="n2", at_ms=EPOCH_MS + 15_000, cause=unknown)
    found = shard(availability(answers, {"n2": "it does not answer"}, REPLICAS))
    assert (found.outages, found.leader) == ((), "n2")


def test_leadership_unknown_to_next_leader_is_kept() -> None:
    """n3 never heard from n2, which led in between, so n3 counts from its last contact with n1."""
    world = led_world()
    world.at(10_000, world.lead, "n2", 0, 2, "n1", 500, "TIMEOUT")
    world.at(15_000, world.lead, "n3", 0, 3, "n1", 5500, "TIMEOUT")
    world.run(20_000)
    found = shard(availability(world.answers(), replicas=REPLICAS))
    assert gaps(found) == [(9500, 15_000, False)]
    assert [election.leader for election in found.elections] == ["n1", "n2", "n3"]


def test_system_is_down_while_any_shard_is_and_overlapping_outages_are_one() -> None:
    """Two shards lose their leader in the same crash, and a later, slow transfer is a separate outage."""
    world = led_world(0, 1)
    world.crash("n1", 10_000, 20_000)
    world.at(11_200, world.lead, "n2", 0, 2, "n1", 1300, "NODE_FAILED")
    world.at(11_500, world.lead, "n3", 1, 2, "n1", 1600, "NODE_FAILED")
    world.at(25_000, world.lead, "n1", 1, 3, "n3", 1400, "TRANSFER")
    world.run(30_000)
    found = availability(world.answers(), replicas=REPLICAS)
    failure, transfer = found.system.outages
    assert (failure.interval.to_ms, failure.planned) == (EPOCH_MS + 11_500, False)
    assert failure.reason == "shards 0, 1: n1 failed, n2 was elected"
    assert (transfer.interval.ms, transfer.planned, transfer.reason) == (
        1400,
        True,
        "shard 1: n3 transferred leadership to n1",
    )
    figures = found.system.figures
    assert (figures.failures, figures.stops) == (1, 1)
    assert figures.up_ms + figures.down_ms == 29_000


def test_graceful_cluster_restart_is_not_a_failure() -> None:
    world = led_world()
    for number, name in enumerate(("n3", "n2", "n1")):
        world.stop(name, 10_000 + number * STEP_MS, 20_000)
    world.at(21_000, world.lead, "n3", 0, 2, "", 900, "START")
    world.run(30_000)
    found = availability(world.answers(), replicas=REPLICAS)
    ((begin, end, planned),) = gaps(shard(found))
    assert (begin, end, planned) == (pytest.approx(10_000, abs=TOLERANCE_MS), 21_000, True)
    assert [one.figures.failures for one in found.nodes] == [0, 0, 0]
    assert found.system.figures.failures == 0


def test_leader_crash_during_planned_stop_of_another_node_is_a_failure() -> None:
    """Without the crash, the shard would have kept its quorum."""
    world = led_world()
    world.stop("n3", 8_000, 25_000)
    world.crash("n1", 12_000, 20_000)
    world.at(21_000, world.lead, "n2", 0, 2, "", 9_000, "START")
    world.run(40_000)
    ((begin, end, planned),) = gaps(shard(availability(world.answers(), replicas=REPLICAS)))
    assert (begin, end, planned) == (pytest.approx(12_000, abs=TOLERANCE_MS), 21_000, False)


def test_window_clips_shard_outages_elections_and_leaderships() -> None:
    world = led_world()
    world.crash("n1", 10_000, 20_000)
    world.at(12_000, world.lead, "n2", 0, 2, "n1", 2100, "NODE_FAILED")
    world.run(30_000)
    found = availability(world.answers(), replicas=REPLICAS, window=(EPOCH_MS + 11_000, EPOCH_MS + 15_000))
    (outage,) = shard(found).outages
    assert (outage.interval.ms, outage.began_before, outage.ongoing) == (1000, True, False)
    assert [election.term for election in shard(found).elections] == [2]
    assert [(name, span.ms) for name, span in shard(found).leaderships] == [("n2", 3000)]
    assert found.system.figures.uptime_share == pytest.approx(0.75)


def test_shard_without_records_does_not_affect_system_uptime() -> None:
    """Its leaders may be unreachable, or run a release that keeps no records."""
    world = led_world(0)
    world.run(10_000)
    found = availability(world.answers(), replicas=REPLICAS)
    assert shard(found, 1).figures.uptime_share is None
    assert found.system.figures.uptime_share == 1.0


def test_outcomes_are_summed_over_nodes() -> None:
    """A rejection that a healthy cluster would also return counts as answered.

    Cancelled requests, admin RPCs and RPCs between nodes are not counted.
    """
    answers = [cluster_pb2.AvailabilityResponse(node=name, at_ms=EPOCH_MS) for name in ("n1", "n2")]
    for answer in answers:
        for outcome, count in (("OK", 90), ("COMPARE_FAILED", 5), ("NO_LEADER", 5), ("CANCELLED", 7)):
            answer.outcomes.add(operation="put", consistency=2, outcome=outcome, count=count)
    answers[0].outcomes.add(operation="get", consistency=1, outcome="OVERLOADED", count=1)
    for internal_rpc in ("cluster.Status", "txn/prepare"):
        answers[0].outcomes.add(operation=internal_rpc, consistency=2, outcome="NOT_LEADER", count=1)
    get, put = availability(answers).outcomes
    assert (put.operation, put.consistency, put.answered, put.unanswered, put.share) == (
        "put",
        "STRONG",
        190,
        10,
        0.95,
    )
    assert put.counts == {"OK": 180, "COMPARE_FAILED": 10, "NO_LEADER": 10, "CANCELLED": 14}
    assert (get.consistency, get.share) == ("EVENTUAL", 0.0)


def test_shard_recovers_before_its_nodes_are_active() -> None:
    """A RECOVERING node can already vote and lead."""
    world = led_world()
    for name in world.nodes:
        world.crash(name, 10_000, 20_000)
    world.at(20_000 + REPAIR_MS - 2 * STEP_MS, world.lead, "n2", 0, 2, "", 200, "START")
    world.run(30_000)
    found = shard(availability(world.answers(), replicas=REPLICAS))
    assert gaps(found)[0][1] == 20_000 + REPAIR_MS - 2 * STEP_MS
