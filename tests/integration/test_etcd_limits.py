"""Tests a keyspace's highest limits on real nodes, through every path that stores or sends a request."""

from __future__ import annotations

import base64
import json
import random
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvapi.v1 import keyspaces_pb2, keyspaces_pb2_grpc, kv_pb2, kv_pb2_grpc
from kvcommon.keyspaces import REQUEST_SIZE_BYTES_CEILING, TXN_OPERATIONS_CEILING, prefix_of
from kvctl.playground.cluster import Playground
from kvctl.playground.files import KEYSPACE
from tests.support import harness, secured
from tests.support.cluster import STABLE_LEADERS, create_cluster, start_cluster
from tests.support.etcd import TIMEOUT_S, EtcdClient, start_etcd
from tests.support.keyspaces import ALL, put_op, range_op
from tests.support.restored import create_replacement_cluster, restore
from tests.support.secured import as_admin, certify, kvctl

CEILINGS = (f"--max-txn-ops={TXN_OPERATIONS_CEILING}", f"--max-request-bytes={REQUEST_SIZE_BYTES_CEILING}")
SETTINGS = {**harness.SMALL_STORAGE, **harness.EARLY_SNAPSHOTS, **STABLE_LEADERS}
KEY = b"large"
NATIVE_KEY = prefix_of(KEYSPACE) + KEY


def largest(seed: int) -> bytes:
    """Return a value that just fits into a small transaction."""
    return random.Random(seed).randbytes(REQUEST_SIZE_BYTES_CEILING - 100)


def text(data: bytes) -> str:
    return base64.b64encode(data).decode()


def post(address: str, path: str, members: dict[str, Any]) -> Any:
    """Call the JSON gateway."""
    request = urllib.request.Request(f"http://{address}/v3/{path}", json.dumps(members).encode())
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(
        request, timeout=TIMEOUT_S
    ) as body:
        return json.load(body)


@pytest.fixture(scope="module")
def pair() -> Iterator[Playground]:
    """Run two nodes, of which only one has a replica of the keyspace."""
    with start_cluster(2, {**SETTINGS, "cluster.replication_factor": 1}, shards=1, etcd=True) as cluster:
        kvctl(cluster, "etcd", "set", KEYSPACE, *CEILINGS)
        yield cluster


def test_largest_value_is_written_read_and_watched_at_both_nodes(pair: Playground) -> None:
    for address in pair.etcd_endpoints:
        first = int(
            post(address, "kv/put", {"key": text(KEY), "value": text(largest(0))})["header"]["revision"]
        )
        with EtcdClient(address) as etcd, etcd.stream("Watch") as watch:
            update = {
                "compare": [{"key": KEY, "target": "MOD", "mod_revision": first}],
                "success": [put_op(KEY, largest(1))],
                "failure": [range_op(key=KEY)],
            }
            assert etcd.call("Txn", **update).succeeded
            [found] = etcd.call("Txn", **update).responses[0].response_range.kvs
            assert found.value == largest(1)
            watch.send(create_request={"key": KEY, "start_revision": first + 1, "prev_kv": True})
            assert watch.receive().created
            [event] = watch.receive().events
            assert (event.prev_kv.value, event.kv.value) == (largest(0), largest(1))
        assert post(address, "kv/range", {"key": text(KEY)})["kvs"][0]["value"] == text(largest(1))


def test_native_clients_read_the_largest_value(pair: Playground) -> None:
    with EtcdClient(pair.etcd_endpoints[0]) as etcd, harness.connect_sync(pair) as kv:
        etcd.call("Put", key=KEY, value=largest(2))
        assert kv.get_many([NATIVE_KEY, "missing"])[NATIVE_KEY].value == largest(2)
        assert [item.value for item in kv.range(prefix=NATIVE_KEY)] == [largest(2)]
        with kv.watch(NATIVE_KEY, with_previous=True) as watch:
            etcd.call("Put", key=KEY, value=largest(3))
            change = watch.next(harness.CONVERGENCE_TIMEOUT_S)
        assert (change.previous.value, change.kv.value) == (largest(2), largest(3))


def test_largest_value_has_no_text_and_fits_into_any_batch(pair: Playground) -> None:
    """With its text, the event would break the stream that all watches between the two nodes share."""
    options = [("grpc.max_receive_message_length", -1)]
    for address in pair.endpoints:
        with EtcdClient(pair.etcd_endpoints[0]) as etcd, grpc.insecure_channel(address, options) as channel:
            stub = kv_pb2_grpc.KVStub(channel)
            watch = stub.Watch(iter([kv_pb2.WatchRequest(key=NATIVE_KEY, text=True)]), timeout=TIMEOUT_S)
            next(watch)
            etcd.call("Put", key=KEY, value=(value := largest(4)))
            event = next(event for response in watch for event in response.events)
            watch.cancel()
            get = {"get": {"key": NATIVE_KEY, "text": True}}
            listing = {"range": {"prefix": NATIVE_KEY, "text": True}}
            small = {"get": {"key": b"missing"}}
            got, listed = (
                stub.Batch(kv_pb2.BatchRequest(operations=[small, read, small]), timeout=TIMEOUT_S).results
                for read in (get, listing)
            )
            assert not any(result.HasField("error") for result in (*got, *listed))
            for item in (event.item, got[1].get, listed[1].range.items[0]):
                assert (item.value == value, len(item.value_text)) == (True, 0)


