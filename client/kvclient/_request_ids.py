"""Assigns request ids to writes, so that the servers can tell a retry from a new write.

An id consists of a random client id and a sequence number (Raft thesis, section 6.3).

Invariants:
- A sequence number is used once, and all attempts of an operation carry the same one.
- `acknowledged` is below the number of every unfinished operation, so servers keep what may still be retried.
- A client id belongs to one process. It is generated at the first write, and again after a fork.
"""

from __future__ import annotations

import copy
import os
import time
from contextlib import AbstractContextManager
from typing import Any

from kvclient._requests import Call

SESSION_SIZE_BYTES = 16
CLOCK_KEPT_S = 10.0
"""The time for which the lowest node clock is used, unless a lower one is reported."""
ENDED_MAX = 100_000
"""The limit on finished operations that are tracked behind an unfinished one.

A signal handler may have interrupted that operation before it was marked as finished. Beyond the limit, new
operations therefore get a new client id.
"""
RENEWALS_MAX = 3
"""The number of new ids that one operation may get. If that is not enough, more retries would not help."""
COUNTER_BITS = 16
"""The width of the counter in a hybrid logical clock: Unix milliseconds << 16 | counter."""


class WriteSession:
    """One client id and its sequence numbers, which start at 1. `RequestIds` does the locking."""

    __slots__ = ("_ended", "_last", "acknowledged", "name", "process")

    def __init__(self) -> None:
        self.name = os.urandom(SESSION_SIZE_BYTES)
        self.process = os.getpid()
        self.acknowledged = 0
        """The number up to which all operations have finished."""
        self._last = 0
        self._ended: set[int] = set()
        """The finished operations above `acknowledged`."""

    @property
    def is_stuck(self) -> bool:
        """True if an operation appears never to finish."""
        return len(self._ended) > ENDED_MAX

    def begin(self) -> int:
        """Return the next sequence number. Its operation is outstanding until `end`."""
        self._last += 1
        return self._last

    def end(self, sequence: int) -> None:
        """Mark an operation as finished, whatever its outcome."""
        if sequence != self.acknowledged + 1:
            self._ended.add(sequence)
            return
        while sequence + 1 in self._ended:
            sequence += 1
            self._ended.remove(sequence)
        self.acknowledged = sequence


class RequestIds:
    """Assigns the request ids of one client."""

    def __init__(self, mutex: AbstractContextManager[Any]) -> None:
        self._mutex = mutex
        self._session: WriteSession | None = None
        self._reported = (0, 0.0)
        """The lowest recently reported node clock, and the monotonic time of the report.

        The pair is replaced as a whole and without a lock, because the next report repairs a lost update.
        """
        self._floor = 0
        """The minimum timestamp of new ids.

        Servers rejected older ones, although one node's clock lags that far.
        """

    def on_clock(self, hlc: int) -> None:
        """Record the hybrid logical clock that a node has reported.

        After a crash, a node's clock may be seconds ahead of the others (see `kvnode.protocol.clock`), which
        reject ids from the future. They accept past ids while those are in their deduplication window, so the
        lowest clock is used.
        """
        reported, reported_at = self._reported
        now = time.monotonic()
        if hlc and (
            not reported or hlc < _advanced(reported, now - reported_at) or now - reported_at > CLOCK_KEPT_S
        ):
            self._reported = (hlc, now)

    def begin(self, call: Call) -> None:
        """Assign an id to a new operation. `end` must follow."""
        with self._mutex:
            session = self._session
            if session is None or session.process != os.getpid() or session.is_stuck:
                session = self._session = WriteSession()
            self._assign(call, session)

    def end(self, call: Call) -> None:
        """Mark an operation as finished, whether it succeeded, failed or was cancelled."""
        if call.request_id is not None:
            session, sequence = call.request_id
            with self._mutex:
                call.request_id = None
                session.end(sequence)

    def freeze(self, call: Call) -> Any:
        """Keep `renew` from changing an operation's id from now on, and return a copy of its request."""
        with self._mutex:
            call.renewals = RENEWALS_MAX
            return copy.deepcopy(call.request)

    def renew(self, call: Call, clock: int) -> bool:
        """Move an operation whose id was rejected, and all later ones, to a new client id.

        `clock` is the timestamp that the server asks for, or 0. Return False if an attempt under the old id
        may still take effect, or if the operation was renewed too often. Operations that are rejected under
        the same client id all move to the same new one.
        """
        with self._mutex:
            if call.request_id is None or call.in_doubt or call.renewals == RENEWALS_MAX:
                return False
            old, _ = call.request_id  # The old id is abandoned, so its numbers need not be finished.
            if clock:
                self._reported = (clock, time.monotonic())
                self._floor = clock if clock > call.request.request.started > 0 else 0
            session = self._session
            if session is None or session is old:
                session = self._session = WriteSession()
            self._assign(call, session)
            call.renewals += 1
        return True

    def _assign(self, call: Call, session: WriteSession) -> None:
        sequence = session.begin()
        call.request_id = (session, sequence)
        hlc, reported_at = self._reported
        request_id = call.request.request
        request_id.session = session.name
        request_id.sequence = sequence
        request_id.acknowledged = session.acknowledged
        request_id.started = max(self._floor, _advanced(hlc, time.monotonic() - reported_at)) if hlc else 0


def _advanced(hlc: int, seconds: float) -> int:
    return hlc + (int(seconds * 1e3) << COUNTER_BITS)
