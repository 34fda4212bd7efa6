"""The output types of the failure detector: actions for its driver, and views of members."""

from __future__ import annotations

import enum
from dataclasses import dataclass

from kvapi.v1.message_pb2 import NodeState
from kvnode.types import NodeName, Seconds


class Phase(enum.Enum):
    """The detector's internal state for a peer, from which the public `NodeState` is derived."""

    TRUSTED = "trusted"
    SUSPECTED = "suspected"
    """A round of indirect probes is in progress or got no response."""
    VOUCHED = "vouched"
    """The peer is silent here, but a helper reached it. It is probed again later."""
    FAILED = "failed"


@dataclass(frozen=True, slots=True)
class Transition:
    """A change of a node's state. It is recorded durably for the availability report."""

    node: NodeName
    from_state: NodeState
    to_state: NodeState
    reason: str
    incarnation: int
    at: Seconds | None = None
    """The monotonic time in seconds at which the change was noticed, if known."""
    silent_ms: int = 0
    """For a change to FAILED, how long the node had been silent, excluding the observer's own stalls."""


@dataclass(frozen=True, slots=True)
class SuspicionChange:
    """A change of `suspected(node)`, for logging, routing and gossip. The public state is unaffected."""

    node: NodeName
    suspected: bool
    reason: str


@dataclass(frozen=True, slots=True)
class Actions:
    """The work that the driver must do now. None of it has to wait for a disk write."""

    probe: tuple[tuple[NodeName, NodeName], ...] = ()
    """The (helper, target) pairs to probe.

    Send `ProbeRequest(target)` to the helper with a deadline of 1.5 * `probe_timeout_ms`. Call
    `on_probe_result` only if it responds.
    """
    transitions: tuple[Transition, ...] = ()
    suspicions: tuple[SuspicionChange, ...] = ()
    deadline: Seconds | None = None
    """The monotonic time by which `step` must be called. A late call counts as a stall of this node."""


@dataclass(frozen=True, slots=True)
class MemberView:
    """This node's view of a member, as reported by `Cluster.Members`."""

    node: NodeName
    state: NodeState
    incarnation: int
    phi: float
    last_heard: Seconds | None
    """The monotonic time of the last contact in seconds, or None if there was none or this is the local node.
    """
    suspected: bool
    reason: str
