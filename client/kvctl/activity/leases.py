"""Lists the first live leases."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvclient import Client, LeaseStatus


@dataclass(frozen=True, slots=True)
class Leases:
    """Live leases in the order of their ids."""

    leases: tuple[LeaseStatus, ...]
    has_more: bool


def fetch_leases(client: Client, limit: int = 100) -> Leases:
    """Return up to `limit` leases.

    Raises:
        KvError: The caller may not read every key, or a shard has no leader. Only leaders know lease time.
    """
    found = tuple(islice(client.list_leases(), limit + 1))
    return Leases(found[:limit], len(found) > limit)
