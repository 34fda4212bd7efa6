"""The Raft leader: log replication, commitment, ReadIndex, leadership transfer and check-quorum.

A leader steps down if no majority has responded for the maximum election timeout (check-quorum). It may be
partitioned together with clients that still send it requests.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Final, TypeVar

from kvapi.v1 import election_pb2
from kvnode.codec.messages import LogEntry, ShardAppend, ShardAppendResult
from kvnode.invariant import invariant
from kvnode.protocol.raft import leader_history
from kvnode.protocol.raft.configuration import ENTRY_CONFIGURATION
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.raft.messages import OutgoingRequest
from kvnode.protocol.raft.progress import Mode, Progress
from kvnode.protocol.raft.quorum import majority, reached_by_majority
from kvnode.protocol.raft.role import ENTRY_COMMAND, Role
from kvnode.protocol.waiter import Waiter
from kvnode.types import Entry, Index, NodeName, Seconds, Term

if TYPE_CHECKING:
    from kvnode.protocol.raft.core import Raft


CLOSE_ENTRIES_MAX: Final = 1_000
SHORT_RETRY: Final[Seconds] = 0.05
"""The pause before the next append after a broken connection or a partly accepted append."""
COMMIT_BROADCAST_DELAY: Final[Seconds] = 0.01
"""The time a new commit index waits to be piggybacked on an append before an empty append carries it."""


class ReadReady:
    """A read that may be served once `index` is applied. The index is None if leadership was lost first."""

    __slots__ = ("index", "token")

    def __init__(self, token: Waiter[Index], index: Index | None) -> None:
        self.token = token
        self.index = index


class PendingRead:
    """A strong read that waits for a heartbeat round that starts after its arrival."""

    __slots__ = ("index", "round", "token")

    def __init__(self, token: Waiter[Index], index: Index | None) -> None:
        self.token = token
        self.index = index
        """The commit index on arrival, or None if this term had no committed entry (section 6.4, step 1)."""
        self.round: int | None = None
        """The first heartbeat round that started after the read arrived, or None if none has started."""


@dataclass(slots=True)
class Transfer:
    """A leadership transfer in progress. Proposals wait until it ends, at most until `until` (section 3.10).

    Before TimeoutNow is sent, aborting costs nothing, so the deadline is short. Afterwards the leader waits
    longer. New proposals would put its log ahead of the target's, whose campaign would then depose the leader
    and still fail.
    """

    to: NodeName
    until: Seconds
    timeout_now_sent: bool = False


def become_leader(r: Raft, now: Seconds) -> None:
    """Become leader and append an entry of the new term, which commits earlier terms' entries (section
    3.6.2).
    """
    r.role = Role.LEADER
    r.leader = r.me
    r.wins += 1
    r.votes.clear()
    r.transfer = None
    r.timeout_now_sent = False
    r.preferred_healthy_since = None
    r.progress = {}
    _sync_progress(r, now)
    r.term_start_index = r.log.last_index + 1
    r.append([Entry(r.term_start_index, r.term, ENTRY_COMMAND, r.term_start())])
    r.round_wanted = True
    _want_appends(r)
    maybe_commit(r, now)
    _rearm(r, now)


def on_deposed(r: Raft) -> None:
    """Clear the leader's state and fail its pending reads."""
    r.out_reads.extend(ReadReady(read.token, None) for read in r.reads)
    r.reads.clear()
    r.progress.clear()
    r.append_wanted.clear()
    r.transfer = None
    r.commit_broadcast_at = None
    r.round_wanted = False


def propose(r: Raft, commands: Sequence[bytes]) -> Index:
    """Append commands to the log and return the first one's index. No transfer may be in progress."""
    first = r.log.last_index + 1
    r.append([Entry(first + i, r.term, ENTRY_COMMAND, data) for i, data in enumerate(commands)])
    _want_appends(r)
    return first


def may_configure(r: Raft) -> bool:
    """Return True if a configuration change may start now.

    Only one change may be in progress, and none may start before an entry of this term is committed.
    Otherwise the changes of two leaders could both take effect (Ongaro's correction to section 4.1).
    """
    return r.transfer is None and has_committed_in_term(r) and r.configurations.last_index <= r.commit


