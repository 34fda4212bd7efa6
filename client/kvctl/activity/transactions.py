"""Collects the nodes' reports on multi-shard transactions. `kvctl.txn_report` interprets them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import groupby, islice

from kvapi.v1 import cluster_pb2
from kvcommon.namespaces import key_in
from kvctl.activity.nodes import MissingNode, call_every_node
from kvctl.remote.admin import Admin
from kvctl.txn_report import ReplicaTxnStatus, merge_reports, one_per_shard, sort_reports

KEYS_LISTED_MAX = 10


@dataclass(frozen=True, slots=True)
class ClusterReports:
    """The transaction reports collected from all nodes."""

    reports: list[ReplicaTxnStatus]
    leaders: dict[int, str]
    """The leader of each shard, if that leader responded."""
    addresses: dict[str, str]
    """The "host:port" of each node."""
    missing: tuple[MissingNode, ...]
    hot_keys: list[cluster_pb2.HotKey]
    """The contended keys, starting with the one that has the most waiters."""

    @property
    def unreachable(self) -> list[str]:
        """The names of the nodes that did not respond."""
        return [node.name for node in self.missing]


@dataclass(frozen=True, slots=True, kw_only=True)
class Transaction:
    """A multi-shard transaction in flight. It lists at most `KEYS_LISTED_MAX` locks of each kind."""

    id: str
    age_s: float
    decision: str
    """Either "committed" or "aborted", or empty while the transaction is undecided."""
    summary: str
    """A sentence that says what the transaction is waiting for."""
    shards: tuple[int, ...]
    write_keys: tuple[bytes, ...]
    read_keys: tuple[bytes, ...]
    read_prefixes: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class KeyQueue:
    """A key for which requests are waiting at this moment."""

    key: bytes
    shard: int
    queued: int
    """The transactions that wait for the key's reservation."""
    lock_waiters: int
    hold_time_s: float
    """The recent duration of a reservation, or 0 if it is unknown."""


@dataclass(frozen=True, slots=True)
class Transactions:
    """The oldest transactions in flight, and the keys with the most waiters."""

    in_flight: tuple[Transaction, ...]
    has_more: bool
    queues: tuple[KeyQueue, ...]
    missing: tuple[MissingNode, ...]


def collect_reports(admin: Admin, request: cluster_pb2.TransactionsRequest) -> ClusterReports:
    """Collect the reports of all nodes. Raise `CliError` if no node responds."""
    topology = admin.topology()
    responses, missing = call_every_node(
        admin, lambda stub, timeout_s: stub.Transactions.future(request, timeout=timeout_s), topology.members
    )
    reports = []
    hot_keys = []
    for member, response in responses.items():
        reports += [ReplicaTxnStatus(member.name, info) for info in response.transactions]
        hot_keys += response.hot_keys
    silent = {node.name for node in missing}
    leaders = {
        placement.shard: placement.leader
        for placement in topology.shards
        if placement.leader and placement.leader not in silent
    }
    hot_keys.sort(key=lambda hot: -(hot.in_line + hot.for_locks))
    addresses = {member.name: member.address for member in topology.members}
    return ClusterReports(sort_reports(reports), leaders, addresses, missing, hot_keys)


def fetch_transactions(admin: Admin, limit: int = 100, namespace: bytes = b"") -> Transactions:
    """Return up to `limit` transactions that lock keys of a namespace, and as many of its keys.

    Raises:
        CliError: The caller may not read every key, or no node has responded.
    """
    collected = collect_reports(admin, cluster_pb2.TransactionsRequest())
    by_id = groupby(collected.reports, key=lambda report: report.info.transaction_id)
    found = (_transaction_of(list(reports), collected.leaders, namespace) for _, reports in by_id)
    in_flight = tuple(islice(filter(None, found), limit + 1))
    queues = tuple(
        KeyQueue(key, hot.shard, hot.in_line, hot.for_locks, hot.turn_ms / 1000)
        for hot in collected.hot_keys
        if (key := key_in(namespace, hot.key))
    )
    return Transactions(in_flight[:limit], len(in_flight) > limit, queues[:limit], collected.missing)


def _transaction_of(
    reports: Sequence[ReplicaTxnStatus], leaders: Mapping[int, str], namespace: bytes
) -> Transaction | None:
    """Merge the reports on one transaction. Return None if it has ended or is outside the namespace."""
    infos = [report.info for report in one_per_shard(reports, leaders)]
    if not infos:  # Only lagging followers still have it.
        return None

    def first_keys(field: str) -> tuple[bytes, ...]:
        keys = (key for info in infos for key in getattr(info, field) if key.startswith(namespace))
        return tuple(key.removeprefix(namespace) for key in islice(keys, KEYS_LISTED_MAX))

    if namespace and not any(map(first_keys, ("write_keys", "read_keys", "read_prefixes"))):
        return None
    status = merge_reports(reports, leaders)
    return Transaction(
        id=infos[0].transaction_id,
        age_s=max(info.age_ms for info in infos) / 1000,
        decision=status.decision,
        summary=status.summary,
        shards=tuple(sorted({shard for info in infos for shard in (info.shard, *info.participants)})),
        write_keys=first_keys("write_keys"),
        read_keys=first_keys("read_keys"),
        read_prefixes=first_keys("read_prefixes"),
    )
