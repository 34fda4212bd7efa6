"""Handing a shard over, asked of a node that cannot."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import cluster_pb2
from kvnode.api.shard_admin import ShardAdmin
from kvnode.errors import KvnodeError, NoLeader, NotLeader
from kvnode.types import Origin


@pytest.mark.parametrize(
    ("leader", "error", "said"),
    [
        ("n2", NotLeader, "n1 is not the leader; send the request to n2 at n2:7401"),
        ("", NoLeader, "shard 0 has no leader known to n1"),
    ],
)
async def test_transfer_asked_of_a_follower_names_the_leader_or_says_that_there_is_none(
    leader: str, error: type[KvnodeError], said: str
) -> None:
    """Without a majority there is nobody else to ask."""
    unused: Any = None
    admin = ShardAdmin(
        me=Origin("n1", 1),
        replicas={0: SimpleNamespace(is_leader=False)},
        router=SimpleNamespace(leader_of=lambda shard: leader),
        shard_map=SimpleNamespace(shards=1, address=lambda name: f"{name}:7401"),
        loop=unused,
        driver=unused,
        detector=unused,
        addresses=unused,
    )
    with pytest.raises(error, match=said):
        await admin.transfer_leadership(cluster_pb2.TransferLeadershipRequest(shard=0))
