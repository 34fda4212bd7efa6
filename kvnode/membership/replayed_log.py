"""Applies surviving Raft logs offline, and finds the transactions that they contain only in part.

`kvnode salvage` and `kvnode force-new-cluster` treat every entry of a surviving log as committed. The logs of
different shards may end at different times, so one shard can have a transaction that another one lacks.
"""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping
from itertools import accumulate

from kvcommon.backup_format import RECORD_SIZE_BYTES_MAX
from kvcommon.key_text import quote_key
from kvnode.codec.messages import Command, PrepareCommand
from kvnode.errors import Corrupt
from kvnode.invariant import InvariantViolated
from kvnode.protocol.clock import BOUND_AHEAD_MS, physical_ms
from kvnode.protocol.raft.log import RaftLog
from kvnode.protocol.two_phase_commit.messages import txn_of
from kvnode.protocol.two_phase_commit.participant import State, branch_of_votes
from kvnode.shard.evaluate import written_keys
from kvnode.shard.failed_entry import MarkEntry, describe_failure
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.transaction_table import Prepared, TxnOutcome
from kvnode.storage.memtable import Table
from kvnode.types import Entry, Hlc, NodeName, Shard, Txn

LISTED_MAX = 20
"""The maximum number of keys that a line of a loss report lists."""
LISTED_SIZE_BYTES_MAX = RECORD_SIZE_BYTES_MAX // 2
"""The maximum size of the list of transactions, which must fit into the header of a salvaged backup."""
LOST_WRITES = (
    "Strong writes acknowledged after these times are lost, as are earlier ones that had not reached "
    "these nodes yet. Writes that were never acknowledged may appear."
)
"""The sentence that follows the lines of `describe_log_ends`."""


class ReplayedLog:
    """The state of a shard after a log has been applied to its end, in memory only."""

    def __init__(self, shard: Shard, table: Table, log: RaftLog, mark: MarkEntry | None = None) -> None:
        """Apply the entries that `table` does not contain yet, and pass each to `mark` first.

        Raises `Corrupt`. Any other exception from an entry has a note that names the entry.
        """
        self.table = table
        self.machine = StateMachine(table)
        transactions = self.machine.transactions
        self.votes = {txn: vote.command for txn, vote in transactions.prepared.items()}
        self.outcomes: dict[Txn, TxnOutcome] = {
            **transactions.ended,
            **transactions.unresolved_commits,
            **transactions.early_commits,
        }
        self.hlc: Hlc = 0
        for index in range(log.first_index, log.last_index + 1):
            if mark is not None:
                mark(shard, index)
            try:
                self._replay(log.entry(index))
            except Corrupt:
                raise
            except (Exception, InvariantViolated) as error:
                error.add_note(describe_failure(shard, log.entry(index)))
                raise
        if mark is not None:
            mark(shard, 0)

    def _replay(self, entry: Entry) -> None:
        command = Command.decode(entry.data)
        self.hlc = max(self.hlc, command.hlc)
        if command.prepare is not None:
            self.votes[txn_of(command.prepare.transaction)] = command.prepare
        if entry.index <= self.machine.applied:
            return
        self.apply(entry)
        ending = command.decide or command.resolve
        if ending is not None:
            txn = txn_of(ending.transaction)
            transactions = self.machine.transactions
            if not transactions.is_forgotten(txn) and (outcome := transactions.outcome_of(txn)):
                self.outcomes[txn] = outcome

    def apply(self, entry: Entry) -> None:
        """Apply the next entry, and drop its watch events."""
        self.machine.apply(entry)
        self.machine.events.reset(entry.index)

    def has_transaction(self, txn: Txn) -> bool:
        """Return True if the shard has prepared or committed the transaction.

        An abort counts as missing, because a log may end with an uncommitted decision that the other replicas
        overruled.
        """
        if txn in self.outcomes:
            return self.outcomes[txn].committed
        return self.machine.transactions.state_of(txn) is not State.INIT


