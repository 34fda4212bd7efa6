"""Simulates gossip with message loss, in which updates and suspicions must spread in O(log n) rounds."""

from __future__ import annotations

import math
from random import Random

import pytest

from kvapi.v1.gossip_pb2 import MemberRecord
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_RECOVERING
from kvnode.protocol.gossip import Gossip, GossipSettings

pytestmark = pytest.mark.thorough

LOSS = 0.3
ROUND_S = 1.1
"""Slightly longer than the gossip interval, so that every node runs one round per step despite jitter."""


class Cluster:
    """Nodes that gossip in lockstep rounds. Requests and responses are lost independently."""

    def __init__(self, nodes: int, seed: int, loss: float = LOSS) -> None:
        self.rng = Random(seed)
        self.loss = loss
        self.now = 0.0
        self.dead = ""
        self.requests = self.records = 0
        names = [f"n{n:02}" for n in range(1, nodes + 1)]
        self.nodes = {
            name: Gossip(
                MemberRecord(name=name, incarnation=1, state=NODE_STATE_ACTIVE),
                names,
                GossipSettings(),
                Random(seed * 1000 + n),
            )
            for n, name in enumerate(names)
        }

    def lost(self) -> bool:
        return self.rng.random() < self.loss

    def turn(self) -> None:
        """Run one round on every node, including the follow-ups with requested records."""
        self.now += ROUND_S
        for name, gossip in self.nodes.items():
            for _ in range(2):
                for peer, request in gossip.step(self.now).exchange:
                    self.requests += 1
                    self.records += len(request.records)
                    if self.dead in (name, peer) or self.lost():
                        continue
                    request.message.from_node = name
                    response = self.nodes[peer].on_exchange(request, self.now)
                    if not self.lost():
                        self.records += len(response.records)
                        gossip.on_exchange_response(peer, response, self.now)

    def turns_until_agreed(self, turns_max: int) -> int:
        """Return the number of rounds until all live nodes agree, or `turns_max + 1` if they do not."""
        for turn in range(turns_max + 1):
            views = [
                [gossip.record_of(name) for name in self.nodes]
                for name, gossip in self.nodes.items()
                if name != self.dead
            ]
            if all(view == views[0] for view in views) and None not in views[0]:
                return turn
            self.turn()
        return turns_max + 1


def rounds_to_spread(nodes: int, seeds: int, loss: float = LOSS) -> list[int]:
    """Return the sorted numbers of rounds, one per seed, that one node's update needs to reach all nodes."""
    rounds = []
    for seed in range(seeds):
        cluster = Cluster(nodes, seed, loss)
        assert cluster.turns_until_agreed(60) <= 60
        for _ in range(30):
            cluster.turn()
        cluster.nodes["n01"].update_self(NODE_STATE_RECOVERING)
        rounds.append(cluster.turns_until_agreed(60))
    return sorted(rounds)


@pytest.mark.parametrize("nodes", [3, 10, 20])
def test_update_reaches_all_nodes_in_logarithmic_rounds_despite_loss(nodes: int) -> None:
    """With 30 % message loss, every seed needs at most 2 + 2 * log2(n) rounds."""
    rounds = rounds_to_spread(nodes, seeds=6)
    assert rounds[-1] <= 2 + 2 * math.log2(nodes)


def test_suspicion_of_a_live_node_is_refuted_despite_loss() -> None:
    cluster = Cluster(10, seed=2)
    cluster.turns_until_agreed(60)
    for suspecting in ("n03", "n07"):
        assert cluster.nodes[suspecting].report_suspicion("n05", suspecting)
    assert cluster.turns_until_agreed(60) <= 30
    for gossip in cluster.nodes.values():
        member = gossip.record_of("n05")
        assert member is not None
        assert (member.suspected_by, member.version) == ("", 4)


def test_suspicion_of_a_dead_node_spreads_and_persists() -> None:
    cluster = Cluster(10, seed=3)
    cluster.turns_until_agreed(60)
    cluster.dead = "n05"
    cluster.nodes["n03"].report_suspicion("n05", "n03")
    assert cluster.turns_until_agreed(60) <= 30
    member = cluster.nodes["n09"].record_of("n05")
    assert member is not None
    assert member.suspected_by == "n03"


def test_idle_cluster_sends_few_messages() -> None:
    """Without updates, a node sends one request without records about every five rounds."""
    cluster = Cluster(10, seed=4, loss=0.0)
    for _ in range(60):
        cluster.turn()
    cluster.requests = cluster.records = 0
    for _ in range(50):
        cluster.turn()
    assert cluster.records == 0
    assert cluster.requests <= 10 * (50 / 4)
