"""The registry of fault kinds and their weights in the schedule."""

from __future__ import annotations

from collections.abc import Iterable

from tests.support import harness

from .admin_ops import ADMIN_OPS, RotateCertificates
from .faults import INJECTED_FAULTS, PROCESS_FAULTS, Fault
from .member_faults import MEMBER_FAULTS, ReplaceDisk
from .split import SPLITS

FAULTS: dict[str, type[Fault]] = {
    fault.kind: fault for fault in (*PROCESS_FAULTS, *INJECTED_FAULTS, *MEMBER_FAULTS, *ADMIN_OPS, *SPLITS)
}
WEIGHTS = {"kill": 3, "pause": 3, "partition": 3, "isolate-leader": 2, "split": 3}
"""The relative frequency of each kind. Kinds that are not listed have the weight 1."""


def faults_for(workloads: Iterable[str]) -> list[str]:
    """Return the fault kinds that are compatible with these workloads and the transport.

    Losing a disk loses the eventual writes that only its node had acknowledged, which the "eventual",
    "session", "owner" and "sequence" workloads would report as a failure.
    """
    may_lose = not {"eventual", "session", "owner", "sequence"} & set(workloads)
    is_possible = {ReplaceDisk.kind: may_lose, RotateCertificates.kind: harness.TRANSPORT == "kvwire"}
    return [kind for kind in FAULTS if is_possible.get(kind, True)]