def describe_log_ends(node: NodeName, alive_ms: int, shards: Mapping[Shard, ReplayedLog]) -> dict[Shard, str]:
    """Say for each of a node's logs when it ends. `alive_ms` is the node's last record of its time."""
    # The HLC equals the wall time only if no clock has ever run ahead.
    written_ms = {
        shard: physical_ms(replayed.hlc)
        for shard, replayed in shards.items()
        if 0 < physical_ms(replayed.hlc) <= alive_ms + BOUND_AHEAD_MS
    }
    # A node records its time only every few seconds, so an entry may show that it ran longer.
    ran = _format_time(max([alive_ms, *written_ms.values()]))
    return {
        shard: f"Shard {shard}: from {node}, which ran until {ran}; "
        f"its last entry was written at {_format_time(written_ms.get(shard, 0))}."
        for shard in shards
    }


def _format_time(unix_ms: int) -> str:
    return (
        time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(unix_ms / 1000)) if unix_ms else "an unknown time"
    )


def commits_to_apply(shards: Mapping[Shard, ReplayedLog], now: Hlc) -> dict[Txn, TxnOutcome]:
    """Return the transactions that may have been acknowledged. A recovery aborts all others.

    A shard has committed them, or all their participants have voted. The latter commit at `now`.
    """
    votes: dict[Txn, list[Prepared]] = {}
    for replayed in shards.values():
        for txn, vote in replayed.machine.transactions.prepared.items():
            votes.setdefault(txn, []).append(vote)
    commits = _recorded_commits(shards)
    for txn, found in votes.items():
        branch = branch_of_votes([vote.matched for vote in found], len(found[0].command.participants))
        if branch is not None:
            commits[txn] = TxnOutcome(True, branch, now)
    return commits


def _recorded_commits(shards: Mapping[Shard, ReplayedLog]) -> dict[Txn, TxnOutcome]:
    """Return the transactions that at least one shard has committed."""
    return {
        txn: outcome
        for replayed in shards.values()
        for txn, outcome in replayed.outcomes.items()
        if outcome.committed
    }


def transaction_losses(shards: Mapping[Shard, ReplayedLog]) -> list[str]:
    """Describe the transactions that are partially applied once every shard with a vote has the commit."""
    partial = list(_partial_transactions(shards))
    listed = sum(size <= LISTED_SIZE_BYTES_MAX for size in accumulate(map(len, partial)))
    losses = partial[:listed]
    if len(partial) > listed:
        losses.append(f"{len(partial) - listed} more transactions are partially applied.")
    if partial:
        losses.append(
            "The keys and values of the missing parts are lost. Use the listed keys to identify each "
            "transaction in your application. After the recovery, repeat its missing writes or undo its "
            "applied ones."
        )
    losses.append(
        "If a shard is lost or lags far behind the others, there may be more partially applied "
        "transactions that no log records."
    )
    return losses


def _partial_transactions(shards: Mapping[Shard, ReplayedLog]) -> Iterator[str]:
    commits = _recorded_commits(shards)
    votes: dict[Txn, dict[Shard, PrepareCommand]] = {}
    for shard, replayed in shards.items():
        for txn, vote in replayed.votes.items():
            votes.setdefault(txn, {})[shard] = vote
    for txn, parts in votes.items():
        outcome = commits.get(txn)
        missing = [
            shard
            for shard in next(iter(parts.values())).participants
            if shard not in shards or not shards[shard].has_transaction(txn)
        ]
        parts = {shard: vote for shard, vote in parts.items() if shard not in missing}
        if outcome is not None and missing:
            branches = (
                vote.part.then if outcome.succeeded else vote.part.otherwise
                for vote in parts.values()
                if vote.part
            )
            keys = format_keys([key for branch in branches for key in written_keys(branch)])
            applied_in, missing_in = (", ".join(map(str, numbers)) for numbers in (parts, missing))
            yield (
                f"Transaction {txn} is applied in shard {applied_in} (keys: {keys}) "
                f"and missing in shard {missing_in}."
            )


def format_keys(keys: list[bytes]) -> str:
    """Return the first keys as text for a loss report."""
    more = f" and {len(keys) - LISTED_MAX} more" if len(keys) > LISTED_MAX else ""
    return (", ".join(quote_key(key)[1:] for key in keys[:LISTED_MAX]) or "none") + more
