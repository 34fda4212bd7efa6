"""What a live cluster says: latency, availability, traces, and who is a member.

Owns the questions. Each has its own share of the time, so that a node that hangs does not cost the others their word; the
traces come last, because to answer that question takes a node the longest.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from kvapi.v1 import cluster_pb2, message_pb2
from kvctl.availability.fetch import collect
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability
from kvctl.cli.errors import CliError
from kvctl.remote.admin import Admin
from kvctl.report.model import Member
from kvctl.traces.latency import Snapshot, read_latency
from kvctl.traces.read import Reading, read_live
from kvctl.traces.store import TraceStore

QUESTIONS = 4


@dataclass(slots=True)
class Live:
    """The answers."""

    cluster_id: str = ""
    members: Sequence[Member] = ()
    latency: Snapshot = field(default_factory=Snapshot)
    availability: Availability | None = None
    silent: dict[str, str] = field(default_factory=dict)
    """Who did not answer, or not to everything, and why."""
    denied: dict[str, str] = field(default_factory=dict)
    """The parts of the report that the user may not see, with the node's message."""


def ask(endpoints: Sequence[str], timeout_s: float, store: TraceStore) -> Live:
    """Ask all nodes; their spans go to `store`. Raises Failure when no node answers, or the user may see nothing."""
    each_s = timeout_s / QUESTIONS
    live = Live()
    with Admin(endpoints, each_s) as admin:
        shape = admin.topology()
    live.cluster_id, live.members = shape.cluster_id, _members(shape)
    addresses = [member.address for member in shape.members]
    denials: dict[str, CliError] = {}
    with Admin(endpoints, each_s) as admin, _record_denial(denials, "availability"):
        live.availability = _availability(admin, live.silent)
    with Admin(addresses, each_s) as admin, _record_denial(denials, "latency"):
        live.latency = read_latency(admin)
    reading = Reading()
    with Admin(addresses, each_s) as admin, _record_denial(denials, "traces"):
        store.add(read_live(admin, reading))
    if "latency" in denials and "traces" in denials:
        raise denials["latency"]
    live.silent = reading.silent | live.latency.silent | live.silent
    live.denied = {part: failure.message for part, failure in denials.items()}
    return live


@contextmanager
def _record_denial(denials: dict[str, CliError], part: str) -> Iterator[None]:
    """Continue without a part of the report that the user may not see: the parts need different permissions."""
    try:
        yield
    except CliError as failure:
        if not failure.is_denial:
            raise
        denials[part] = failure


def _members(shape: cluster_pb2.TopologyResponse) -> list[Member]:
    return [
        Member(
            member.name,
            member.address,
            message_pb2.NodeState.Name(member.state).removeprefix("NODE_STATE_"),
            member.incarnation,
            sum(member.name in shard.replicas for shard in shape.shards),
            [shard.shard for shard in shape.shards if shard.leader == member.name],
        )
        for member in shape.members
    ]


def _availability(admin: Admin, silent: dict[str, str]) -> Availability | None:
    """None: nobody told a record."""
    try:
        told = collect(admin)
    except CliError as failure:
        if failure.is_denial:
            raise
        return None  # whoever answers nothing is named by the other questions
    silent |= told.missing
    return availability(told.answers, told.missing, told.replicas)
