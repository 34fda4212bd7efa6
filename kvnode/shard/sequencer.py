"""Batches pending eventual writes into log entries on a shard's leader.

The sequencer waits briefly so that one entry carries many writes, and limits the entries in flight.
`PendingWrites` chooses which writes come next, and the state machine decides their effect.
"""

from __future__ import annotations

from collections.abc import Callable

from kvnode import limits, rules
from kvnode.protocol.eventual.pending import UNLIMITED, PendingWrites
from kvnode.protocol.eventual.write import Write
from kvnode.shard.space_budget import SpaceBudget
from kvnode.shard.state_machine import StateMachine
from kvnode.types import Seconds


class Sequencer:
    """Decides when to propose eventual writes.

    It runs only on a leader that has applied its term's first entry.
    """

    def __init__(
        self,
        pending: PendingWrites,
        machine: StateMachine,
        gather_for: Seconds,
        work_of: Callable[[Write], int],
    ) -> None:
        self._work_of = work_of
        self._pending = pending
        self._machine = machine
        self._gather_for = gather_for
        self._is_running = False
        self._in_flight: list[float] = []
        """The fill ratio of each entry in flight.

        An entry ends at a repeated key, so hot keys make small entries.
        """
        self.due: Seconds | None = None
        """The time at which the pending writes are proposed, or None if no timer is needed."""

    def start(self) -> None:
        """Start sequencing. The replica must be the leader and have applied all entries of earlier terms."""
        self._pending.on_become_leader()
        self._is_running = True

    def stop(self) -> None:
        """Stop sequencing, because the replica has lost leadership or leads in a new term."""
        self._is_running = False
        self._in_flight = []
        self.due = None

    def on_applied(self) -> None:
        """Record that the oldest entry in flight has been applied."""
        del self._in_flight[:1]

    def next(
        self, now: Seconds, space_budget: SpaceBudget | None = None, is_urgent: bool = False
    ) -> list[Write]:
        """Return the writes of the next entry, or none if no entry is due or fits into `space_budget`.

        If `is_urgent` is set, the entry does not wait for further writes.
        """
        if not (self._is_running and self._pending.size and self._pending.has_unproposed):
            self.due = None
            return []
        if self.due is None:
            self.due = now + self._gather_for
        waiting = self._machine.eventual.blocked
        if now < self.due and not is_urgent:
            return []
        log_bytes = UNLIMITED if space_budget is None else space_budget.bytes_to_propose()
        if (
            log_bytes <= 0
            or sum(self._in_flight) + 1 > limits.SEQUENCE_ENTRIES_IN_FLIGHT_MAX
            or len(waiting) >= limits.TRANSACTION_WAITING_EVENTUAL_MAX
            or waiting.size_bytes >= limits.TRANSACTION_WAITING_EVENTUAL_SIZE_BYTES_MAX
            or waiting.work >= rules.ENTRY_WORK_MAX
        ):
            self.due = None  # No timer is needed: the apply that lifts the limit causes another call.
            return []
        growth_bytes_max = (
            UNLIMITED if space_budget is None else space_budget.bytes_to_sequence(self._pending.shard)
        )
        writes = self._pending.next_to_sequence(
            self._machine.eventual.sequenced,
            limits.SEQUENCE_ENTRY_WRITES_MAX,
            min(limits.SEQUENCE_ENTRY_SIZE_BYTES_MAX, log_bytes),
            growth_bytes_max,
            self._work_of,
            now,
        )
        if writes:
            if space_budget is not None:
                space_budget.on_sequenced(self._pending.shard, sum(write.growth_bytes for write in writes))
            by_size = sum(write.size_bytes for write in writes) / limits.SEQUENCE_ENTRY_SIZE_BYTES_MAX
            self._in_flight.append(min(1.0, max(by_size, len(writes) / limits.SEQUENCE_ENTRY_WRITES_MAX)))
        self.due = self.due if writes else None
        return writes
