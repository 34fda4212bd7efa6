"""Selects the keys that one log entry of `KV.DeletePrefix` deletes, without changing the shard."""

from __future__ import annotations

from kvnode import rules
from kvnode.codec.messages import DeletePrefixCommand
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.shard.budget import Budget, write_cost
from kvnode.shard.evaluate import prefix_interval
from kvnode.shard.rows import Rows
from kvnode.shard.version import Version


class PrefixPage:
    """The first keys with the command's prefix, from its `start`. The work to find them is bounded."""

    def __init__(self, rows: Rows, command: DeletePrefixCommand) -> None:
        self.versions: dict[bytes, Version] = {}
        self.next_start = b""
        """The first key that was not examined, or empty if the page reaches the end of the prefix."""
        self._start = max(command.prefix, command.start)
        self._end = prefix_interval(command.prefix).end
        if self._end is not None and self._start >= self._end:
            self._start = self._end
            return
        budget = Budget(rows.meter, rules.STEP_WORK_MAX)
        is_first = True
        for key, version in rows.scan(self._start, self._end):
            if len(self.versions) == command.limit or (budget.left < 0 and not is_first):
                self.next_start = key
                break
            is_first = False
            if version.value is not None:
                budget.reserve(write_cost(key, 0, version))
                self.versions[key] = version

    @property
    def locks(self) -> Locks:
        """The locks that must be free.

        They include the gaps between the keys, because a transaction that creates a key there may already be
        acknowledged although this shard has not applied its decision.
        """
        return Locks(tuple(self.versions), (), (Interval(self._start, self.next_start or self._end),))
