"""A model of a cluster that turns a fault schedule into the availability records of its nodes.

It models heartbeats, failure detection, indirect probes, graceful shutdowns, restarts and clock skew. Time
advances in steps of 50 ms, like the nodes' housekeeping.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from kvapi.v1 import cluster_pb2
from kvapi.v1.message_pb2 import (
    NODE_STATE_ACTIVE,
    NODE_STATE_FAILED,
    NODE_STATE_INACTIVE,
    NODE_STATE_RECOVERING,
    NodeState,
)

EPOCH_MS = 1_700_000_000_000
STEP_MS = 50
HEARTBEAT_MS = 200
DETECTION_MS = (700, 1600)
"""The range of the time without heartbeats after which a peer is declared FAILED."""
REPAIR_MS = 300
"""The time from the start of a process until it is ACTIVE."""
ALIVE_INTERVAL_MS = 2000


@dataclass
class View:
    """One node's view of a peer."""

    heard_ms: int
    limit_ms: int
    state: NodeState = NODE_STATE_INACTIVE
    incarnation: int = 0
    left: bool = False


@dataclass
class Node:
    """The process state and the durable records of one modelled node."""

    name: str
    skew_ms: int
    runs: bool = False
    paused: bool = False
    incarnation: int = 0
    started_ms: int = 0
    stopped: bool = False
    alive_ms: int = 0
    views: dict[str, View] = field(default_factory=dict)
    state: NodeState = NODE_STATE_INACTIVE
    events: list[cluster_pb2.NodeEvent] = field(default_factory=list)
    held_alive_ms: int = 0
    """The last liveness timestamp that the previous incarnation wrote to disk."""
    record: cluster_pb2.AvailabilityResponse = field(default_factory=cluster_pb2.AvailabilityResponse)
    """The message that holds the node's leadership records."""

    @property
    def leaderships(self) -> Any:
        """The repeated `leaderships` field of `record`."""
        return self.record.leaderships


