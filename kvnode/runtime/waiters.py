"""What waits for the outcome of something in the core: futures, and collectors of several outcomes."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Generic, Protocol, TypeVar

from kvnode.errors import KvnodeError

T = TypeVar("T")


class Waiter(Protocol):
    """Anything that can take one outcome, or has been abandoned."""

    def done(self) -> bool: ...
    def set_result(self, result: Any, /) -> None: ...
    def set_exception(self, exception: Any, /) -> None: ...


def resolve(token: Any, outcome: object) -> None:
    """Hands an outcome to whoever waits; nobody may be waiting any more."""
    if token is None or token.done():
        return
    if isinstance(outcome, KvnodeError):
        token.set_exception(outcome)
    else:
        token.set_result(outcome)


class Collector(Generic[T]):
    """A token that takes several results and hands them over together: peers' requests are answered, they do not fail."""

    __slots__ = ("_missing", "_results", "_whole")

    def __init__(self, count: int, whole: Callable[[list[T]], None]) -> None:
        """`whole` gets them in the order of their arrival; at once if there are none."""
        self._results: list[T] = []
        self._missing = count
        self._whole = whole
        if not count:
            whole([])

    def done(self) -> bool:
        """Whether nobody waits any more."""
        return False

    def set_result(self, result: T, /) -> None:
        """One more result."""
        self._results.append(result)
        self._missing -= 1
        if not self._missing:
            self._whole(self._results)
