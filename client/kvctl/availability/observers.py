"""Parses one node's event log into the times it was running and the states it reported for every node.

A log spans several incarnations of the process. The reports of an incarnation expire at its last sign of
life. A report of FAILED is backdated to the last message from the failed node. `kvctl.availability.nodes`
reconciles the logs of different nodes.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import IntEnum

from kvapi.v1 import cluster_pb2
from kvapi.v1.message_pb2 import (
    NODE_STATE_ACTIVE,
    NODE_STATE_FAILED,
    NODE_STATE_INACTIVE,
    NODE_STATE_RECOVERING,
)

STOPPED = "graceful shutdown"
DIED = "process exited unexpectedly"
RESTARTED = "restarted"


class ReportedState(IntEnum):
    """A node's state as reported by an observer. If two reports conflict, the greater value wins."""

    NONE = 0
    """The state is unknown."""
    UP = 1
    DEGRADED = 2
    """The node is up, but reports that it is catching up or low on disk space."""
    REPAIR = 3
    """The node is running again after an outage, but does not serve yet."""
    FAILED = 4
    """The node is unresponsive, or its process died."""
    STOPPED = 5
    """The node announced its shutdown. This outranks FAILED, which means that an observer missed the message.
    """

    @property
    def up(self) -> bool:
        """True if the node is known to serve."""
        return self in (ReportedState.UP, ReportedState.DEGRADED)

    @property
    def down(self) -> bool:
        """True if the node cannot serve."""
        return self >= ReportedState.REPAIR

    @property
    def dead(self) -> bool:
        """True if the node is absent, so that it does not respond, vote or observe."""
        return self >= ReportedState.FAILED


@dataclass(slots=True)
class Incarnation:
    """One run of a node's process."""

    incarnation: int
    from_ms: int
    to_ms: int
    """The last sign of life or, for the current incarnation, the time at which the log was fetched."""
    stopped: bool = False
    """True if the process shut down gracefully."""


@dataclass(slots=True)
class StateChange:
    """A report that a node was in `state` from `at_ms` until the next report."""

    at_ms: int
    state: ReportedState
    reason: str = ""


@dataclass(slots=True)
class Observer:
    """The parsed event log of one node."""

    name: str
    runs: list[Incarnation] = field(default_factory=list)
    own_states: list[StateChange] = field(default_factory=list)
    peer_states: dict[str, list[StateChange]] = field(default_factory=dict)
    incarnations: dict[str, list[tuple[int, int]]] = field(default_factory=dict)
    """For each peer, the (time, incarnation) pairs at which this node first saw each of its incarnations."""


def read(answer: cluster_pb2.AvailabilityResponse) -> Observer:
    """Parse a node's event log. Timestamps that go backwards, as after a clock step, are clamped."""
    reader = _Reader(answer.node)
    at_ms = 0
    for event in answer.events:
        at_ms = max(at_ms, event.at_ms)
        if event.node == answer.node:
            reader.on_own_event(event, at_ms)
        else:
            reader.on_event(event, at_ms)
    return reader.end(max(at_ms, answer.at_ms), answer.started_ms)