def configure(r: Raft, command: bytes, now: Seconds) -> None:
    """Append a configuration, which takes effect at once. `may_configure` must be true.

    Only a leader that remains a voter may leave a joint configuration. Otherwise no other replica could win
    an election until this entry had reached it.
    """
    invariant(
        may_configure(r),
        f"shard {r.shard}: a configuration change started while none is allowed",
    )
    r.append([Entry(r.log.last_index + 1, r.term, ENTRY_CONFIGURATION, command)])
    _sync_progress(r, now)
    _want_appends(r)
    maybe_commit(r, now)


def _sync_progress(r: Raft, now: Seconds) -> None:
    """Track the progress of exactly the replicas in the current configuration."""
    # For check-quorum, a new replica gets as much time to respond as all replicas get after an election.
    fresh = [name for name in r.configuration.replicas if name != r.me and name not in r.progress]
    for name in fresh:
        r.progress[name] = Progress(next=r.log.last_index + 1, acked_at=now)
    for name in [name for name in r.progress if name not in r.configuration.replicas]:
        del r.progress[name]
        r.append_wanted.pop(name, None)


# mypyc cannot compile the comparison with the newer syntax. See findings/mypyc_constrained_parameter.sh.
T = TypeVar("T", int, float)


def quorum_value(r: Raft, own: T, by: Callable[[Progress], T]) -> T:  # noqa: UP047
    """Return the highest value that a majority has reached, in both groups if the configuration is joint.

    Learners do not count.
    """
    progress = r.progress
    lowest: T | None = None
    for side in r.sides:
        reached = reached_by_majority([own if name == r.me else by(progress[name]) for name in side])
        if lowest is None or reached < lowest:
            lowest = reached
    return own if lowest is None else lowest


def next_append(r: Raft, peer: NodeName, now: Seconds) -> ShardAppend | None:
    """Return the next append for a peer whose pipeline has capacity, or None if there is nothing to send.

    A learner receives only committed entries. It never campaigns, but a voter with another configuration may
    need its vote. With an entry that only a lost leader shares, it would refuse that vote forever.
    """
    progress = r.progress.get(peer)
    if progress is None or progress.mode is Mode.SNAPSHOT:
        return None
    is_repeated = progress.mode is Mode.PROBE and progress.waiting
    if is_repeated and now < progress.retry_at:
        return None
    log = r.log
    if progress.next > log.offset:
        progress.window = None
    elif (window := _window_for(r, peer, progress, now)) is not None:
        log = window
    else:
        return None
    entries: list[Entry] = []
    if (
        progress.next <= log.last_index
        and progress.next - progress.match <= r.settings.append_ahead_entries_max
    ):
        # A peer that is down is probed repeatedly and falls further behind. One entry is enough for a
        # repeated probe.
        entries = log.slice(progress.next, 0 if is_repeated else r.settings.append_size_bytes_max)
        if peer not in r.voters:
            entries = entries[: max(0, r.commit + 1 - progress.next)]
    if (
        progress.mode is Mode.REPLICATE
        and not entries
        and progress.commit_sent >= min(r.commit, progress.match)
    ):
        return None
    previous = progress.next - 1
    append = ShardAppend(
        shard=r.shard,
        term=r.term,
        previous_index=previous,
        previous_term=log.term(previous) or 0,
        commit=r.commit,
        entries=[LogEntry(term=entry.term, kind=entry.kind, data=entry.data) for entry in entries],
    )
    progress.commit_sent = r.commit
    if r.commit_broadcast_at is not None and all(
        other.commit_sent == r.commit for other in r.progress.values()
    ):
        r.commit_broadcast_at = None
    if progress.mode is Mode.PROBE:
        _probe_later(r, progress, now + r.settings.probe_retry)
    else:
        progress.next += len(entries)
        if progress.next <= r.log.last_index:
            r.append_wanted[peer] = None
    return append


def poll(r: Raft, peer: NodeName) -> None:
    """Send a follower an append even if it lacks nothing, because only the response reports its state."""
    progress = r.progress.get(peer)
    if progress is not None and progress.mode is Mode.REPLICATE:
        progress.commit_sent = 0
        r.append_wanted[peer] = None


def _window_for(r: Raft, peer: NodeName, progress: Progress, now: Seconds) -> RaftLog | None:
    """Return the window from which to serve a follower whose next entry is compacted, or None to wait."""
    # An empty replica always gets a snapshot, because a restored shard's state does not follow from its log.
    if not r.settings.reads_wal or progress.next == 1:
        reason = "the follower has no known entries" if progress.next == 1 else "WAL retention is disabled"
        _send_snapshot(r, peer, progress, reason)
        return None
    if now > progress.acked_at + r.settings.election_timeout_max:  # The peer is down.
        progress.window = None
        _probe_later(r, progress, now + r.settings.probe_retry)
        return None
    window = progress.window
    if window is not None and window.offset < progress.next <= window.last_index:
        return window
    if not progress.is_reading:
        progress.is_reading = True
        r.out_window_for.append(peer)
    return None


