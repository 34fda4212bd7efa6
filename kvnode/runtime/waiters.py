"""Delivers results from the protocol cores to waiters, such as futures."""

from __future__ import annotations

from collections.abc import Callable

from kvnode.errors import KvnodeError
from kvnode.protocol.waiter import Waiter


def resolve[T](waiter: Waiter[T] | None, outcome: T | KvnodeError) -> None:
    """Complete a waiter, unless it is None or done. A `KvnodeError` is delivered as an exception."""
    if waiter is None or waiter.done():
        return
    if isinstance(outcome, KvnodeError):
        waiter.set_exception(outcome)
    else:
        waiter.set_result(outcome)


class Collector[T]:
    """A waiter that gathers `count` results for a peer's request. Those results are never exceptions."""

    __slots__ = ("_missing", "_on_complete", "_results")

    def __init__(self, count: int, on_complete: Callable[[list[T]], None]) -> None:
        """Create a collector. `on_complete` gets the results in arrival order, at once if `count` is 0."""
        self._results: list[T] = []
        self._missing = count
        self._on_complete = on_complete
        if not count:
            on_complete([])

    def done(self) -> bool:
        """Return False, because a collector is never abandoned."""
        return False

    def set_result(self, result: T, /) -> None:
        """Add a result, and call `on_complete` if it is the last one."""
        self._results.append(result)
        self._missing -= 1
        if not self._missing:
            self._on_complete(self._results)
