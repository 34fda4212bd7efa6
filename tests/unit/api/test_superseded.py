"""Tests of the admin API that lists superseded writes."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from kvapi.v1 import cluster_pb2
from kvnode.api.shard_admin import ShardAdmin
from kvnode.protocol.eventual.conflict import LATER_WRITE, Superseded
from kvnode.routing.shard_map import make_shard_map
from kvnode.shard.superseded import SupersededRecord
from kvnode.types import Origin
from tests.support.state_machine import Machine


async def test_long_keys_do_not_make_the_list_too_large_for_grpc() -> None:
    me = Origin("n1", 1)
    machine = Machine()
    for number in range(1, 1025):
        record = SupersededRecord(me, number, bytes(4096), number, Superseded(LATER_WRITE, 1), number)
        machine.eventual.superseded.add(record)
    unused: Any = None
    admin = ShardAdmin(
        me=me,
        replicas={0: SimpleNamespace(shard=0, machine=machine)},
        shard_map=make_shard_map({"n1": "n1:7000"}, 1, 1),
        router=unused,
        loop=unused,
        driver=unused,
        detector=unused,
        addresses=unused,
        cluster_map=unused,
        ranks=unused,
    )
    response = await admin.superseded(cluster_pb2.SupersededRequest(limit=1024))
    assert 2 * 1024 * 1024 < response.ByteSize() < 4 * 1024 * 1024
    assert (response.total, response.writes[0].revision) == (1024, 1024)
