"""Moves leaderships to the best replicas, and away from a node that is full, degraded or badly connected."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE
from kvnode.peer.leadership_transfer import LeadershipTransfer
from kvnode.protocol.failure_detection import FailureDetector
from kvnode.protocol.failure_detection.degradation import Cause, delay_in
from kvnode.protocol.placement.cluster_map import ClusterMap, receivers
from kvnode.protocol.placement.leaders import Rank, best_leader
from kvnode.protocol.raft import leader
from kvnode.runtime.driver import Driver
from kvnode.runtime.lifecycle import Subsystem
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.types import NodeName, Seconds

BALANCE_INTERVAL: Seconds = 1.0
TRANSFER_ROUND_TRIPS = 3
"""The round trips that a transfer's target gets to catch up, in addition to the usual time."""


@dataclass(eq=False, kw_only=True)
class LeaderBalancer(Subsystem):
    """Decides which of this node's leaderships another node should have."""

    me: NodeName
    driver: Driver
    detector: FailureDetector
    space: Space
    transfer: LeadershipTransfer
    cluster_map: Callable[[], ClusterMap]

    def __post_init__(self) -> None:
        self._next_at: Seconds = self.driver.time() + BALANCE_INTERVAL
        self._alarms = 0
        """The number of reasons to act at once: this node's verdict, and each of its faulty links."""

    def tick(self) -> None:
        """Start the leadership transfers that are due. `every_second` would be late in a paused process."""
        now = self.driver.time()
        links = self.detector.reachability.links.values()
        alarms = (self.detector.degradation.cause is not None) + sum(
            bool(link.callable_instead) for link in links
        )
        alarms += self.detector.reachability.broken_links(self.me, now)
        if now >= self._next_at or alarms > self._alarms:
            self._next_at = now + BALANCE_INTERVAL
            self._balance(now)
        self._alarms = alarms

    def ranks(self) -> dict[NodeName, Rank]:
        """Return the rank of every member."""
        cluster_map = self.cluster_map()
        reachability = self.detector.reachability
        now = self.driver.time()
        ranks = {}
        for member in cluster_map.members:
            report = self.detector.degradation.report_of(member.name)
            ranks[member.name] = Rank(
                is_degraded=bool(report.degraded),
                is_cordoned=member.cordoned,
                broken_links=reachability.broken_links(member.name, now),
                was_degraded=report.recently_degraded,
                recently_broken_links=reachability.recently_broken_links(member.name, now),
                is_outside_leader_zone=cluster_map.leader_zone not in ("", member.zone),
            )
        return ranks

    def _balance(self, now: Seconds) -> None:
        self.transfer.transfer_if_unreachable()
        ranks = self.ranks()
        own = ranks.get(self.me, Rank())
        # A node that receives a shard is busy. It would delay clients as a leader, but not as a follower.
        busy = () if own.is_avoided else receivers(self.cluster_map())
        able = {name: rank for name, rank in ranks.items() if name not in busy and self._can_lead(name, now)}
        able[self.me] = own
        for shard, replica in self.driver.replicas.items():
            raft = replica.raft
            raft.is_avoided = own.campaigns_last
            if not replica.is_leader:
                continue
            has_disk_space = self.space.has_disk_space(self.me)
            best = best_leader(shard, raft.configuration.voters, able, self.me)
            # A node without disk space may be unable to store a successor's first entry.
            may_leave = has_disk_space or self.transfer.others_are_a_majority(replica)
            if may_leave and not has_disk_space and self.space.should_transfer_leadership(replica):
                self.transfer.offer(replica)
            elif may_leave and own.is_avoided and able[best] < own:
                self._hand_over(replica, best, able, now)
            elif has_disk_space:
                leader.maybe_rebalance(raft, "" if best == self.me else best, now)
            self.driver.wake(shard)

    def _hand_over(self, replica: Replica, best: NodeName, able: dict[NodeName, Rank], now: Seconds) -> None:
        raft = replica.raft
        better = [name for name in raft.configuration.voters if name in able and able[name] < able[self.me]]
        # Writes wait during a transfer, so one that cannot succeed is worse than none.
        target = next((name for name in (best, *better) if leader.is_caught_up(raft, name)), None)
        if target is None and able[self.me].is_degraded:
            target = leader.most_advanced_follower(raft, [name for name in better if raft.replicates(name)])
        if target is not None:
            report = self.detector.degradation.report
            round_trip = delay_in(report, Cause.NETWORK) + delay_in(report, Cause.EVENT_LOOP)
            within = raft.settings.transfer_within + TRANSFER_ROUND_TRIPS * round_trip
            leader.start_transfer(raft, target, now, min(within, raft.settings.election_timeout_max))

    def _can_lead(self, name: NodeName, now: Seconds) -> bool:
        return (
            name != self.me
            and self.detector.healthy(name)
            and self.detector.reachability.is_called_by(name, now)
            and self.detector.state(name) == NODE_STATE_ACTIVE
            # If this node is full too, a full peer serves the deletes just as well.
            and (
                self.space.has_disk_space(name)
                or not (self.space.has_disk_space(self.me) or self.space.peers.is_stuck(name))
            )
        )
