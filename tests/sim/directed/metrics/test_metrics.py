"""Tests the names, labels and values of a node's metrics, read back with Prometheus's own parser."""

from __future__ import annotations

import asyncio
import math

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.codec.messages import ResolveRequest
from kvnode.metrics.definitions import DURATION_BOUNDS_US, FAMILIES, UNITS
from kvnode.runtime.request_context import RequestContext
from kvnode.server import build_metrics
from tests.sim.directed.metrics.exposition import (
    EVENTUAL,
    FakeRecorder,
    exposed,
    histogram,
    metrics_of,
    parsed,
    value,
)
from tests.support.in_memory_cluster import EPOCH_MS, SHARDS, InMemoryCluster, on_in_memory_cluster
from tests.support.node_services import dispatch

LABELS = {
    "shard": {str(shard) for shard in range(SHARDS)},
    "peer": {"n1", "n2", "n3"},
    "state": {"ACTIVE", "INACTIVE", "RECOVERING", "FAILED"},
    "operation": {"put", "get"},
    "consistency": {"strong", "eventual"},
    "outcome": {"OK", "NO_LEADER", "ok", "failed"},
    "stage": {"wal_write"},
    "queue": {
        "proposals",
        "reads",
        "locks",
        "eventual",
        "eventual_bytes",
        "requests",
        "writes",
        "forwards",
        "leader",
        "transactions",
        "proposed_bytes",
    },
    "limit": {"streams", "memory"},
    "node": {"n1"},
    "cluster": {"unit"},
    "transport": {"kvwire"},
}
"""The allowed values of each label in these tests. A label that is not listed may have any value."""


@on_in_memory_cluster
async def test_leader_exposes_exactly_the_defined_metric_families(nodes: InMemoryCluster) -> None:
    node = nodes.leader(0)
    await nodes.until(
        lambda: all(replica.staleness(nodes.loop.time()) is not None for replica in node.replicas.values())
    )
    shown = exposed(metrics_of(node).read())
    assert [name for name in shown if name.startswith("kvnode_")] == [family.name for family in FAMILIES]
    assert {
        "process_cpu_seconds",
        "process_resident_memory_bytes",
        "process_open_fds",
        "python_gc_collections",
    } <= shown.keys()


@on_in_memory_cluster
async def test_metrics_follow_prometheus_conventions(nodes: InMemoryCluster) -> None:
    """Each family has its unit at the end of its name, the suffixes of its type, and a help text."""
    shown = exposed(metrics_of(nodes.leader(0)).read())
    for family in FAMILIES:
        metric = shown[family.name]
        assert (metric.type, metric.documentation, metric.unit) == (family.kind, family.help, family.unit)
        assert family.help.endswith(".")
        assert not family.name.endswith(("_total", "_info", "_count", "_sum", "_bucket"))
        assert not any(f"_{unit}_" in family.name for unit in UNITS), f"{family.name}: the unit must be last"
        suffixes = {"counter": ("_total",), "histogram": ("_bucket", "_count", "_sum"), "info": ("_info",)}
        names = {sample.name for sample in metric.samples}
        assert names == {family.name + suffix for suffix in suffixes.get(family.kind, ("",))}


@on_in_memory_cluster
async def test_labels_have_low_cardinality_and_never_contain_keys(nodes: InMemoryCluster) -> None:
    """No label value comes from a client, so the number of series is bounded."""
    for number in range(40):
        await nodes.put(b"secret-%d" % number)
        await nodes.put(b"secret-%d" % number, consistency=EVENTUAL)
    before = exposed(metrics_of(nodes.nodes["n1"]).read())
    for family in before.values():
        for sample in family.samples:
            for label, shown in sample.labels.items():
                assert label not in LABELS or shown in LABELS[label], f"{sample.name}: {label}={shown}"
                assert "secret" not in shown
    count = sum(len(family.samples) for family in before.values())
    assert count < 500
    await nodes.put(b"secret-more")
    assert (
        sum(len(family.samples) for family in exposed(metrics_of(nodes.nodes["n1"]).read()).values()) == count
    )


