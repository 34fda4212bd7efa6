"""What a leader's heartbeat says of itself."""

from __future__ import annotations

from dataclasses import replace

from kvclient import AsyncClient
from tests.sim.stand import Stand, on_a_stand


@on_a_stand(shards=1)
async def test_leader_that_takes_a_lease_never_releases_its_followers(stand: Stand, kv: AsyncClient) -> None:
    """They could elect another while it still serves reads."""
    replica = stand.node("n1").replicas[0]
    for has_lease in (True, False):
        replica.raft.settings = replace(replica.raft.settings, leader_lease=has_lease)
        assert replica.lead("n2", stand.loop.now).without_lease != has_lease