def on_window_read(r: Raft, peer: NodeName, index: Index, window: RaftLog | None) -> None:
    """Take the committed entries around `index` from the driver, or None if the WAL does not have them."""
    progress = r.progress.get(peer)
    if progress is None:
        return
    progress.is_reading = False
    if progress.mode is Mode.SNAPSHOT:
        return
    if window is None and progress.next == index:
        _send_snapshot(r, peer, progress, "the retained WAL lacks entries that the follower needs")
        return
    if window is not None:
        progress.window = window
    r.append_wanted[peer] = None


def _send_snapshot(r: Raft, peer: NodeName, progress: Progress, reason: str) -> None:
    """Replace the entries that the follower needs with a snapshot (chapter 5)."""
    progress.mode = Mode.SNAPSHOT
    progress.snapshot_reason = reason
    progress.window = None
    r.out_snapshot_to.append(peer)


def on_append_failed(r: Raft, peer: NodeName, now: Seconds) -> None:
    """Go back to probing after a connection failure, because the appends in flight may be lost."""
    progress = r.progress.get(peer)
    if progress is not None and progress.mode is not Mode.SNAPSHOT:
        _probe_later(r, progress, now + SHORT_RETRY)


def _probe_later(r: Raft, progress: Progress, retry_at: Seconds) -> None:
    if progress.mode is Mode.REPLICATE:
        progress.probe(progress.match + 1)
    # Repeat a probe at the same index. A match of 0 means "not known yet". Once the log is compacted, probing
    # from there would send a snapshot to a follower that was only briefly down.
    progress.waiting = True
    progress.retry_at = retry_at
    r.deadline = min(r.deadline, retry_at)


def on_append_result(r: Raft, peer: NodeName, result: ShardAppendResult, now: Seconds) -> None:
    """Handle an AppendEntries response by the leader's rules of figure 3.1."""
    progress = r.progress[peer]
    progress.applied = max(progress.applied, result.applied)
    if result.success:
        if progress.on_success(result.index):
            if progress.mode is Mode.SNAPSHOT and progress.match >= r.log.offset:
                progress.replicate()  # Appends in flight have made the snapshot unnecessary.
            maybe_commit(r, now)
            _maybe_send_timeout_now(r, now)
            _maybe_send_commit_eagerly(r)
        if result.wants_snapshot and progress.mode is not Mode.SNAPSHOT:
            _send_snapshot(r, peer, progress, "the follower asked for one instead of entries")
        elif result.out_of_space:
            _probe_later(r, progress, now + SHORT_RETRY)
        elif progress.next <= r.log.last_index:
            r.append_wanted[peer] = None
    elif result.out_of_space and progress.window is not None:
        # A snapshot omits the keys that were deleted since, so it may fit.
        _send_snapshot(r, peer, progress, "the follower has no space for the entries")
    elif result.out_of_space:
        _probe_later(r, progress, now + r.settings.probe_retry)
    elif progress.mode is not Mode.SNAPSHOT and result.hint_index == 0 < result.index == progress.match:
        # The shard left the node and returned, and this leader never removed it. If the rejection is merely
        # late, the probe succeeds.
        progress.forget_log()
        r.append_wanted[peer] = None
    elif _needs_resend(progress, result.index):
        # Back up a whole term at a time (section 3.5).
        index = result.hint_index
        window = progress.window
        if index > r.log.offset:
            index, _ = r.log.conflict_hint(index, result.hint_term)
        elif window is not None and window.offset < index <= window.last_index:
            index, _ = window.conflict_hint(index, result.hint_term)
        progress.probe(min(index, result.index - 1) + 1 if result.index else 1)
        r.append_wanted[peer] = None


def _needs_resend(progress: Progress, previous_index: Index) -> bool:
    """Return False if the rejection of the append after `previous_index` is out of date."""
    if progress.mode is Mode.REPLICATE:
        # If the append overtook its predecessor, the success of that one may have arrived first.
        return previous_index > progress.match or previous_index == progress.match < progress.next - 1
    return progress.mode is Mode.PROBE and progress.match < previous_index == progress.next - 1


