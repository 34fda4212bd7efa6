"""Fetches the health, availability, latency and traces for the report from a running cluster.

Each query gets its own share of the timeout, so that a hanging node cannot use up the time of later queries.
Traces are fetched last, because they take the nodes longest to return.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace

from kvapi.v1 import cluster_pb2
from kvctl.availability.fetch import collect
from kvctl.availability.merge import availability
from kvctl.availability.model import Availability
from kvctl.availability.outcomes import node_success_rates
from kvctl.cli.errors import CliError
from kvctl.cli.time_args import Bounds
from kvctl.health import Examination, examine
from kvctl.history import ClusterHistory, read_history
from kvctl.remote.admin import Admin
from kvctl.traces.baseline import read_baseline
from kvctl.traces.latency import Snapshot, read_latency
from kvctl.traces.read import ReadStatus, read_live
from kvctl.traces.store import TraceStore

QUERY_COUNT = 6


@dataclass(slots=True)
class LiveData:
    """The data fetched from a running cluster."""

    cluster_id: str = ""
    members: Sequence[str] = ()
    examination: Examination | None = None
    placement: cluster_pb2.NodesResponse | None = None
    latency: Snapshot = field(default_factory=Snapshot)
    availability: Availability | None = None
    history: ClusterHistory | None = None
    unreachable: dict[str, str] = field(default_factory=dict)
    """The error message of each node that failed to respond to at least one query."""
    denied: dict[str, str] = field(default_factory=dict)
    """The parts of the report that the user may not see, with the node's message."""


def fetch_live(
    endpoints: Sequence[str], timeout_s: float, store: TraceStore, bounds: Bounds | None = None
) -> LiveData:
    """Query all nodes and add their spans to `store`.

    Without `bounds`, the counts and percentiles are those since each node's start, and the rest covers all
    time on record.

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
        live.availability = _availability(admin, live.unreachable, bounds or Bounds())
    with Admin(addresses, query_timeout_s) as admin, _record_denial(denials, "latency"):
        live.history = read_history(admin, bounds or Bounds(), with_series=bounds is not None)
        admin.restart_timeout()
        live.latency = Snapshot.of_history(live.history) if bounds else read_latency(admin)
    if bounds and live.availability is not None and live.history is not None:
        outcomes = node_success_rates(live.history.totals.values())
        live.availability = replace(live.availability, outcomes=outcomes, counted={})
    reading = ReadStatus()
    with Admin(addresses, query_timeout_s) as admin, _record_denial(denials, "traces"):
        spans = read_live(admin, reading, bounds or Bounds())
        admin.restart_timeout()
        store.baseline = read_baseline(admin, bounds or Bounds())
        store.add(spans)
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


def _availability(admin: Admin, unreachable: dict[str, str], bounds: Bounds) -> Availability | None:
    """Return the availability, or None if no node returned its record. Adds failed nodes to `unreachable`."""
    try:
        collected = collect(admin)
    except CliError as failure:
        if failure.is_denial:
            raise
        return None  # The other queries report the unreachable nodes.
    unreachable |= collected.missing
    return availability(
        collected.answers,
        collected.missing,
        collected.replicas,
        (bounds.from_ms or None, bounds.to_ms or None),
    )