@on_in_memory_cluster
async def test_histograms_are_cumulative_and_in_seconds(nodes: InMemoryCluster) -> None:
    """The +Inf bucket equals the count, and the sum is in the family's unit."""
    shown = exposed(metrics_of(nodes.nodes["n1"]).read())
    for family in FAMILIES:
        if family.kind != "histogram":
            continue
        series: dict[tuple[str, ...], list[tuple[float, float]]] = {}
        for sample in shown[family.name].samples:
            if sample.name.endswith("_bucket"):
                labels = tuple(sample.labels[label] for label in family.labels)
                series.setdefault(labels, []).append((float(sample.labels["le"]), sample.value))
        for labels, buckets in series.items():
            named = dict(zip(family.labels, labels, strict=True))
            assert [bound for bound, _ in buckets] == [*(b / family.divisor for b in family.bounds), math.inf]
            counts = [count for _, count in buckets]
            assert counts == sorted(counts)
            assert counts[-1] == value(shown, f"{family.name}_count", **named)
    put = {"operation": "put", "consistency": "strong"}
    assert value(shown, "kvnode_request_duration_seconds_sum", **put) == 0.0739
    within = {
        bound: value(shown, "kvnode_request_duration_seconds_bucket", le=bound, **put)
        for bound in ("0.0005", "0.001")
    }
    assert within == {"0.0005": 0, "0.001": 1}
    assert value(shown, "kvnode_request_duration_seconds_bucket", le="0.1", **put) == 3
    assert value(shown, "kvnode_wal_batch_records_bucket", le="4.0") == 2
    assert value(shown, "kvnode_wal_records_total") == 204


@on_in_memory_cluster
async def test_requests_are_counted_by_operation_consistency_and_outcome(nodes: InMemoryCluster) -> None:
    shown = exposed(metrics_of(nodes.nodes["n1"]).read())
    put = {"operation": "put", "consistency": "strong"}
    assert value(shown, "kvnode_requests_total", outcome="OK", **put) == 2
    assert value(shown, "kvnode_requests_total", outcome="NO_LEADER", **put) == 1
    assert value(shown, "kvnode_request_stage_duration_seconds_count", stage="wal_write", **put) == 3


@on_in_memory_cluster
async def test_unknown_consistency_values_share_one_series(nodes: InMemoryCluster) -> None:
    """Protobuf enums are open, so a client may send any number. All unknown ones count as unspecified."""
    recorded = FakeRecorder()
    metrics = metrics_of(nodes.nodes["n1"], recorded)
    for consistency in (0, 77, 78):
        recorded.outcomes["put", consistency, "INVALID_ARGUMENT"] = 5  # type: ignore[index]
        recorded.latency["put", consistency, ""] = histogram(10, 20)  # type: ignore[index]
    shown = exposed(metrics.read())
    assert value(shown, "kvnode_requests_total", consistency="unspecified") == 15
    assert value(shown, "kvnode_request_duration_seconds_count", consistency="unspecified") == 6
    assert recorded.latency["put", 0, ""].count == 2  # type: ignore[index]


@on_in_memory_cluster
async def test_grpc_metrics_are_omitted_without_a_server(nodes: InMemoryCluster) -> None:
    """A quantity that is not measured has no series, because a zero would be wrong."""
    shown = exposed(build_metrics(nodes.nodes["n1"]).read())
    assert "kvnode_grpc_calls" not in shown
    assert "kvnode_shard_leader" in shown


@on_in_memory_cluster
async def test_replication_metrics_agree_across_nodes(nodes: InMemoryCluster) -> None:
    """Each shard has one leader, which counts the election that it won. A write advances the commit index."""
    shown = {name: exposed(metrics_of(node).read()) for name, node in nodes.nodes.items()}
    for shard in map(str, range(SHARDS)):
        leads = {name for name in shown if value(shown[name], "kvnode_shard_leader", shard=shard)}
        assert leads == {nodes.leader(int(shard)).me.node}
        won = {name for name in shown if value(shown[name], "kvnode_elections_won_total", shard=shard)}
        assert leads <= won
        begun = {name: value(shown[name], "kvnode_elections_started_total", shard=shard) for name in won}
        assert all(
            begun[name] >= value(shown[name], "kvnode_elections_won_total", shard=shard) for name in won
        )
        assert all(
            value(families, "kvnode_shard_leader_known", shard=shard) == 1 for families in shown.values()
        )
        assert all(value(families, "kvnode_shard_term", shard=shard) >= 1 for families in shown.values())
    shard = nodes.nodes["n1"].core.shard_map.shard_of(b"k")
    leader = nodes.leader(shard)
    before = value(exposed(metrics_of(leader).read()), "kvnode_shard_commit_index", shard=str(shard))
    await nodes.put(b"k")
    after = exposed(metrics_of(leader).read())
    assert value(after, "kvnode_shard_commit_index", shard=str(shard)) == before + 1
    assert value(after, "kvnode_shard_apply_lag_entries", shard=str(shard)) == 0
    assert value(after, "kvnode_shard_keys", shard=str(shard)) == 1
    assert value(after, "kvnode_memtable_size_bytes") > 0