class World:
    """A modelled cluster of nodes n1, n2, and so on.

    Schedule events first, then call `run`. Times are milliseconds since the start of the model.
    """

    def __init__(
        self,
        nodes: int = 3,
        skews_ms: Iterable[int] = (),
        seed: int = 0,
        detection_ms: tuple[int, int] = DETECTION_MS,
    ):
        skews = [*skews_ms, *[0] * nodes]
        self.nodes = {f"n{i + 1}": Node(f"n{i + 1}", skews[i]) for i in range(nodes)}
        self.now_ms = 0
        self._rng = random.Random(seed)
        self._due: list[tuple[int, int, Callable[[], None]]] = []
        self._cut: Counter[tuple[str, str]] = Counter()
        for name in self.nodes:
            self._start(name)

    # ---- Scheduling events ----

    def at(self, at_ms: int, do: Callable[..., None], *args: object) -> None:
        """Schedule the call `do(*args)` at `at_ms`."""
        self._due.append((at_ms, len(self._due), lambda: do(*args)))

    def crash(self, name: str, from_ms: int, to_ms: int | None = None) -> None:
        """Kill the node at `from_ms`, and restart it at `to_ms`."""
        self.at(from_ms, self._end, name)
        if to_ms is not None:
            self.at(to_ms, self._start, name)

    def stop(self, name: str, from_ms: int, to_ms: int | None = None) -> None:
        """Stop the node gracefully at `from_ms`, and restart it at `to_ms`.

        The node announces its shutdown for two heartbeat intervals before it exits.
        """
        self.at(from_ms, self._announce_shutdown, name)
        self.at(from_ms + 2 * HEARTBEAT_MS, self._end, name)
        if to_ms is not None:
            self.at(to_ms, self._start, name)

    def pause(self, name: str, from_ms: int, to_ms: int | None = None) -> None:
        """Suspend the node at `from_ms` and resume it at `to_ms`, like SIGSTOP and SIGCONT."""
        self.at(from_ms, setattr, self.nodes[name], "paused", True)
        if to_ms is not None:
            self.at(to_ms, self._resume, name)

    def cut(self, one: Iterable[str], others: Iterable[str], from_ms: int, to_ms: int | None = None) -> None:
        """Partition two groups of nodes from `from_ms` until `to_ms`."""
        pairs = [pair for a in one for b in others for pair in ((a, b), (b, a))]
        self.at(from_ms, self._cut.update, pairs)
        if to_ms is not None:
            self.at(to_ms, self._cut.subtract, pairs)

    def run(self, to_ms: int) -> None:
        """Advance the model to `to_ms`."""
        due = sorted(self._due)
        while self.now_ms < to_ms:
            while due and due[0][0] <= self.now_ms:
                due.pop(0)[2]()
            for node in self.nodes.values():
                if node.runs and not node.paused:
                    self._step(node)
            self.now_ms += STEP_MS
        self._due = due

    def answers(self, *without: str) -> list[cluster_pb2.AvailabilityResponse]:
        """Return the records of the nodes that are running and not paused, except those in `without`."""
        return [
            cluster_pb2.AvailabilityResponse(
                node=node.name,
                at_ms=self.wall_ms(node.name),
                started_ms=EPOCH_MS + node.started_ms + node.skew_ms,
                events=node.events,
                leaderships=node.leaderships,
            )
            for node in self.nodes.values()
            if node.runs and not node.paused and node.name not in without
        ]

    def wall_ms(self, name: str) -> int:
        """Return the node's wall-clock time, including its skew."""
        return EPOCH_MS + self.now_ms + self.nodes[name].skew_ms

    def lead(self, name: str, shard: int, term: int, previous: str, leaderless_ms: int, cause: str) -> None:
        """Record that `name` becomes the leader of `shard` now. Reachable peers record it one step later."""
        for node in self.nodes.values():
            if node.name == name or self._reaches(node, self.nodes[name]):
                late_ms = 0 if node.name == name else STEP_MS
                is_known = node.name == name or bool(previous)
                node.leaderships.add(
                    shard=shard,
                    term=term,
                    leader=name,
                    previous=previous,
                    at_ms=self.wall_ms(node.name) + late_ms,
                    leaderless_ms=leaderless_ms + late_ms if is_known else 0,
                    cause=cluster_pb2.LeadershipCause.Value(
                        f"LEADERSHIP_CAUSE_{cause if is_known else 'UNSPECIFIED'}"
                    ),
                )

    # ---- Node behaviour ----

    def _start(self, name: str) -> None:
        node = self.nodes[name]
        if node.runs:
            return
        node.runs = True
        node.paused = False
        node.stopped = False
        node.started_ms = self.now_ms
        node.incarnation += 1
        node.held_alive_ms = node.alive_ms
        node.alive_ms = 0
        node.views = {other: View(self.now_ms, self._limit_ms()) for other in self.nodes if other != name}
        node.state = NODE_STATE_INACTIVE

    def _end(self, name: str) -> None:
        self.nodes[name].runs = False

    def _resume(self, name: str) -> None:
        node = self.nodes[name]
        node.paused = False
        for view in node.views.values():
            view.heard_ms = self.now_ms  # A node does not blame its peers for its own stall.

    def _announce_shutdown(self, name: str) -> None:
        self.nodes[name].stopped = True

    def _limit_ms(self) -> int:
        return self._rng.randint(*DETECTION_MS)

    def _step(self, node: Node) -> None:
        state = NODE_STATE_ACTIVE if self.now_ms >= node.started_ms + REPAIR_MS else NODE_STATE_RECOVERING
        state = NODE_STATE_INACTIVE if node.stopped else state
        if state != node.state:
            event = self._event(node, node.name, node.state, state, node.incarnation)
            event.last_alive_ms = node.held_alive_ms
            node.held_alive_ms = 0
            node.state = state
        if self.wall_ms(node.name) >= node.alive_ms + ALIVE_INTERVAL_MS:
            node.alive_ms = self.wall_ms(node.name)
        beats = (self.now_ms - node.started_ms) % HEARTBEAT_MS == 0
        for name, view in node.views.items():
            other = self.nodes[name]
            if self._reaches(node, other):
                if beats or view.state == NODE_STATE_FAILED:
                    self._on_heartbeat(node, other, view)
            elif (
                self.now_ms - view.heard_ms >= view.limit_ms
                and view.state != NODE_STATE_FAILED
                and not view.left
            ):
                if not any(
                    self._reaches(node, helper) and self._reaches(helper, other)
                    for helper in self.nodes.values()
                ):
                    event = self._event(node, name, view.state, NODE_STATE_FAILED, view.incarnation)
                    event.silent_ms = self.now_ms - view.heard_ms
                    view.state = NODE_STATE_FAILED

    def _reaches(self, one: Node, other: Node) -> bool:
        return (
            all(node.runs and not node.paused for node in (one, other))
            and not self._cut[one.name, other.name]
        )

    def _on_heartbeat(self, node: Node, other: Node, view: View) -> None:
        if other.state == NODE_STATE_INACTIVE and not other.stopped:
            return  # The peer does not send heartbeats yet.
        view.heard_ms, view.limit_ms = self.now_ms, self._limit_ms()
        view.incarnation = other.incarnation
        view.left = other.stopped
        if view.state != other.state:
            self._event(node, other.name, view.state, other.state, other.incarnation)
            view.state = other.state

    def _event(
        self, node: Node, about: str, was: NodeState, now: NodeState, incarnation: int
    ) -> cluster_pb2.NodeEvent:
        event = cluster_pb2.NodeEvent(
            node=about, to=now, at_ms=self.wall_ms(node.name), incarnation=incarnation, **{"from": was}
        )
        node.events.append(event)
        return node.events[-1]
