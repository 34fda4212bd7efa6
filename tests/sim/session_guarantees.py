"""Checks two session guarantees against the log: read your writes, and writes follow reads.

Monotonic reads are checked by `workload` as they happen.

A timestamp more than `CLOCK_SKEW_MS_MAX` ahead is clamped, so it need not exceed those that its session has
seen. The write must win nevertheless, which `eventual_promise` checks.
"""

from __future__ import annotations

from .history import EventualState, Violation
from .workload import Eventual, Workload
from .world import World


def check_read_your_writes(world: World, workload: Workload) -> list[Violation]:
    """Check that a session's read of its own key reflects its last acknowledged write.

    The write may still lose to one of the session's that was never acknowledged. The session has not seen
    that one, which may take effect at any later time.
    """
    found = []
    lost = [node.name for node in world.nodes.values() if node.lost]
    by_key: dict[bytes, list[Eventual]] = {}
    for write in workload.eventual:
        if write.number:
            by_key.setdefault(write.operation.key, []).append(write)
    for read in workload.session_reads:
        if read.seen >= read.expected:
            continue
        missed = by_key[read.key][read.expected - 1]
        outcome = workload.outcome_of(missed)
        if missed.operation_id.split(".")[1] in lost:
            continue
        later = False
        if read.seen > 0:
            shown = by_key[read.key][read.seen - 1]
            seen = shown.operation_id or world.checker.operation_ids.get(shown.operation.value, "")
            is_applied = outcome.state is EventualState.APPLIED
            included = is_applied and not read.tentative and read.revision >= outcome.revision
            later = not shown.is_in_token and (included or _is_later(world, seen, missed.operation_id))
        is_superseded = (
            outcome.state is EventualState.SUPERSEDED and missed.operation_id not in world.checker.coalesced
        )
        unacknowledged = any(not write.is_in_token for write in by_key[read.key])
        if missed.operation_id in world.checker.quarantined:
            world.counts["a session's write was quarantined"] += 1
        elif later or (is_superseded and unacknowledged):
            world.counts["a session's write lost against one with an unknown outcome"] += 1
        else:
            found.append(Violation("read your writes", f"{read}; the missed write is {outcome}"))
    world.counts["session reads of own keys"] += len(workload.session_reads)
    return found


def _is_later(world: World, seen: str, missed: str) -> bool:
    stamps = world.checker.stamps
    if seen in world.checker.coalesced or missed in world.checker.coalesced or not seen:
        return True  # The log has no timestamp of a coalesced write.
    return seen in stamps and missed in stamps and stamps[seen].submitted >= stamps[missed].counted


def check_writes_follow_reads(world: World, workload: Workload) -> list[Violation]:
    """Check that a session's eventual write is newer than the version that the session has read."""
    applied = [
        write
        for by_index in world.checker.applied.values()
        for writes in by_index.values()
        for write in writes
    ]
    clocks = {write.operation_id: write.hlc for write in applied if write.operation_id}
    lost = [node.name for node in world.nodes.values() if node.lost]
    found = []
    for write, seen_hlc in workload.following:
        hlc = clocks.get(write.operation_id)
        if hlc is None or not seen_hlc or write.operation_id.split(".")[1] in lost:
            continue
        if world.checker.was_clamped(write.operation_id):
            continue
        world.counts["session writes that follow a read"] += 1
        if hlc <= seen_hlc:
            message = (
                f"{write.client}: {write.operation_id} has timestamp {hlc}, "
                f"but the session had read {seen_hlc}"
            )
            found.append(Violation("a session's writes follow its reads", message))
    return found
