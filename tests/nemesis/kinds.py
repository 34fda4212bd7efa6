"""All kinds of faults, and how often each is drawn."""

from __future__ import annotations

from collections.abc import Iterable

from tests.support import harness

from .admin_ops import CHORES, RotateCertificates
from .faults import INJECTED_FAULTS, PROCESS_FAULTS, Fault
from .member_faults import MEMBER_FAULTS, ReplaceDisk

FAULTS: dict[str, type[Fault]] = {
    one.kind: one for one in (*PROCESS_FAULTS, *INJECTED_FAULTS, *MEMBER_FAULTS, *CHORES)
}
WEIGHTS = {"kill": 3, "pause": 3, "partition": 3, "isolate-leader": 2}
"""How often a kind is drawn; the others: 1."""


def faults_for(workloads: Iterable[str]) -> list[str]:
    """The kinds that may hit while these run: with a lost disk go eventual writes that it alone had acknowledged."""
    may_lose = not {"eventual", "session"} & set(workloads)
    is_possible = {ReplaceDisk.kind: may_lose, RotateCertificates.kind: harness.TRANSPORT == "kvwire"}
    return [kind for kind in FAULTS if is_possible.get(kind, True)]
