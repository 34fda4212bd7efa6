"""Converts between the history of a run and the input of `tests.sim.eventual_promise`."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from kvclient import SupersededReason, WriteState
from tests.sim.eventual_promise import Access, Action, beyond_horizon, check_promise, status_of
from tests.sim.history import Outcome

from .faults import DiskFull
from .record import History, Op, Recorder
from .summary import faults
from .workload import Failure

_STATES = {str(state): state for state in WriteState}
_REASONS = {str(reason): reason for reason in SupersededReason}


class OpJournal:
    """A journal that stores each access as an operation of one workload."""

    def __init__(self, recorder: Recorder, workload: str) -> None:
        self._recorder = recorder
        self._workload = workload
        self._in_flight: dict[Access, Op] = {}

    def invoke(self, access: Access) -> None:
        """Record an access before its request is sent."""
        op = self._recorder.invoke(self._workload, access.client, access.action, access.key, access.value)
        op.final = access.is_final
        op.more = {"is_strong": access.is_strong, "may_expire": access.may_expire}
        self._in_flight[access] = op

    def answer(self, access: Access) -> None:
        """Record the outcome and the result of an access."""
        op = self._in_flight.pop(access)
        op.more["operation_id"] = access.operation_id
        self._recorder.answer(op, access.outcome, value=access.value)


def _access(op: Op, action: Action, value: str | None, **facts: Any) -> Access:
    facts |= {"outcome": op.outcome, "invoked": op.invoked, "answered": op.answered or 0}
    return Access(op.client, action, op.key, value, is_final=op.final, **facts)


def accesses_of(ops: Iterable[Op]) -> list[Access]:
    """Return the accesses that an `OpJournal` has recorded."""
    return [_access(op, Action(op.op), op.value, **op.more) for op in ops]


def check_eventual_puts(workload: str, history: History, *, are_reads_strong: bool) -> list[Failure]:
    """Check a workload of eventual puts, gets and status queries, which identifies a put by its value."""
    accesses = []
    for op in history.of(workload):
        if op.op == "put":
            accesses.append(_access(op, Action.PUT, op.value, operation_id=op.value))
        elif op.op == "get":
            accesses.append(_access(op, Action.GET, op.value, is_strong=are_reads_strong))
        elif op.op == "fate" and op.outcome is Outcome.OK:
            status = status_of(_STATES[op.more["state"]], _REASONS.get(op.more.get("reason", ""), 0))
            accesses.append(_access(op, Action.STATUS, status, operation_id=op.value))
    return promise_failures(workload, history, accesses)


def promise_failures(workload: str, history: History, accesses: list[Access]) -> list[Failure]:
    """Check the promise. The horizon excuses a write only if the run has filled a disk."""
    excused = beyond_horizon(accesses) if faults(history)[DiskFull.kind] else ()
    return [Failure(workload, "", each.rule, each.message) for each in check_promise(accesses, excused)]
