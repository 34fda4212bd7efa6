"""The Raft follower: replicates the leader's log, and campaigns early when the leader's node has failed."""

from __future__ import annotations

from typing import TYPE_CHECKING

from kvnode.codec.messages import ShardAppend, ShardAppendResult, ShardHeartbeat
from kvnode.protocol.raft.messages import OutgoingResponse
from kvnode.types import Entry, Index, NodeName, Seconds, Term

if TYPE_CHECKING:
    from kvnode.protocol.raft.core import Raft


def on_append(r: Raft, append: ShardAppend, token: object) -> None:
    """Handle AppendEntries by receiver rules 2 to 5 of figure 3.1.

    The response is sent once the entries are durable.
    """
    previous = append.previous_index
    log = r.log
    result = ShardAppendResult(shard=r.shard, term=r.term)
    # Entries up to the offset are committed, so they match the log of any leader (Leader Completeness,
    # section 3.6.3).
    skip = max(0, log.offset - previous)
    matches = skip > 0 or log.term(previous) == append.previous_term
    if not matches:
        hint_index, hint_term = log.conflict_hint(previous, append.previous_term)
        result.index = previous
        result.hint_index = max(hint_index, min(r.commit, previous))
        result.hint_term = hint_term
        if result.hint_index != hint_index:
            result.hint_term = log.term(result.hint_index) or 0
    else:
        last = previous + len(append.entries)
        _adopt(r, previous, append, skip)
        on_commit(r, min(append.commit, last))
        result.success = True
        result.index = max(last, min(log.offset, r.commit))
    r.out_answers.append(OutgoingResponse(token, result))


def _adopt(r: Raft, previous: Index, append: ShardAppend, skip: int) -> None:
    """Apply rules 3 and 4.

    Only a conflicting entry truncates the log, so a delayed, shorter append is harmless.
    """
    log = r.log
    incoming = append.entries
    for position in range(skip, len(incoming)):
        index = previous + 1 + position
        if index <= log.last_index:
            if log.term(index) == incoming[position].term:
                continue
            r.truncate(index)
        rest = incoming[position:]
        r.append([Entry(index + i, e.term, e.kind, e.data) for i, e in enumerate(rest)])
        return


def on_commit(r: Raft, index: Index) -> None:
    """Advance the commit index. The log must be known to match the leader's up to `index`."""
    if index > r.commit:
        r.commit = min(index, r.log.last_index)


def has_lost_entry(r: Raft, lead: ShardHeartbeat) -> bool:
    """Return True if the heartbeat proves that this node has lost an entry that it had acknowledged.

    Only a committed entry counts. No leader truncates it and every snapshot keeps or covers it, so the proof
    holds however late the heartbeat is. Code that discards such an entry on purpose must first raise
    `Raft.floor` durably, as the removal of a replica does (invariant 52).
    """
    index = min(lead.commit, lead.match)
    term = lead.acknowledged_term
    if index <= r.commit or (term, index) <= r.floor:
        return False
    return index > r.log.last_index or (term != 0 and r.log.term(index) != term)


def has_discarded(r: Raft, match: Index) -> bool:
    """Return True if the log ends before an acknowledged index, because an earlier replica was discarded."""
    log = r.log
    return log.last_index < match and (log.last_index == 0 or (log.last_term, log.last_index) < r.floor)


def is_redundant(r: Raft, snapshot_index: Index, snapshot_term: Term, others_index: Index) -> bool:
    """Return True if a majority without this replica has every entry of its log that can be committed.

    A snapshot ends at a committed entry. If this log ends before it, a majority has stored that entry without
    this replica, and so has all committed entries before it (Log Matching, Ongaro 2014, section 3.5). Entries
    of an earlier term that follow it here can never be committed. `others_index` is from
    `leader.allow_discarding`.
    """
    term, index = max(r.floor, (r.log.last_term, r.log.last_index))
    return (term, index) < (snapshot_term, snapshot_index) or index <= others_index


def campaign_early(r: Raft, failed: NodeName, earliest: Seconds) -> None:
    """Bring the election deadline forward because the leader's node is FAILED.

    Voters reject candidates until their leader stickiness ends (section 4.2.3), so there is no point in
    campaigning before `earliest`. The replicas are staggered to avoid a split vote.
    """
    others = [voter for voter in r.voters if voter != failed]
    rank = others.index(r.me) if r.me in others else len(others)
    jitter = r.rng.random() * r.settings.campaign_step / 2
    r.deadline = min(r.deadline, earliest + rank * r.settings.campaign_step + jitter)
