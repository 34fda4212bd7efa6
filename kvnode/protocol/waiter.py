"""The interface of the objects that wait for a result of a protocol core or of an operation."""

from __future__ import annotations

from typing import Protocol

from kvnode.errors import KvnodeError


class Waiter[T](Protocol):
    """An object that accepts one result or error, like a future. It may have been abandoned.

    The protocol cores only store it as a token. `runtime.waiters.resolve` completes it.
    """

    def done(self) -> bool: ...
    def set_result(self, result: T, /) -> None: ...
    def set_exception(self, error: KvnodeError, /) -> None: ...
