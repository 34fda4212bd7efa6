"""Simulates small clusters of failure detectors, which must tolerate jitter and detect real failures quickly.

The simulation models latency, one-way link failures, killed processes, whose connections close and whose
reconnects are refused, and paused processes, whose connections stay open. The seed determines each run.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable
from itertools import count
from random import Random

import pytest

from kvapi.v1.failure_detection_pb2 import Progress
from kvapi.v1.message_pb2 import NODE_STATE_ACTIVE, NODE_STATE_FAILED
from kvnode.protocol.failure_detection import FailureDetectionSettings, FailureDetector, Transition

pytestmark = pytest.mark.thorough

HEARTBEAT_S = 0.1
PROBE_TIMEOUT_S = 0.3
RECONNECT_S = 0.1


class Node:
    """A simulated process with its detector. It is paused until `runs_from`."""

    def __init__(self, name: str, names: list[str], seed: int) -> None:
        self.name = name
        self.detector = FailureDetector(name, names, FailureDetectionSettings(), Random(seed))
        self.alive = True
        self.runs_from = 0.0
        self.progress = 0
        self.transitions: list[tuple[float, Transition]] = []


class World:
    """A simulation of time, the network and the detectors' driver."""

    def __init__(self, nodes: int, seed: int, busy: bool = True) -> None:
        self.rng = Random(seed)
        self.now = 0.0
        self.busy = busy
        self.queue: list[tuple[float, int, Callable[[], None]]] = []
        self.order = count()
        names = [f"n{n}" for n in range(1, nodes + 1)]
        self.nodes = {name: Node(name, names, seed + n) for n, name in enumerate(names)}
        self.cut: dict[tuple[str, str], bool] = {}
        self.arrival: dict[tuple[str, str], float] = {}
        for node in self.nodes.values():
            node.detector.set_own_state(NODE_STATE_ACTIVE)
            self.after(self.rng.uniform(0.0, HEARTBEAT_S), lambda node=node: self.beat(node))
            self.after(0.0, lambda node=node: self.step(node))

    def after(self, delay: float, action: Callable[[], None]) -> None:
        heapq.heappush(self.queue, (self.now + delay, next(self.order), action))

    def on(self, node: Node, action: Callable[[], None]) -> None:
        """Run `action` on the node: immediately, later if the node is paused, or never if it is dead."""
        if not node.alive:
            return
        if self.now < node.runs_from:
            self.after(node.runs_from - self.now, lambda: self.on(node, action))
        else:
            action()

    def run(self, seconds: float) -> None:
        end = self.now + seconds
        while self.queue and self.queue[0][0] <= end:
            self.now, _, action = heapq.heappop(self.queue)
            action()
        self.now = end

    def latency(self) -> float:
        """Return a loopback latency. If `busy`, 1 % of samples add an event loop delay of up to 300 ms."""
        late = self.rng.uniform(0.0, 0.3) if self.busy and self.rng.random() < 0.01 else 0.0
        return self.rng.uniform(0.0002, 0.002) + late

    def send(self, sender: Node, receiver: Node, action: Callable[[], None]) -> None:
        """Send a message. Each link is FIFO, so a close arrives after everything that was sent before it."""
        link = (sender.name, receiver.name)
        if not self.cut.get(link):
            arrival = max(self.now + self.latency(), self.arrival.get(link, 0.0))
            self.arrival[link] = arrival
            self.after(arrival - self.now, lambda: self.on(receiver, action))

    def beat(self, node: Node) -> None:
        """Send a round of heartbeats after a random timer delay, and schedule the next round."""

        def send_all() -> None:
            node.progress += 1
            for peer in self.nodes.values():
                if peer is not node:
                    self.send(node, peer, lambda peer=peer: self.on_heartbeat(peer, node))
            self.after(HEARTBEAT_S, lambda: self.beat(node))

        self.after(self.latency(), lambda: self.on(node, send_all))

    def on_heartbeat(self, receiver: Node, sender: Node) -> None:
        self.heard(receiver, sender)
        self.send(receiver, sender, lambda: self.heard(sender, receiver))

    def heard(self, receiver: Node, sender: Node) -> None:
        progress = Progress(event_loop=sender.progress, disk=sender.progress, disk_wait_ms=0)
        receiver.detector.on_heard(sender.name, self.now, 1, NODE_STATE_ACTIVE, progress)

    def step(self, node: Node, again: bool = True) -> None:
        def run() -> None:
            actions = node.detector.step(self.now)
            node.transitions += [(self.now, transition) for transition in actions.transitions]
            for helper, target in actions.probe:
                self.probe(node, self.nodes[helper], self.nodes[target])
            if again and actions.deadline is not None:
                self.after(actions.deadline - self.now, lambda: self.step(node))

        self.on(node, run)

    def probe(self, requester: Node, helper: Node, target: Node) -> None:
        def answer(alive: bool) -> None:
            def take() -> None:
                requester.detector.on_probe_result(helper.name, target.name, alive, self.now)
                self.step(requester, again=False)

            self.send(helper, requester, take)

        def ask() -> None:
            if not target.alive:
                answer(alive=False)  # The connection is refused.
                return
            answered: list[bool] = []

            def once(alive: bool) -> None:
                if not answered:
                    answered.append(alive)
                    answer(alive)

            self.send(helper, target, lambda: self.send(target, helper, lambda: once(alive=True)))
            self.after(PROBE_TIMEOUT_S, lambda: self.on(helper, lambda: once(alive=False)))

        self.send(requester, helper, ask)

    def kill(self, victim: Node) -> None:
        """Simulate kill -9, after which the kernel closes the node's connections and refuses new ones."""
        victim.alive = False
        for peer in self.nodes.values():
            self.send(victim, peer, lambda peer=peer: self.lost(peer, victim, refused=False))

    def lost(self, peer: Node, victim: Node, refused: bool) -> None:
        peer.detector.on_connection_lost(victim.name, self.now, refused)
        self.step(peer, again=False)
        self.reconnect(peer, victim)

    def reconnect(self, peer: Node, victim: Node) -> None:
        def attempt() -> None:
            if not victim.alive:
                self.lost(peer, victim, refused=True)

        self.after(RECONNECT_S, lambda: self.on(peer, attempt))

    def failed(self) -> list[tuple[str, str, float]]:
        """Return (observer, node, time) for every transition to FAILED."""
        return [
            (node.name, transition.node, at)
            for node in self.nodes.values()
            for at, transition in node.transitions
            if transition.to_state == NODE_STATE_FAILED
        ]


