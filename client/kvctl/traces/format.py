"""Formats durations and stage descriptions consistently for all trace commands."""

from __future__ import annotations

from collections.abc import Sequence

MS = 1_000_000
_LONG_MS = 10_000

WAIT_DESCRIPTIONS = {
    "application": "in the application",
    "client": "in the client",
    "client.discover": "discovering the cluster topology",
    "client.queue": "waiting in the client behind its earlier requests",
    "client.call": "in an RPC with no server span",
    "client.resume": "waiting for the busy client to resume the caller",
    "client.backoff": "backing off before a retry",
    "transit": "in transit between {near_end} and {where} (network or CPU, not measured)",
    "network": "on the network between {near_end} and {where}",
    "event_loop": "waiting for the CPU or the busy event loop of {where}",
    "batch": "waiting for other operations of its batch on {where}",
    "server": "on {where}, outside any stage",
    "admission": "being admitted by {where}",
    "leader_wait": "waiting for a leader on {where}",
    "lock_wait": "waiting for a transaction's lock on {where}",
    "forward": "being forwarded to {where}",
    "write_throttle": "throttled because the disk of {where} cannot keep up",
    "wal_queue": "waiting for an earlier WAL write on {where}",
    "wal_write": "writing the WAL on {where}",
    "fsync": "waiting for fsync on {where}",
    "disk_or_cpu": "waiting for the disk or the CPU of {where}",
    "quorum": "waiting for a quorum",
    "append": "being handled by the follower {where}",
    "apply": "being applied on {where}",
    "read_index": "confirming the read index for {where} with a quorum",
    "queue": "waiting for its turn on the overloaded node {where}",
    "write_queue": "waiting for its turn at the busy disk of {where}",
    "response_wait": "waiting on {where} until clients had read earlier large responses",
    "session_wait": "waiting for {where} to catch up with the session",
    "disk_read": "reading uncached rows from the disk of {where}",
    "ack_wait": "waiting for other replicas to acknowledge",
    "prepare": "waiting for votes on the transaction",
    "decide": "waiting for the transaction's decision",
    "backoff": "backing off before a transaction retry",
    "shard_reads": "reading from several shards",
    "batch_ops": "running the batch's operations on {where}",
    "reply": "building the response on {where}",
    "election": "without a leader that could serve",
    "disk_stall": "waiting for the disk of {where}",
    "snapshot.send": "sending a snapshot from {where}",
    "snapshot.install": "installing a snapshot on {where}",
    "eventual.replicate": "replicating from {where}",
    "eventual.sequence": "sequencing eventual writes on {where}",
    "eventual.apply": "between being accepted and being applied on {where}",
}
"""For each stage, a phrase that follows a duration, as in "41 ms waiting for fsync on n2"."""


def describe_wait(stage: str, where: str, near_end: str = "") -> str:
    """Describe what a request was doing in `stage`. Between two processes, `near_end` names the caller."""
    if stage in ("network", "transit") and (not near_end or " and " in where):
        return WAIT_DESCRIPTIONS[stage].replace("between {near_end} and", "to or from").format(where=where)
    return WAIT_DESCRIPTIONS.get(stage, "in {stage} on {where}").format(
        stage=stage, where=where or "a node", near_end=near_end
    )


def format_duration(ns: float) -> str:
    """Format a duration with at least two significant digits, such as "0.42 ms", "41 ms" or "12.3 s"."""
    return f"{_number(ns, ns)} {_unit(ns)}"


def format_part_of(ns: float, whole_ns: float) -> str:
    """Format a part of a duration, such as "41 of 52 ms"."""
    return f"{_number(ns, whole_ns)} of {_number(whole_ns, whole_ns)} {_unit(whole_ns)}"


def _unit(ns: float) -> str:
    return "s" if abs(ns) >= _LONG_MS * MS else "ms"


def _number(ns: float, whole_ns: float) -> str:
    """Format `ns` without a unit, scaled to the unit of `whole_ns`."""
    if _unit(whole_ns) == "s":
        return f"{ns / MS / 1000:.1f}"
    ms = ns / MS
    digits = next((digits for digits, least in enumerate((9.95, 0.995, 0.0995)) if abs(ms) >= least), 3)
    return f"{ms:.{digits}f}" if abs(ms) >= 0.0005 else "0"


def format_signed(ns: float) -> str:
    """Format a duration with its sign, such as "+0.42 ms"."""
    return ("+" if ns > 0 else "") + format_duration(ns)


def join_names(names: Sequence[str]) -> str:
    """Join names as in "n1, n2 and n3"."""
    return ", ".join(names[:-1]) + (" and " if len(names) > 1 else "") + names[-1] if names else ""


def times(count: int) -> str:
    """Format a count as "once", "twice" or "5 times"."""
    return {1: "once", 2: "twice"}.get(count, f"{count} times")
