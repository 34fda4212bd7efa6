"""Back-pressure: so many operations of one client are under way at once; the others wait for their turn, in order.

Owns the bound, who is under way, and who waits. Never waits itself: `admission` does, on threads under a lock.

What waits costs the cluster nothing, and the client's time-out does not run yet, so any number may be started at once. By
Little's law the bound also limits how long those under way take. It follows what the cluster can do, like the congestion window
of a TCP connection (Jacobson: "Congestion Avoidance and Control", SIGCOMM 1988): it begins small, quick answers raise it while
it is in use, and a node that has too much to do halves it. So does a slow answer (Brakmo, Peterson: "TCP Vegas", JSAC 1995):
once attempts run out of time it is too late, since their repetitions are more load still.

What failed and is tried again has no part in the load while it pauses. It steps aside, so that a shard without a leader does
not hold up the others; but not without bound, or all that waits would begin to fail there.

What belongs to a transaction that has begun comes first: others wait for its keys. Its reads that stand in a node's line cost
nothing while they do, and have no part in the load.

Invariants: nobody else is overtaken; while somebody waits, somebody is under way.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from typing import Any

from kvclient._requests import Call
from kvclient._routing import STALLED_S_MIN

LIMIT_MAX = 1_024
"""Batches of some hundred to each node: larger ones are hardly cheaper, and a slow cluster would answer them too late."""
LIMIT_INITIAL = 256
LIMIT_MIN = 64
SLOW_SHARE = 1 / 8
"""Of the time-out: an answer that takes longer is slow. A first attempt has a third (`_retry.attempt_share`)."""
BACKING_OFF_MAX = 4_096
"""Operations that are tried again beside those under way: once a leader is there, it does so many within a second or two."""
RECLAIM_S = 1.0
"""How long after its deadline an operation may still be about to end."""


class Permit:
    """One operation's, or a batch's: it waits, is under way, and is over."""

    __slots__ = ("calls", "deadline", "is_backing_off", "is_done", "is_admitted", "future", "size")

    def __init__(self, calls: Sequence[Call], deadline: float) -> None:
        """`deadline`: the caller's own, waiting included; `math.inf`: the client's time-out begins when the turn has come."""
        self.calls = calls
        self.size = sum(not call.waits_for_reservation for call in calls)
        """Its part in the load."""
        self.set_deadline(deadline)
        self.is_admitted = False
        """From its admission on."""
        self.is_backing_off = False
        self.is_done = False
        self.future: Any = None
        """What its caller waits on (`_backend`), if it has to."""

    def set_deadline(self, deadline: float) -> None:
        """When its operations must have ended, monotonic seconds."""
        self.deadline = deadline
        for call in self.calls:
            call.deadline = deadline


class AdaptiveLimit:
    """Of one client, whose operations may take `timeout` seconds from their turn on."""

    def __init__(self, timeout: float) -> None:
        self.limit = LIMIT_INITIAL
        """Operations that may be under way now."""
        self.in_flight = 0
        self.backing_off = 0
        self._timeout = timeout
        self._slow_s = max(STALLED_S_MIN, timeout * SLOW_SHARE)
        self._admissions: dict[Permit, None] = {}
        """Those under way, and aside."""
        self._waiting: deque[Permit] = deque()
        self._lowered_at = -math.inf

    @property
    def waiting(self) -> int:
        """Admissions that wait, or did until their callers left."""
        return len(self._waiting)

    def enter(self, admission: Permit, now: float) -> bool:
        """`admission` begins to wait. False: in vain to ask for it at once, so many are before it."""
        while self._admissions and (first := next(iter(self._admissions))).deadline + RECLAIM_S < now:
            # It must have ended. (Its caller was interrupted before it could say so, by a signal handler that raised.)
            self.leave(first)
        if admission.calls and admission.calls[0].continues_txn:
            self._waiting.appendleft(admission)
            return True
        self._waiting.append(admission)
        return len(self._waiting) <= LIMIT_MAX

    def admit(self, now: float) -> list[Permit]:
        """Those whose turn it is now; to ask after each change."""
        admitted = []
        while self._waiting and (self._waiting[0].is_done or self._has_room(self._waiting[0])):
            admission = self._waiting.popleft()
            if admission.is_done:
                continue
            if admission.deadline == math.inf:
                admission.set_deadline(now + self._timeout)
            self._admissions[admission] = None
            admission.is_admitted = True
            self.in_flight += admission.size
            admitted.append(admission)
        return admitted

    def leave(self, admission: Permit) -> None:
        """`admission` is over, or nobody waits for it any more; any number of times."""
        admission.is_done = True
        if admission in self._admissions:
            del self._admissions[admission]
            if admission.is_backing_off:
                self.backing_off -= admission.size
            else:
                self.in_flight -= admission.size

    def release_during_backoff(self, admission: Permit) -> None:
        """`admission` failed, not for too much load, and is tried again."""
        size = admission.size
        if admission in self._admissions and not admission.is_backing_off and self.backing_off + size <= BACKING_OFF_MAX:
            admission.is_backing_off = True
            self.in_flight = self.in_flight - size
            self.backing_off = self.backing_off + size

    def on_success(self, sent: float, now: float) -> None:
        """What was sent at `sent` went well. A round of answers doubles the bound, if twice their time would not be slow."""
        took_s = now - sent
        if took_s > self._slow_s:
            self.on_overload(sent, now)
        elif 2 * took_s <= self._slow_s and self.limit < min(LIMIT_MAX, 2 * self.in_flight):
            self.limit += 1

    def on_overload(self, sent: float, now: float) -> None:
        """A node had too much to do for what was sent at `sent`: that halves the bound, once for all that was under way."""
        if sent > self._lowered_at:
            self.limit = max(LIMIT_MIN, self.limit // 2)
            self._lowered_at = now

    def _has_room(self, admission: Permit) -> bool:
        return not self.in_flight or not admission.size or self.in_flight + admission.size <= self.limit