def test_native_port_does_not_report_a_delete_with_too_many_deleted_keys_as_refused(pair: Playground) -> None:
    """Invariant 12. The response to a compressed call is subject to the transport's size limit."""
    doomed: dict[str, Any] = {"key": b"doomed", "range_end": b"doomed" + b"9" * 1_000}
    request = keyspaces_pb2.KeyspaceRequest(keyspace=KEYSPACE, delete_range={**doomed, "prev_kv": True})
    for address in pair.endpoints:
        with EtcdClient(pair.etcd_endpoints[0]) as etcd, grpc.insecure_channel(address) as channel:
            for number in range(3):
                etcd.call("Put", key=b"doomed%d" % number, value=largest(number))
            stub: Any = keyspaces_pb2_grpc.KeyspacesStub(channel)
            with pytest.raises(grpc.RpcError) as raised:
                stub.Keyspace(request, timeout=TIMEOUT_S, compression=grpc.Compression.Gzip)
            assert etcd.call("Range", **doomed).count == 0
            assert "OUTCOME_UNKNOWN" in str(raised.value.trailing_metadata()), raised.value.details()


def test_migration_copies_a_delete_that_is_too_much_work_for_one_entry() -> None:
    with (
        start_cluster(1, SETTINGS, shards=1, etcd=True) as cluster,
        start_etcd(*CEILINGS) as source,
        EtcdClient(source) as etcd,
    ):
        kvctl(cluster, "etcd", "drop", KEYSPACE, "--yes")
        for seed in range(3):
            etcd.call("Put", key=b"%d" % seed, value=largest(seed))
        kvctl(cluster, "etcd", "follow", "--once", KEYSPACE, "--from", source)
        etcd.call("Put", key=b"before")
        etcd.call("DeleteRange", **ALL)
        etcd.call("Txn", success=[put_op(b"after"), put_op(b"last")])
        kvctl(cluster, "etcd", "promote", KEYSPACE, "--from", source)


def test_migrated_largest_value_survives_snapshot_restart_and_backup(tmp_path: Path) -> None:
    """While n3 is down, the history gets a row that has two of the largest values."""
    backup = tmp_path / "backup"
    with start_cluster(directory=tmp_path / "old", shards=1, settings=SETTINGS, etcd=True) as old:
        kvctl(old, "etcd", "drop", KEYSPACE, "--yes")
        old.kill("n3")
        with start_etcd(*CEILINGS) as source, EtcdClient(source) as etcd:
            for seed, step in enumerate((("follow", "--once"), ("promote",))):
                etcd.call("Put", key=KEY, value=largest(seed))
                kvctl(old, "etcd", *step, KEYSPACE, "--from", source)
        with EtcdClient(old.etcd_endpoints[0]) as etcd:
            etcd.call("Txn", success=[put_op(b"%d" % number) for number in range(300)])
            for _ in range(100):
                etcd.call("Put", key=b"small", value=bytes(4_000))
        old.start("n3")
        harness.await_log(old, "n3", "snapshot installed")
        with EtcdClient(old.etcd_endpoints[0]) as etcd:
            etcd.call("Put", key=KEY, value=largest(2))
        harness.await_agreement(old)
        old.kill("n3")
        old.start("n3")
        harness.await_agreement(old)
        with EtcdClient(old.etcd_endpoints[2]) as etcd:
            for seed, revision in ((1, 3), (2, 0)):
                [found] = etcd.call("Range", key=KEY, revision=revision, serializable=True).kvs
                assert found.value == largest(seed)
        kvctl(old, "backup", backup)
    restore(backup, new := create_replacement_cluster(old, "new", 1))
    with new, harness.connect_sync(new) as kv:
        assert kv.get(NATIVE_KEY, timeout=TIMEOUT_S).value == largest(2)


def test_node_with_tls_accepts_the_largest_value_of_a_migration(tmp_path: Path) -> None:
    """With TLS, the node limits the size of a message by its caller and its method."""
    cluster = create_cluster(tmp_path / "cluster", 1, 1, secured.SETTINGS, "kvwire", etcd=True)
    with as_admin(certify(cluster)), cluster, start_etcd(*CEILINGS) as source, EtcdClient(source) as etcd:
        etcd.call("Put", key=KEY, value=largest(0))
        kvctl(cluster, "etcd", "follow", "--once", KEYSPACE, "--from", source)
