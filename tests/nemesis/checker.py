"""Lists the workloads and runs their checks on a history.

Findings that were recorded during the run are failures too. So is an incomplete history, because it proves
nothing.
"""

from __future__ import annotations

from .bank import Bank
from .eventual import Eventual
from .grow_set import GrowSet
from .keyspace import Keyspace
from .owners import Owners
from .promise import check_eventual_puts
from .record import History
from .sequences import Sequences
from .sessions import Sessions
from .single_keys import CompareAndSet, Register
from .workload import Failure, Workload

WORKLOADS: dict[str, type[Workload]] = {
    workload.name: workload
    for workload in (Register, CompareAndSet, Bank, GrowSet, Eventual, Sessions, Owners, Sequences, Keyspace)
}


def check_history(history: History) -> list[Failure]:
    """Return all failures in the history, or an empty list if it passes."""
    failures = [Failure("run", "", "finding during the run", text) for text in history.findings]
    if not history.complete:
        failures.append(
            Failure(
                "run", "", "the history is complete", "the end record is missing, so operations may be lost"
            )
        )
    for workload in WORKLOADS.values():
        failures += workload.check(history)
    failures += check_eventual_puts(Eventual.name, history, are_reads_strong=True)
    failures += check_eventual_puts(Sessions.name, history, are_reads_strong=False)
    return failures