def on_snapshot_started(r: Raft, peer: NodeName, index: Index) -> None:
    """Record that a snapshot up to `index` is being sent, so that the log keeps the entries after it."""
    progress = r.progress.get(peer)
    if progress is not None and progress.mode is Mode.SNAPSHOT:
        progress.snapshot_index = index


def allow_discarding(r: Raft, peer: NodeName, snapshot_index: Index, now: Seconds) -> Index:
    """Return the committed index that a majority of responding voters has on disk without `peer`, or 0.

    The peer may then discard its log at any time, so it counts for no other follower until it has a snapshot.
    A peer that lacks the snapshot's last entry needs no permission (`follower.is_redundant`).
    """
    progress = r.progress.get(peer)
    if progress is None or progress.match < snapshot_index:
        return 0
    since = now - r.settings.election_timeout_max
    held = quorum_value(
        r, r.log.stable, lambda p: 0 if p is progress or p.may_discard or p.acked_at < since else p.match
    )
    progress.may_discard = progress.may_discard or held > 0
    return min(held, r.commit)


def on_log_discarded(r: Raft, peer: NodeName) -> None:
    """Forget what a follower has acknowledged, and find the end of its log even if the shard is idle."""
    progress = r.progress[peer]
    if progress.mode is not Mode.SNAPSHOT:
        progress.forget_log()
        r.append_wanted[peer] = None


def snapshot_floor(r: Raft) -> Index | None:
    """Return the lowest last index of any snapshot in flight, or None if there is none."""
    return min((p.snapshot_index for p in r.progress.values() if p.snapshot_index is not None), default=None)


def on_snapshot_done(r: Raft, peer: NodeName, index: Index, success: bool, now: Seconds) -> None:
    """Resume probing after the transfer of a snapshot up to `index` has succeeded or failed."""
    progress = r.progress.get(peer)
    if progress is not None and success:
        progress.may_discard = False
    if progress is None or progress.mode is not Mode.SNAPSHOT:
        return
    progress.snapshot_index = None
    if success:
        progress.match = max(progress.match, index)
    progress.probe(progress.match + 1)
    if success:
        maybe_commit(r, now)
    if success and index > progress.applied:
        r.append_wanted[peer] = None
    else:  # A follower that has gained nothing would ask for another snapshot at once.
        _probe_later(r, progress, now + r.settings.probe_retry)


def maybe_commit(r: Raft, now: Seconds) -> None:
    """Commit the entries that are durable on a majority. The leader counts only with its own durable entries.

    Only an entry of the current term is committed by counting replicas (section 3.6.2). Figure 3.7 shows how
    an older entry can still be overwritten although a majority has it.
    """
    if r.commits_paused or r.commit == r.log.last_index:
        return
    quorum_index = quorum_value(r, r.log.stable, lambda progress: progress.match)
    if quorum_index > r.commit and r.log.term(quorum_index) == r.term:
        if not has_committed_in_term(r):
            leader_history.record(r, now)
        r.commit = quorum_index
        for learner in r.configuration.learners:
            r.append_wanted[learner] = None
        _maybe_send_commit_eagerly(r)
        if r.commit_broadcast_at is None:
            r.commit_broadcast_at = now + COMMIT_BROADCAST_DELAY
            r.deadline = min(r.deadline, r.commit_broadcast_at)
        release_reads(r)


def _maybe_send_commit_eagerly(r: Raft) -> None:
    """Send the commit index at once to followers with `eager_commit`, unless another commit is about to
    follow.
    """
    if r.commit == r.log.last_index:
        for peer, progress in r.progress.items():
            if progress.eager_commit and progress.commit_sent < r.commit:
                r.append_wanted[peer] = None


def has_committed_in_term(r: Raft) -> bool:
    """Return True if the leader's commit index covers everything that earlier leaders committed (invariant
    3).
    """
    return r.commit >= r.term_start_index


def term_at(r: Raft, index: Index) -> Term:
    """Return the term of the leader's entry, or 0 if it is from an earlier term and has been compacted."""
    return r.term if index >= r.term_start_index else r.log.term(index) or 0


def on_read(r: Raft, token: Waiter[Index], now: Seconds) -> None:
    """Start a strong read.

    Without a leader lease it needs a heartbeat round that starts later (section 6.4, step 3).
    """
    if holds_lease(r, now) and has_committed_in_term(r):
        r.out_reads.append(ReadReady(token, r.commit))
        return
    r.reads.append(PendingRead(token, r.commit if has_committed_in_term(r) else None))
    if _is_only_voter(r):
        release_reads(r)
    else:
        r.round_wanted = True


