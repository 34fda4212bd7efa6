"""The list of all mutants, and lookup by name."""

from __future__ import annotations

from . import (
    access,
    backups,
    commits,
    disks,
    elections,
    eventual,
    expiry,
    keyspaces,
    members,
    replication,
    request_path,
    requests,
    restores,
    space,
    splits,
    watches,
)
from .mutant import Mutant

MUTANTS: tuple[Mutant, ...] = (
    *elections.MUTANTS,
    *replication.MUTANTS,
    *disks.MUTANTS,
    *eventual.MUTANTS,
    *requests.MUTANTS,
    *commits.MUTANTS,
    *members.MUTANTS,
    *watches.MUTANTS,
    *expiry.MUTANTS,
    *backups.MUTANTS,
    *restores.MUTANTS,
    *access.MUTANTS,
    *request_path.MUTANTS,
    *space.MUTANTS,
    *keyspaces.MUTANTS,
    *splits.MUTANTS,
)


def find(name: str) -> Mutant:
    """Return the mutant with this name, or raise a `KeyError` that lists the valid names."""
    for mutant in MUTANTS:
        if mutant.name == name:
            return mutant
    raise KeyError(f"unknown mutant {name!r}; choose from {', '.join(mutant.name for mutant in MUTANTS)}")
