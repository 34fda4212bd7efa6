"""Tests the count of each user's leases, on which the reserve of invariant 39 depends."""

from __future__ import annotations

from kvnode.shard.leases import Leases, lease_id


def test_each_active_lease_counts_once_for_its_owner_also_after_a_restart() -> None:
    leases = Leases([])
    kept, ended, other = (lease_id(0, index, 0, owner) for index, owner in enumerate((7, 7, 8)))
    for lease in (kept, ended, other, kept):  # The promotion of a keyspace grants its leases again.
        leases.grant(lease, 5_000, 0)
    for _ in range(2):
        leases.end(ended, 1)
    loaded = Leases([row for _, row in leases.rows_due() if row])
    for each in (leases, loaded):
        assert [each.held_by(owner) for owner in (7, 8, 9)] == [1, 1, 0]
