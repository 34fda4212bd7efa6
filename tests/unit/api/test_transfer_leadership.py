"""Tests of leadership transfer requests that reach a follower."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvapi.v1 import cluster_pb2
from kvnode.api.shard_admin import ShardAdmin
from kvnode.errors import KvnodeError, NoLeader, NotLeader
from kvnode.types import Origin


@pytest.mark.parametrize(
    ("leader", "error", "message"),
    [
        ("n2", NotLeader, "n1 is not the leader; send the request to n2 at n2:7401"),
        ("", NoLeader, "shard 0 has no leader known to n1"),
    ],
)
async def test_transfer_on_a_follower_names_the_leader_or_reports_none(
    leader: str, error: type[KvnodeError], message: str
) -> None:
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
        cluster_map=unused,
        ranks=unused,
    )
    with pytest.raises(error, match=message):
        await admin.transfer_leadership(cluster_pb2.TransferLeadershipRequest(shard=0))
