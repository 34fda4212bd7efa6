"""What a cluster's members understand of each other: protocols, log entries, records and rows have one number, the level.

A release speaks its own level and the one before, so that nodes can be restarted with the next release one after the other. All
of them speak, and write, the *cluster's* level, which stands in its map; it rises when an operator ends the upgrade, and never
falls (docs/adr/0012-levels.md).
"""

from __future__ import annotations

import os
from typing import Final

from kvnode.errors import Unsupported

EXPIRY: Final = 2
"""Keys that expire, leases, sequential keys."""
ACCESS: Final = 2
"""Users, roles and tokens in the cluster's map."""
BACKUP: Final = 2
"""Cuts, checksums of stored rows, and their repair."""
MAX_SUPPORTED: Final = EXPIRY
"""Of this release."""
MIN_SUPPORTED: Final = 1
"""Of the release before."""
TEST_NEXT_LEVEL: Final = "KVNODE_TEST_NEXT_LEVEL"
"""An environment variable that only tests set: this process is of a made-up next release, which knows a command more."""


def newest() -> int:
    """The latest level that this process understands."""
    return MAX_SUPPORTED + (os.environ.get(TEST_NEXT_LEVEL) == "1")


def is_supported(level: int) -> bool:
    """Whether this release can be a member of a cluster of that level."""
    return MIN_SUPPORTED <= level <= newest()


def require(cluster_level: int, needed: int, what: str) -> None:
    """Raises `Unsupported` unless the cluster has what these things need."""
    if cluster_level < needed:
        raise Unsupported(
            f"{what} need level {needed}, and the cluster has {cluster_level}; when all nodes run this release: kvctl node "
            "finish-upgrade"
        )