@on_in_memory_cluster
async def test_partitioned_leader_reports_queued_writes_lag_and_failed_peers(nodes: InMemoryCluster) -> None:
    shard = nodes.nodes["n1"].core.shard_map.shard_of(b"k")
    leader = nodes.leader(shard)
    name = leader.me.node
    now = nodes.loop.time()
    nodes.cut_off = {name}
    writes = [asyncio.ensure_future(nodes.put(b"k", at=name)) for _ in range(5)]
    await nodes.until(lambda: len(leader.replicas[shard].proposals) == 5)
    shown = exposed(metrics_of(leader).read())
    assert value(shown, "kvnode_queue_length", queue="proposals") == 5
    assert value(shown, "kvnode_queue_fill_ratio", queue="proposals") == 5 / limits.PROPOSALS_PER_SHARD_MAX
    assert value(shown, "kvnode_proposed_bytes") == leader.storage.space.log.proposed_bytes() > 0
    peer = next(other for other in nodes.nodes if other != name)
    assert value(shown, "kvnode_replication_lag_entries", shard=str(shard), peer=peer) == 5
    await nodes.until(lambda: nodes.loop.time() > now + 4)
    shown = exposed(metrics_of(leader).read())
    assert value(shown, "kvnode_peer_last_heard_seconds", peer=peer) > 3
    assert value(shown, "kvnode_peer_phi", peer=peer) > 5
    assert value(shown, "kvnode_peer_suspected", peer=peer) == 1
    assert value(shown, "kvnode_peer_state", peer=peer, state="FAILED") == 1
    assert value(shown, "kvnode_peer_state", peer=peer, state="ACTIVE") == 0
    nodes.cut_off = set()
    await asyncio.gather(*writes, return_exceptions=True)


@on_in_memory_cluster
async def test_full_disk_is_reported_as_out_of_space_and_recovering(nodes: InMemoryCluster) -> None:
    node = nodes.nodes["n1"]
    assert value(exposed(metrics_of(node).read()), "kvnode_node_state", state="ACTIVE") == 1
    node.storage.driver.set_out_of_space(True)
    shown = exposed(metrics_of(node).read())
    assert value(shown, "kvnode_out_of_space") == 1
    assert value(shown, "kvnode_node_state", state="ACTIVE") == 0
    assert value(shown, "kvnode_node_state", state="RECOVERING") == 1
    node.storage.driver.set_out_of_space(False)


@on_in_memory_cluster
async def test_clock_metrics_report_peer_timestamps_that_are_ahead(nodes: InMemoryCluster) -> None:
    """A timestamp within the skew limit advances the HLC. One beyond the limit is only counted."""
    node = nodes.nodes["n1"]
    wall_ms = node.env.wall_ms()
    node.peers.headers.observe(wall_ms + 300 << 16)
    node.peers.headers.observe(wall_ms + 9_000 << 16)
    shown = exposed(metrics_of(node).read())
    assert value(shown, "kvnode_clock_ahead_seconds") == 0.3
    assert value(shown, "kvnode_clock_skew_max_seconds") == 9
    assert value(shown, "kvnode_clock_rejected_total") == 1
    assert wall_ms > EPOCH_MS


@on_in_memory_cluster
async def test_transaction_locks_are_counted_on_the_shard_leader(nodes: InMemoryCluster) -> None:
    """An unresolved transaction keeps its locks, and its reported age grows."""
    shard_map = nodes.nodes["n1"].core.shard_map
    keys = {shard_map.shard_of(key): key for key in (b"k%d" % number for number in range(40))}
    first = keys[0]
    second = keys[1]
    leaders = nodes.leader(0).serving.two_phase.coordinators.leaders
    send = leaders.send
    leaders.send = lambda node, request, *rest: (
        nodes.loop.create_future() if isinstance(request, ResolveRequest) else send(node, request, *rest)
    )
    operations = [
        kv_pb2.BatchOperation(put=kv_pb2.PutRequest(key=key, value=b"v")) for key in (first, second)
    ]
    await dispatch(
        nodes.nodes["n1"].kv, kv_pb2.TxnRequest(then=operations), RequestContext(nodes.loop.time() + 5.0)
    )
    await nodes.until(lambda: bool(nodes.leader(0).replicas[0].machine.transactions.unresolved_commits))
    shown = {name: exposed(metrics_of(node).read()) for name, node in nodes.nodes.items()}
    held = {name: value(families, "kvnode_transactions_prepared") for name, families in shown.items()}
    assert sum(held.values()) == 1  # The decision has already resolved the anchor shard's part.
    holder = next(name for name, count in held.items() if count)
    assert value(shown[holder], "kvnode_txn_locks") == 1
    started = nodes.loop.time()
    await nodes.until(lambda: nodes.loop.time() > started + 0.5)
    assert value(exposed(metrics_of(nodes.nodes[holder]).read()), "kvnode_transaction_oldest_seconds") > 0.4


