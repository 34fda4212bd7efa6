"""Tests the operator's procedure for eventual writes that outlive the memory of deletions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import grpc

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvnode.api.quarantine_admin import PAGE_SIZE_BYTES, PAGE_WRITES_MAX
from tests.support import harness
from tests.support.cluster import start_cluster
from tests.support.kvctl_runner import Run, run

__all__ = ["run"]

SETTINGS = {"faults.enabled": True, "eventual.tombstone_retention_s": 6}


def test_operator_is_warned_and_recovers_quarantined_writes(run: Run, tmp_path: Path) -> None:
    """kvctl is given only a node without the shard, and the writes exceed both limits of a page."""
    values = {b"{a}/small/%d" % number: b"v" for number in range(PAGE_WRITES_MAX + 1)}
    values |= {b"{a}/large/%d" % number: b"v" * PAGE_SIZE_BYTES for number in range(5)}
    file = str(tmp_path / "late.jsonl")
    with (
        start_cluster(nodes=4, shards=2, settings=SETTINGS) as cluster,
        harness.connect_sync(cluster) as client,
    ):
        client.put("{a}deleted", "1")
        location = client.locate("{a}")
        (outsider,) = set(cluster.endpoints) - set(location.replicas)
        absent = next(node for node in cluster.nodes if node.address not in (outsider, location.leader))

        def kvctl(*arguments: str) -> Any:
            result = run(*arguments, "-e", outsider, "-o", "json")
            assert result.out, result.err
            return result.json

        def await_warning(text: str) -> None:
            harness.until(lambda: text in str(kvctl("health")["warnings"]), what=text)

        kvctl("fault", "partition", absent.name)
        with grpc.insecure_channel(absent.address) as channel:
            for key, value in values.items():
                put = kv_pb2.PutRequest(
                    key=key, value=value, ttl_ms=600_000, consistency=kv_pb2.CONSISTENCY_EVENTUAL
                )
                kv_pb2_grpc.KVStub(channel).Put(put, timeout=30)
        client.delete("{a}deleted")
        await_warning("% used")
        await_warning(f"for {absent.name} in shard {location.shard} is exhausted")

        kvctl("fault", "heal")
        await_warning(f"holds {len(values):,} eventual writes")
        assert client.count(prefix="{a}") == 0

        assert kvctl("quarantine", "export", file)["keys"] == len(values)
        kvctl("import", file)
        items = list(client.range(prefix="{a}"))
        assert {item.key: item.value for item in items} == values
        assert all(0 < (item.ttl_remaining or 0) < 597 for item in items)

        assert kvctl("quarantine", "discard", "--yes") == {"discarded": len(values)}
        harness.until(lambda: (found := kvctl("health"))["healthy"] and not found["warnings"], what="health")
        harness.await_agreement(cluster)
