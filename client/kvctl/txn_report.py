"""Merges the replicas' reports on multi-shard transactions, for `kvctl txn list` and `kvctl txn show`.

The log of the anchor shard decides a transaction, but a participant may apply a certain commit earlier.
Shards and replicas may therefore report different states at the same moment. A decision never changes, so any
replica that reports one is authoritative. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from kvapi.v1 import cluster_pb2
from kvapi.v1 import two_phase_commit_pb2 as pb
from kvctl.cli.format import enum_name
from kvctl.cli.output import Encoding

KEYS_SHOWN_MAX = 3
"""The number of keys that a table cell shows for one transaction."""
_ENDED = (pb.TRANSACTION_STATE_COMMITTED, pb.TRANSACTION_STATE_ABORTED)


class ReplicaTxnStatus(NamedTuple):
    """The state of a transaction on one node's replica of one shard."""

    node: str
    info: cluster_pb2.TransactionInfo


class TxnStatus(NamedTuple):
    """The overall state of a transaction, merged from all replicas."""

    decision: str
    """Either "committed" or "aborted", or empty while the transaction is undecided."""
    waits_for: list[int]
    """The shards that still have to vote, decide, or apply the decision."""
    summary: str
    """A human-readable summary."""


def state_name(state: int) -> str:
    """Return a state's name, such as PREPARED, or its number if the state is unknown."""
    return enum_name(pb.TransactionState, state)


def start_hlc(transaction_id: str) -> int:
    """Return the HLC start timestamp that begins a transaction id, or 0 if the id has none."""
    start = transaction_id.partition(".")[0]
    return int(start) if start.isascii() and start.isdigit() else 0


def anchor_of(reports: Iterable[ReplicaTxnStatus]) -> int | None:
    """Return the shard that decides a transaction, or None if only the final outcome is still recorded."""
    return next((report.info.anchor for report in reports if report.info.participants), None)


def one_per_shard(reports: Iterable[ReplicaTxnStatus], leaders: Mapping[int, str]) -> list[ReplicaTxnStatus]:
    """Select one report for each transaction and shard.

    The leader's report is preferred, because followers may lag. `leaders` contains only the leaders that
    responded. For other shards, the most advanced replica's report is used.
    """
    chosen: dict[tuple[str, int], ReplicaTxnStatus] = {}
    for report in reports:
        info = report.info
        if not info.leader and leaders.get(info.shard, report.node) != report.node:
            continue
        before = chosen.setdefault((info.transaction_id, info.shard), report)
        if (info.leader, info.state, info.index) > (before.info.leader, before.info.state, before.info.index):
            chosen[info.transaction_id, info.shard] = report
    return list(chosen.values())


def sort_reports(reports: Iterable[ReplicaTxnStatus]) -> list[ReplicaTxnStatus]:
    """Sort reports: in-flight transactions oldest first, then finished transactions newest first.

    Within a transaction the anchor shard comes first, and within a shard the leader comes first.
    """
    reports = list(reports)
    in_flight = {report.info.transaction_id for report in reports if report.info.state not in _ENDED}

    def sort_key(report: ReplicaTxnStatus) -> tuple[object, ...]:
        info = report.info
        ended = info.transaction_id not in in_flight
        start = start_hlc(info.transaction_id)
        age = (ended, -start if ended else start, info.transaction_id)
        return (*age, info.shard != info.anchor, info.shard, not info.leader, report.node)

    return sorted(reports, key=sort_key)


def merge_reports(reports: Sequence[ReplicaTxnStatus], leaders: Mapping[int, str]) -> TxnStatus:
    """Merge the replicas' reports on one transaction. `reports` must not be empty."""
    infos = {report.info.shard: report.info for report in one_per_shard(reports, leaders)}
    infos = infos or {report.info.shard: report.info for report in reports}
    states = {report.info.state for report in reports}
    prepared = {shard for shard, info in infos.items() if info.state == pb.TRANSACTION_STATE_PREPARED}
    if states & {pb.TRANSACTION_STATE_COMMITTING, pb.TRANSACTION_STATE_COMMITTED}:
        done = {shard for shard, info in infos.items() if info.state == pb.TRANSACTION_STATE_COMMITTED}
        waits_for = sorted(prepared.union(*(info.unresolved for info in infos.values())) - done)
        decision = "committed"
        sentence = "The transaction is committed on all shards that responded."
        if waits_for:
            sentence = (
                "The transaction is committed. "
                f"It is waiting for {shards_text(waits_for)} to apply the writes and release the locks."
            )
    elif pb.TRANSACTION_STATE_ABORTED in states:
        waits_for = sorted(prepared)
        decision = "aborted"
        sentence = "The transaction is aborted. All shards that responded have released its locks."
        if waits_for:
            sentence = (
                "The transaction is aborted. "
                f"It is waiting for {shards_text(waits_for)} to release the locks."
            )
    else:
        anchor = anchor_of(reports) or 0
        shards = {anchor}.union(infos, *(info.participants for info in infos.values()))
        missing = sorted(shards - set(infos))
        decision = ""
        waits_for = missing or [anchor]
        sentence = (
            f"All shards have voted yes. The transaction is waiting for its anchor, shard {anchor}, "
            "to decide."
        )
        if missing:
            votes = f"vote{'s' * (len(missing) > 1)} of {shards_text(missing)}"
            sentence = f"The transaction is undecided. It is waiting for the {votes}; shard {anchor} decides."
    leaderless = [shard for shard in waits_for if shard not in leaders]
    if leaderless:
        sentence += f" No leader of {shards_text(leaderless)} responded."
    return TxnStatus(decision, waits_for, sentence)


def shards_text(shards: Sequence[int]) -> str:
    """Format shard numbers, such as "shard 3" or "shards 3, 5 and 7"."""
    *most, last = map(str, shards)
    return f"shards {', '.join(most)} and {last}" if most else f"shard {last}"


def keys_text(encoding: Encoding, keys: Sequence[bytes], prefixes: Sequence[bytes] = ()) -> str:
    """Format the first few keys and the number of the remaining ones. Prefixes end in `*`."""
    shown = [encoding.shorten(key) for key in keys] + [f"{encoding.shorten(prefix)}*" for prefix in prefixes]
    more = len(shown) - KEYS_SHOWN_MAX
    return ", ".join(shown[:KEYS_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
