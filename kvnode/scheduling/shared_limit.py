"""The one rule by which flows share a limit on held state (invariant 39).

Any flow may use the whole limit. Above it, there is a reserve of an eighth for the flows that hold clearly
less than the average. A flow that has caused the shortage therefore cannot take the reserve, however many
connections it is spread over. A flow in the reserve must leave an eighth of what it holds free, so a second
heavy flow leaves capacity for a third. That is the dynamic threshold of Choudhury and Hahne (IEEE/ACM
Transactions on Networking, 1998).
"""

from __future__ import annotations

from kvnode import limits
from kvnode.errors import Overloaded


def with_reserve(limit: int) -> int:
    """Return the most that a limit admits in amounts of one."""
    return limit + limit // 8


def is_modest(held: int, total: int, flows: int) -> bool:
    """Return True if a flow that holds `held` may use the reserve, while `flows` flows hold `total`."""
    return 9 * held * flows <= 8 * total


def with_margin(total: int, held: int) -> int:
    """Return what must fit into a limit with its reserve, so that a modest flow may add to its `held`."""
    return total + held // 8


class SharedLimit:
    """The amount of one resource that each flow holds. In errors, `what` follows the size of the limit."""

    def __init__(self, what: str, *, shard: int | None = None, node: str | None = None) -> None:
        self.total = 0
        self.by_flow: dict[str, int] = {}
        self._limit = 0
        self._unreserved = 0
        """The total that flows have reached from below the limit. The reserve lies above it, so neither one
        large amount nor a limit that has fallen uses the reserve up.
        """
        self._what = what
        self._shard = shard
        self._node = node

    def admits(self, flow: str, limit: int, amount: int = 1) -> bool:
        """Return True if the flow may add `amount`.

        For a modest flow, the amount does not matter, so that large requests do not starve.
        """
        self._limit = limit
        total = self.total
        if total + amount <= limit:
            return True
        held = self.by_flow.get(flow, 0)
        is_within_margin = with_margin(total, held) < max(limit, self._unreserved) + limit // 8
        return is_within_margin and is_modest(held, total, len(self.by_flow))

    def error(self, limit: int) -> Overloaded:
        """Return the error for a flow that `admits` has refused."""
        return limits.reached(limit, self._what, shard=self._shard, node=self._node)

    def check(self, flow: str, limit: int, amount: int = 1) -> None:
        """Raise `Overloaded` unless the flow may add `amount`."""
        if not self.admits(flow, limit, amount):
            raise self.error(limit)

    def acquire(self, flow: str, limit: int, amount: int = 1) -> None:
        """Add `amount` for the flow, or raise `Overloaded`."""
        self.check(flow, limit, amount)
        self.add(flow, amount)

    def add(self, flow: str, amount: int = 1) -> None:
        """Add `amount` for the flow, whether or not it fits."""
        is_unreserved = self.total < self._limit
        self.total += amount
        if is_unreserved or self.total < self._unreserved:
            self._unreserved = self.total
        held = self.by_flow.get(flow, 0) + amount
        if held:
            self.by_flow[flow] = held
        else:
            self.by_flow.pop(flow, None)

    def release(self, flow: str, amount: int = 1) -> None:
        """Subtract an amount that was added for the flow."""
        self.add(flow, -amount)
