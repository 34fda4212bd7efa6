"""The asyncio client's mutex. It has its own module so that it can be compiled, which coroutines cannot."""

from __future__ import annotations


class NullMutex:
    """A lock that does nothing, because asyncio never interrupts code between two awaits."""

    __slots__ = ()

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: object, error: object, traceback: object) -> None:
        return None

    def acquire(self, timeout: float) -> bool:
        """Return True, because the lock is always free."""
        return True

    def release(self) -> None:
        """Do nothing."""