class _Reader:
    def __init__(self, name: str) -> None:
        self._observer = Observer(name)
        self._reported_incarnation: dict[str, int] = {}
        """The incarnation that the latest report on each node referred to."""

    def end(self, at_ms: int, started_ms: int) -> Observer:
        """Close the current incarnation at `at_ms` and return the result."""
        if not self._observer.runs:
            self._observer.runs.append(Incarnation(0, min(started_ms, at_ms), at_ms))
        self._observer.runs[-1].to_ms = at_ms
        return self._observer

    def on_own_event(self, event: cluster_pb2.NodeEvent, at_ms: int) -> None:
        """Handle the node's own start or state change."""
        runs = self._observer.runs
        reports = self._observer.own_states
        if not runs or event.incarnation > runs[-1].incarnation:
            at_ms = self._begin_incarnation(event, at_ms)
        run = runs[-1]
        run.to_ms = at_ms
        if event.to == NODE_STATE_ACTIVE:
            reports.append(StateChange(at_ms, ReportedState.UP))
        elif event.to == NODE_STATE_RECOVERING:
            previous = reports[-1].state if reports else ReportedState.NONE
            reports.append(StateChange(at_ms, _recovering_state(previous, restarted=False)))
        elif event.to == NODE_STATE_INACTIVE:
            run.stopped = True
            reports.append(StateChange(at_ms, ReportedState.STOPPED, STOPPED))

    def on_event(self, event: cluster_pb2.NodeEvent, at_ms: int) -> None:
        """Handle a state change of another node."""
        if not self._observer.runs:
            # The start of the log has been discarded. The node has been observing since this event at the
            # latest.
            self._observer.runs.append(Incarnation(0, at_ms, at_ms))
        self._observer.runs[-1].to_ms = at_ms
        reports = self._observer.peer_states.setdefault(event.node, [])
        if event.removed:
            reports.append(StateChange(at_ms, ReportedState.NONE))
            return
        previous = reports[-1].state if reports else ReportedState.NONE
        never_heard = (
            event.to == NODE_STATE_FAILED
            and getattr(event, "from") == NODE_STATE_INACTIVE
            and previous is ReportedState.NONE
        )
        if not never_heard:  # The incarnation of a node that was never heard from is meaningless.
            self._note_incarnation(event, at_ms - event.silent_ms)
        restarted = self._reported_incarnation.get(event.node, 0) < event.incarnation
        reason = ""
        if event.to == NODE_STATE_ACTIVE:
            state = ReportedState.UP
        elif event.to == NODE_STATE_RECOVERING:
            state = _recovering_state(previous, restarted=restarted)
            reason = RESTARTED
        elif event.to == NODE_STATE_INACTIVE:
            state = ReportedState.STOPPED
            reason = STOPPED
        elif event.to == NODE_STATE_FAILED:
            state = ReportedState.FAILED
            reason = event.why
            at_ms = max(
                at_ms - event.silent_ms, reports[-1].at_ms if reports else 0, self._observer.runs[-1].from_ms
            )
        else:
            return
        if not never_heard:
            self._reported_incarnation[event.node] = event.incarnation
        reports.append(StateChange(at_ms, state, reason))

    def _begin_incarnation(self, event: cluster_pb2.NodeEvent, at_ms: int) -> int:
        runs = self._observer.runs
        if runs:
            before = runs[-1]
            if not before.stopped:
                # The process ran at least until its last event. Without a later sign of life, assume that it
                # ran until just before this start.
                ended_ms = max(before.to_ms, event.last_alive_ms or at_ms - 1)
                before.to_ms = max(before.from_ms, min(ended_ms, at_ms - 1))
                self._observer.own_states.append(StateChange(before.to_ms, ReportedState.FAILED, DIED))
            for reports in self._observer.peer_states.values():
                reports.append(StateChange(max(before.to_ms, reports[-1].at_ms), ReportedState.NONE))
            at_ms = max(at_ms, before.to_ms + 1)
        runs.append(Incarnation(event.incarnation, at_ms, at_ms))
        return at_ms

    def _note_incarnation(self, event: cluster_pb2.NodeEvent, at_ms: int) -> None:
        known = self._observer.incarnations.setdefault(event.node, [])
        if event.incarnation and (not known or event.incarnation > known[-1][1]):
            known.append((at_ms, event.incarnation))


def _recovering_state(previous: ReportedState, *, restarted: bool) -> ReportedState:
    """Return the state of a node that reports RECOVERING.

    A node that was serving and has not restarted is degraded. Otherwise it does not serve yet, which extends
    a preceding outage. If the previous state is unknown, it stays unknown.
    """
    if previous is ReportedState.NONE:
        return ReportedState.NONE
    return ReportedState.DEGRADED if previous.up and not restarted else ReportedState.REPAIR