def read_index_for(r: Raft, follower: NodeName, term: Term) -> Index | None:
    """Return the read index for a follower if its own request confirms the leadership, or else None.

    The follower was in `term` after its reads had arrived, and this node still leads that term. If the two
    form a majority, no later term had a leader when the reads arrived. That is all that a round proves
    (invariant 3).

    A follower that has not been sent the commit index needs a round anyway, because the round carries it.
    """
    progress = r.progress.get(follower)
    if term != r.term or progress is None or not has_committed_in_term(r):
        return None
    for side in r.sides:
        if int(r.me in side) + int(follower in side) < majority(len(side)):
            return None
    return None if progress.match < r.commit or progress.lacks_commit(r.commit) else r.commit


def _is_only_voter(r: Raft) -> bool:
    return len(r.voters) == 1 and r.voters[0] == r.me


def on_round_started(r: Raft, round_: int) -> None:
    """Assign a heartbeat round that starts now to every read that has none."""
    for read in reversed(r.reads):
        if read.round is not None:
            break
        read.round = round_
    r.round_wanted = False


def on_heartbeat_ack(r: Raft, peer: NodeName, round_: int, sent_at: Seconds, now: Seconds) -> None:
    """Record that a follower has accepted a heartbeat of this term."""
    progress = r.progress[peer]
    progress.acked_round = max(progress.acked_round, round_)
    progress.acked_at = max(progress.acked_at, sent_at)
    if progress.mode is Mode.PROBE and progress.waiting and now >= progress.retry_at:
        r.append_wanted[peer] = None
    elif progress.mode is Mode.REPLICATE and progress.next <= r.log.last_index:
        r.append_wanted[peer] = None
    if r.reads:
        release_reads(r)


def release_reads(r: Raft) -> None:
    """Release, in order of arrival, the reads whose heartbeat round a majority has acknowledged."""
    if not r.reads or not has_committed_in_term(r):
        return
    is_alone = _is_only_voter(r)
    confirmed = quorum_value(r, 1 << 62, lambda progress: progress.acked_round)
    released = 0
    for read in r.reads:
        if not is_alone and (read.round is None or read.round > confirmed):
            break
        r.out_reads.append(ReadReady(read.token, r.commit if read.index is None else read.index))
        released += 1
    del r.reads[:released]


def quorum_heard_at(r: Raft, now: Seconds) -> Seconds:
    """Return the latest time at which a majority is known to have followed, measured when the heartbeats were
    sent.
    """
    return quorum_value(r, now, lambda progress: progress.acked_at)


def holds_lease(r: Raft, now: Seconds) -> bool:
    """Return True if the optional leader lease is valid (section 6.4.1).

    A majority has acknowledged heartbeats sent within the minimum election timeout, and so still rejects
    every other candidate.
    """
    if not r.settings.leader_lease or r.transfer is not None or r.timeout_now_sent or r.is_frozen:
        return False
    length = r.settings.election_timeout_min * (1 - r.settings.clock_drift_max)
    return now < quorum_heard_at(r, now) + length


def start_transfer(r: Raft, to: NodeName, now: Seconds, within: Seconds | None = None) -> bool:
    """Start a leadership transfer. Return False if one is in progress or `to` is not another voter.

    The target has `within` seconds to catch up, by default `RaftSettings.transfer_within`.
    """
    if r.transfer is not None or to not in r.progress or to not in r.configuration.voters:
        return False
    r.transfer = Transfer(to, now + (r.settings.transfer_within if within is None else within))
    r.deadline = min(r.deadline, r.transfer.until)
    _maybe_send_timeout_now(r, now)
    return True


def on_transfer_refused(r: Raft, to: NodeName, term: Term) -> None:
    """Abort a transfer because the target will not campaign or could not be reached.

    This only shortens the wait of proposals and does not affect safety. If the target campaigns anyway, that
    is an ordinary election. The leader lease stays disabled for the term.
    """
    if r.transfer is not None and r.transfer.to == to and r.term == term:
        r.transfer = None


def most_advanced_follower(r: Raft, healthy: Sequence[NodeName]) -> NodeName | None:
    """Return the healthy voter with the longest matching log. Ties go to the first in `progress`."""
    candidates = [peer for peer in r.progress if peer in healthy and peer in r.configuration.voters]
    return max(candidates, key=lambda peer: r.progress[peer].match, default=None)


