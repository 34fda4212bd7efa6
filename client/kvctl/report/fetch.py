"""Fetches the health, availability, latency and traces for the report from a running cluster.

Each query gets its own share of the timeout, so that a hanging node cannot use up the time of later queries.
Traces are fetched last, because they take the nodes longest to return.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field

from kvapi.v1 import cluster_pb2
from kvctl.availability.fetch import collect
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability
from kvctl.cli.errors import CliError
from kvctl.health import Examination, examine
from kvctl.remote.admin import Admin
from kvctl.traces.latency import Snapshot, read_latency
from kvctl.traces.read import ReadStatus, read_live
from kvctl.traces.store import TraceStore

QUERY_COUNT = 5


@dataclass(slots=True)
class LiveData:
    """The data fetched from a running cluster."""

    cluster_id: str = ""
    members: Sequence[str] = ()
    examination: Examination | None = None
    placement: cluster_pb2.NodesResponse | None = None
    latency: Snapshot = field(default_factory=Snapshot)
    availability: Availability | None = None
    unreachable: dict[str, str] = field(default_factory=dict)
    """The error message of each node that failed to respond to at least one query."""
    denied: dict[str, str] = field(default_factory=dict)
    """The parts of the report that the user may not see, with the node's message."""


def fetch_live(endpoints: Sequence[str], timeout_s: float, store: TraceStore) -> LiveData:
    """Query all nodes and add their spans to `store`.

    Raises:
        CliError: No node responded, or access to both latency and traces was denied.
    """
    query_timeout_s = timeout_s / QUERY_COUNT
    with Admin(endpoints, query_timeout_s) as admin:
        topology = admin.topology()
    live = LiveData(topology.cluster_id, [member.name for member in topology.members])
    addresses = [member.address for member in topology.members]
    denials: dict[str, CliError] = {}
    with Admin(endpoints, query_timeout_s) as admin, _record_denial(denials, "status"):
        live.examination = examine(admin, topology)
        with suppress(CliError):  # This only adds zones and moves.
            live.placement = admin.nodes()
    with Admin(endpoints, query_timeout_s) as admin, _record_denial(denials, "availability"):
        live.availability = _availability(admin, live.unreachable)
    with Admin(addresses, query_timeout_s) as admin, _record_denial(denials, "latency"):
        live.latency = read_latency(admin)
    reading = ReadStatus()
    with Admin(addresses, query_timeout_s) as admin, _record_denial(denials, "traces"):
        store.add(read_live(admin, reading))
    if "latency" in denials and "traces" in denials:
        raise denials["latency"]
    live.unreachable = reading.unreachable | live.latency.unreachable | live.unreachable
    live.denied = {part: failure.message for part, failure in denials.items()}
    return live


@contextmanager
def _record_denial(denials: dict[str, CliError], part: str) -> Iterator[None]:
    """Record a denial in `denials` and continue, because the parts of a report need different permissions."""
    try:
        yield
    except CliError as failure:
        if not failure.is_denial:
            raise
        denials[part] = failure


def _availability(admin: Admin, unreachable: dict[str, str]) -> Availability | None:
    """Return the availability, or None if no node returned its record. Adds failed nodes to `unreachable`."""
    try:
        collected = collect(admin)
    except CliError as failure:
        if failure.is_denial:
            raise
        return None  # The other queries report the unreachable nodes.
    unreachable |= collected.missing
    return availability(collected.answers, collected.missing, collected.replicas)
