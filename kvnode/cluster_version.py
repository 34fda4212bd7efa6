"""The range of cluster versions that this release supports.

The cluster version is one number that covers peer protocols, log entries, WAL records and stored rows. Each
release also supports the version of the release before it, which allows rolling upgrades. All nodes speak and
write the version in the cluster map. That version rises when an operator runs `kvctl node finish-upgrade`,
and it never falls (docs/adr/0012-cluster-versions.md).
"""

from __future__ import annotations

from typing import Final

MIN_SUPPORTED: Final = 1
MAX_SUPPORTED: Final = 1


def newest() -> int:
    """Return the highest cluster version that this process supports."""
    # Upgrade tests replace this function to simulate the next release, so this module must not be compiled.
    return MAX_SUPPORTED


def is_supported(version: int) -> bool:
    """Return True if this release can be a member of a cluster with the given version."""
    return MIN_SUPPORTED <= version <= newest()