def name_successor(r: Raft) -> bool:
    """Ask the most advanced voter to campaign. Return False if there is none.

    The caller must step down at once, which ends the leader lease. A successor that lacks entries merely
    loses the election.
    """
    recent_first = sorted(r.progress, key=lambda peer: -r.progress[peer].acked_at)
    voters = [peer for peer in recent_first if peer in r.configuration.voters]
    if voters:
        successor = max(voters, key=lambda peer: r.progress[peer].match)
        r.out_send.append(
            OutgoingRequest(successor, election_pb2.TimeoutNowRequest(shard=r.shard, term=r.term))
        )
    return bool(voters)


def _maybe_send_timeout_now(r: Raft, now: Seconds) -> None:
    transfer = r.transfer
    if transfer and not transfer.timeout_now_sent and r.progress[transfer.to].match == r.log.last_index:
        # TimeoutNow may be delayed, and the campaign that it starts bypasses leader stickiness. The leader
        # lease is therefore unsafe for the rest of this term.
        transfer.timeout_now_sent = True
        r.timeout_now_sent = True
        transfer.until = now + r.settings.election_timeout_min
        r.out_send.append(
            OutgoingRequest(transfer.to, election_pb2.TimeoutNowRequest(shard=r.shard, term=r.term))
        )


def on_time(r: Raft, now: Seconds) -> None:
    """Run the leader's timers: check-quorum, transfer deadline, commit broadcast and probe retries."""
    if r.progress and now >= quorum_heard_at(r, now) + r.settings.election_timeout_max:
        r.step_down(now)
        return
    if r.transfer and now >= r.transfer.until:
        r.transfer = None
    if r.commit_broadcast_at is not None and now >= r.commit_broadcast_at:
        r.commit_broadcast_at = None
        for peer, progress in r.progress.items():
            if progress.commit_sent < r.commit:
                r.append_wanted[peer] = None
    for peer, progress in r.progress.items():
        if progress.mode is Mode.PROBE and progress.waiting and now >= progress.retry_at:
            r.append_wanted[peer] = None
    _rearm(r, now)


def maybe_rebalance(r: Raft, preferred: NodeName, now: Seconds) -> None:
    """Transfer leadership to `preferred` once it has been the better leader and caught up for a while.

    The time is `RaftSettings.rebalance_after`. `preferred` is empty if no other voter would be better.
    """
    if not (preferred and is_caught_up(r, preferred) and r.settings.rebalance_after > 0):
        r.preferred_healthy_since = None
    elif r.preferred_healthy_since is None or preferred != r.preferred:
        r.preferred = preferred
        r.preferred_healthy_since = now
    elif now - r.preferred_healthy_since >= r.settings.rebalance_after and r.transfer is None:
        r.preferred_healthy_since = None
        start_transfer(r, preferred, now)


def probe_learners(r: Raft) -> None:
    """Make each learner confirm its log before it counts as caught up again."""
    for name in r.configuration.learners:
        progress = r.progress.get(name)
        if progress is not None and progress.mode is Mode.REPLICATE:
            progress.probe(progress.match + 1)
            r.append_wanted[name] = None


def is_caught_up(r: Raft, peer: NodeName) -> bool:
    """Return True if one append can bring the follower up to date, so a transfer delays proposals only
    briefly.
    """
    progress = r.progress.get(peer)
    if progress is None or progress.mode is not Mode.REPLICATE:
        return False
    last = r.log.last_index if peer in r.voters else r.commit
    # Large entries may be compacted while they are still in flight.
    if last - progress.match >= CLOSE_ENTRIES_MAX or progress.match < r.log.offset:
        return False
    missing = r.log.slice(progress.match + 1, r.settings.append_size_bytes_max)
    return progress.match + len(missing) >= last


def _want_appends(r: Raft) -> None:
    for peer in r.progress:
        r.append_wanted[peer] = None


def _rearm(r: Raft, now: Seconds) -> None:
    deadline = quorum_heard_at(r, now) + r.settings.election_timeout_max
    if r.transfer:
        deadline = min(deadline, r.transfer.until)
    if r.commit_broadcast_at is not None:
        deadline = min(deadline, r.commit_broadcast_at)
    for progress in r.progress.values():
        if progress.mode is Mode.PROBE and progress.waiting and progress.retry_at > now:
            deadline = min(deadline, progress.retry_at)
    r.deadline = deadline