@on_in_memory_cluster
async def test_flushes_and_superseded_writes_are_counted(nodes: InMemoryCluster) -> None:
    """An eventual write that loses to a strong write counts as superseded on every replica."""
    node = nodes.nodes["n1"]
    shard = node.core.shard_map.shard_of(b"k")
    leader = nodes.leader(shard).me.node
    follower = next(name for name in nodes.nodes if name != leader)
    nodes.cut_off = {follower}
    await nodes.put(b"k", consistency=EVENTUAL, at=follower)
    await nodes.put(b"k", at=leader)
    nodes.cut_off = set()
    await nodes.until(
        lambda: all(
            member.replicas[shard].machine.eventual.superseded.total == 1 for member in nodes.nodes.values()
        )
    )
    assert await node.storage.flusher.flush()
    shown = exposed(metrics_of(node).read())
    assert value(shown, "kvnode_superseded_writes_total", shard=str(shard)) == 1
    assert value(shown, "kvnode_flush_duration_seconds_count") == 1
    assert value(shown, "kvnode_memtable_size_bytes") == 0


@on_in_memory_cluster
async def test_snapshots_are_counted_on_sender_and_receiver(nodes: InMemoryCluster) -> None:
    """The follower is partitioned until the leader has compacted the entries that it needs."""
    shard = nodes.nodes["n1"].core.shard_map.shard_of(b"k")
    leader = nodes.leader(shard)
    follower = next(node for node in nodes.nodes.values() if node is not leader)
    nodes.cut_off = {follower.me.node}
    for _ in range(5):
        await nodes.put(b"k", at=leader.me.node)
    assert await leader.storage.flusher.flush()
    nodes.cut_off = set()
    target_index = leader.replicas[shard].applied
    await nodes.until(
        lambda: follower.replicas[shard].applied >= target_index and not follower.replicas[shard].installing
    )
    await nodes.until(lambda: leader.peers.snapshots.sent > 0)
    sent = exposed(metrics_of(leader).read())
    installed = exposed(metrics_of(follower).read())
    assert value(sent, "kvnode_snapshots_sent_total", outcome="ok") >= 1
    assert value(sent, "kvnode_snapshots_installed_total", outcome="ok") == 0
    assert value(installed, "kvnode_snapshots_installed_total", outcome="ok") >= 1
    assert value(installed, "kvnode_snapshots_sent_total", outcome="ok") == 0


@on_in_memory_cluster
async def test_collected_samples_do_not_change_afterwards(nodes: InMemoryCluster) -> None:
    """The samples are copies, so another thread can render them later."""
    recorded = FakeRecorder()
    metrics = metrics_of(nodes.nodes["n1"], recorded)
    samples = metrics.read()
    recorded.latency["get", EVENTUAL, ""].record(50)
    shown = exposed(samples)
    assert value(shown, "kvnode_request_duration_seconds_count", operation="get") == 1
    assert value(exposed(metrics.read()), "kvnode_request_duration_seconds_count", operation="get") == 2


@on_in_memory_cluster
async def test_metrics_text_is_openmetrics_with_the_values_at_call_time(
    nodes: InMemoryCluster,
) -> None:
    """`Cluster.Stats` returns this text, which another thread renders after the values are collected."""
    metrics = metrics_of(nodes.nodes["n1"])
    rendering = asyncio.ensure_future(metrics.text())
    await asyncio.sleep(0)
    nodes.nodes["n1"].storage.driver.set_out_of_space(True)
    text = await rendering
    nodes.nodes["n1"].storage.driver.set_out_of_space(False)
    assert text.endswith("# EOF\n")
    assert value(parsed(text), "kvnode_out_of_space") == 0
    assert value(parsed(text), "kvnode_node_info", node="n1") == 1


def test_duration_buckets_increase_up_to_the_default_timeout() -> None:
    assert list(DURATION_BOUNDS_US) == sorted(set(DURATION_BOUNDS_US))
    assert (DURATION_BOUNDS_US[0], DURATION_BOUNDS_US[-1]) == (
        100,
        limits.REQUEST_TIMEOUT_S_DEFAULT * 1_000_000,
    )