def detection_times(
    nodes: int, inject_fault: Callable[[World, Node], None], busy: bool = True
) -> list[float]:
    """Inject a fault into n2, and return the seconds until each other node declares it FAILED.

    The times cover several seeds and are sorted. No node other than n2 may be declared FAILED.
    """
    times = []
    for seed in range(12):
        world = World(nodes, seed, busy)
        world.run(5.0 + seed / 100)
        injected_at = world.now
        inject_fault(world, world.nodes["n2"])
        world.run(4.0)
        failed = world.failed()
        assert [node for _, node, _ in failed] == ["n2"] * (nodes - 1)
        times += [at - injected_at for _, _, at in failed]
    return sorted(times)


def pause(world: World, victim: Node) -> None:
    """Simulate SIGSTOP, which stops the process but leaves its connections open."""
    victim.runs_from = world.now + 3600.0


@pytest.mark.parametrize("nodes", [2, 3, 5])
def test_busy_nodes_are_never_declared_failed(nodes: int) -> None:
    """1 % of messages and timers are delayed by up to 300 ms, and no node stays suspected."""
    for seed in range(2):
        world = World(nodes, seed)
        world.run(60.0)
        assert world.failed() == []
        for node in world.nodes.values():
            assert not any(view.suspected for view in node.detector.snapshot(world.now))


@pytest.mark.parametrize(("nodes", "within_s"), [(2, 0.6), (3, 0.5), (5, 0.5)])
def test_killed_node_is_detected_in_about_half_a_second(nodes: int, within_s: float) -> None:
    """Closed connections cause immediate suspicion, which helpers or refused reconnects confirm."""
    times = detection_times(nodes, World.kill)
    assert times[-1] < within_s


@pytest.mark.parametrize(("nodes", "earliest_s", "latest_s"), [(2, 0.5, 1.2), (3, 0.5, 1.2), (5, 0.5, 1.2)])
def test_paused_node_is_detected_within_the_bounds(nodes: int, earliest_s: float, latest_s: float) -> None:
    """The connections stay open, so only phi can detect the failure."""
    times = detection_times(nodes, pause)
    assert earliest_s < times[0]
    assert times[-1] < latest_s


def test_resumed_node_declares_no_peer_failed() -> None:
    """The peers declare the node FAILED during its ten-second pause, and ACTIVE again afterwards."""
    for seed in range(5):
        world = World(3, seed)
        world.run(5.0)
        world.nodes["n2"].runs_from = world.now + 10.0
        world.run(20.0)
        assert [(observer, node) for observer, node, _ in world.failed()] == [("n1", "n2"), ("n3", "n2")]
        assert [world.nodes[name].detector.state("n2") for name in ("n1", "n3")] == [NODE_STATE_ACTIVE] * 2


def test_broken_link_between_two_of_three_nodes_fails_neither() -> None:
    """The third node's indirect probes reach both of them while the link is down."""
    world = World(3, 1)
    world.run(5.0)
    world.cut = {("n1", "n2"): True, ("n2", "n1"): True}
    world.run(20.0)
    assert world.failed() == []
    assert "n3 reached it" in world.nodes["n1"].detector.snapshot(world.now)[0].reason
    assert not world.nodes["n1"].detector.routable("n2")
    world.cut = {}
    world.run(2.0)
    assert world.nodes["n1"].detector.routable("n2")


def test_isolated_node_reports_that_it_may_be_partitioned() -> None:
    """The isolated node declares its peers FAILED without confirmation, while they confirm its failure."""
    world = World(3, 1, busy=False)
    world.run(5.0)
    for peer in ("n2", "n3"):
        world.cut[("n1", peer)] = world.cut[(peer, "n1")] = True
    world.run(5.0)
    assert sorted((observer, node) for observer, node, _ in world.failed()) == [
        ("n1", "n2"),
        ("n1", "n3"),
        ("n2", "n1"),
        ("n3", "n1"),
    ]
    reasons = {node.name: node.transitions[-1][1].reason for node in world.nodes.values()}
    assert "may itself be cut off" in reasons["n1"]
    assert "confirmed by n3" in reasons["n2"]
    assert "confirmed by n2" in reasons["n3"]
