"""When eventual writes get their places in the log, on the shard's leader.

Owns how many go at once: they are gathered for a moment, so that an entry takes many of them, and only a few entries' worth are
under way. Which writes come next is the holder's to say, what they do is the state machine's.
"""

from __future__ import annotations

from kvnode import limits
from kvnode.protocol.eventual.pending import UNLIMITED, PendingWrites
from kvnode.protocol.eventual.write import Write
from kvnode.shard.space_budget import Room
from kvnode.shard.state_machine import StateMachine
from kvnode.types import Seconds


class Sequencer:
    """Of one replica; it rests unless that leads and has applied everything that earlier leaders committed."""

    def __init__(self, holder: PendingWrites, machine: StateMachine, gather_for: Seconds) -> None:
        self._holder = holder
        self._machine = machine
        self._gather_for = gather_for
        self._is_on = False
        self._in_flight: list[float] = []
        """How full each entry is that is under way. One ends where a key comes again, so those of hot keys are small."""
        self.due: Seconds | None = None
        """When the writes that are held now get their places; None: none wants one."""

    def start(self) -> None:
        """The replica leads, and knows every place that was ever given."""
        self._holder.on_become_leader()
        self._is_on = True

    def stop(self) -> None:
        """It leads no more, or anew."""
        self._is_on = False
        self._in_flight = []
        self.due = None

    def on_applied(self) -> None:
        """One of its entries has taken effect."""
        del self._in_flight[:1]

    @property
    def in_flight_bytes(self) -> int:
        """An upper estimate of the size of its entries that are not applied yet."""
        return int(sum(self._in_flight) * limits.SEQUENCE_ENTRY_SIZE_BYTES_MAX)

    def next(self, now: Seconds, room: Room | None = None) -> list[Write]:
        """Return the writes of the next entry, or none if no entry is due or `room` has no space for one."""
        if not (self._is_on and self._holder.size and self._holder.wants_places):
            self.due = None
            return []
        if self.due is None:
            self.due = now + self._gather_for
        waiting = self._machine.waiting
        if now < self.due:
            return []
        if (
            sum(self._in_flight) + 1 > limits.SEQUENCE_ENTRIES_IN_FLIGHT_MAX
            or len(waiting) >= limits.TRANSACTION_WAITING_EVENTUAL_MAX
            or waiting.size_bytes >= limits.TRANSACTION_WAITING_EVENTUAL_SIZE_BYTES_MAX
        ):
            self.due = None  # What ends one of these brings the next look.
            return []
        room_bytes = UNLIMITED if room is None else room.bytes_to_sequence(self._holder.shard)
        writes = self._holder.next_to_sequence(
            self._machine.sequenced,
            limits.SEQUENCE_ENTRY_WRITES_MAX,
            limits.SEQUENCE_ENTRY_SIZE_BYTES_MAX,
            room_bytes,
        )
        if writes:
            if room is not None:
                room.on_sequenced(self._holder.shard, sum(write.growth_bytes for write in writes))
            by_size = sum(write.size_bytes for write in writes) / limits.SEQUENCE_ENTRY_SIZE_BYTES_MAX
            self._in_flight.append(min(1.0, max(by_size, len(writes) / limits.SEQUENCE_ENTRY_WRITES_MAX)))
        self.due = self.due if writes else None
        return writes
