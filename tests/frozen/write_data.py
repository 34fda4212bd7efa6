"""Write the data directories of three nodes, a backup, and their contents. See tests/frozen/README.md."""

from __future__ import annotations

import base64
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
import urllib.request
from pathlib import Path
from typing import Any

import grpc

import kvclient
from kvapi.v1.access_pb2 import ListAccessRequest
from kvapi.v1.access_pb2_grpc import AccessStub
from kvapi.v1.kv_pb2 import GrantRequest
from kvapi.v1.kv_pb2_grpc import KVStub
from kvctl.playground.cluster import Playground, free_base_port
from tests.support.splitting import split

SHARDS = 2
"""The final number of shards. Since version 5, the cluster begins with one shard and is split."""
DAY_S = 86_400
SETTINGS = {
    "storage.segment_size_bytes": 1 << 20,
    "storage.log_size_bytes": 1 << 20,
    "storage.ballast_size_bytes": 0,
}
PENDING = (b"pending/flushed", b"pending/logged")
"""The keys of two eventual writes that only n1 has. Each has its key as its value."""
SPLIT_LEASE_KEYS = [f"split-lease/{number}" for number in range(4)]
"""The keys of one lease from before the split. Each child has some of them."""
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}


def _kvctl(cluster: Playground, *arguments: str) -> None:
    command = [sys.executable, "-P", "-m", "kvctl", "--endpoints", cluster.endpoints[0], *arguments]
    subprocess.run(command, stdout=subprocess.DEVNULL, check=True, timeout=90)


def etcd(cluster: Playground, method: str, **request: Any) -> Any:
    """Call etcd's API in JSON."""
    url = f"http://{cluster.etcd_endpoints[0]}/v3/{method}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(url, json.dumps(request).encode(), timeout=60) as response:
        return json.load(response)


def contents(cluster: Playground) -> dict[str, Any]:
    """Return everything that both a restart and a restore must keep."""
    with kvclient.connect_sync(f"{cluster.uri}?timeout=60") as kv:
        keys = {
            item.key.hex(): [
                item.value.hex(),
                item.revision,
                item.create_revision,
                item.version,
                item.ttl_remaining is not None,
            ]
            for item in kv.range(prefix="")
            if item.key not in PENDING
        }
    with grpc.insecure_channel(cluster.endpoints[0]) as channel:
        access = AccessStub(channel).ListAccess(ListAccessRequest(), timeout=60).rules
    return {
        "keys": keys,
        "etcd keys": etcd(cluster, "kv/range", **ALL_KEYS)["kvs"],
        "etcd leases": sorted(lease["ID"] for lease in etcd(cluster, "lease/leases")["leases"]),
        "roles": [[role.name, [prefix.hex() for prefix in role.read]] for role in access.roles],
        "users": [[user.name, *user.roles] for user in access.users],
    }


def _grant(cluster: Playground, key: str) -> int:
    """Grant a lease in a key's shard. A lease of the SDK would end when its client is closed."""
    with grpc.insecure_channel(cluster.endpoints[0]) as channel:
        return int(KVStub(channel).Grant(GrantRequest(ttl_ms=DAY_S * 1000, key_text=key), timeout=60).lease)


def _write_everything(cluster: Playground, prefix: str, etcd_lease: int) -> None:
    with kvclient.connect_sync(f"{cluster.uri}?timeout=60") as kv:
        for value in ("first", "second"):
            kv.put(f"{prefix}/plain", value)
        kv.put(f"{prefix}/binary".encode() + b"\0\xff", bytes(range(256)))
        kv.put(f"{prefix}/long/".ljust(4096, "k"), "")
        kv.put(f"{prefix}/large", bytes(5_000))
        kv.put(f"{prefix}/expiring", "soon", ttl=DAY_S)
        kv.put(f"{prefix}/{{queue}}/", "job", sequential=True)
        kv.put(f"{prefix}/leased", "held", lease=_grant(cluster, f"{prefix}/leased"))
        kv.put(f"{prefix}/deleted", "gone")
        kv.delete(f"{prefix}/deleted")
        kv.put(f"{prefix}/eventual", "later", consistency="eventual")
        kv.increment("counter", consistency="eventual")
        with kv.transaction() as transaction:
            for number in range(6):
                transaction.put(f"{prefix}/account/{number}", "10")
    etcd(cluster, "lease/grant", ID=etcd_lease, TTL=DAY_S)
    for name, lease in (("plain", 0), ("plain", 0), ("leased", etcd_lease)):
        key = base64.b64encode(f"{prefix}/{name}".encode()).decode()
        etcd(cluster, "kv/put", key=key, value=key, lease=lease)
    _kvctl(cluster, "role", "set", prefix, "--read", prefix)
    _kvctl(cluster, "user", "set", f"{prefix}-user", prefix)


def _split_with_lease(cluster: Playground) -> int:
    """Split the cluster, and return the id of the lease that `SPLIT_LEASE_KEYS` have."""
    lease = _grant(cluster, SPLIT_LEASE_KEYS[0])
    with kvclient.connect_sync(f"{cluster.uri}?timeout=60") as kv:
        for key in SPLIT_LEASE_KEYS:
            kv.put(key, "held", lease=lease)
    split(cluster, SHARDS)
    return lease


def _leave_pending_writes(cluster: Playground) -> None:
    """Kill all nodes. The recent writes of n2 and n3, and the second pending one, are then only in a WAL."""
    cluster.kill("n2")
    cluster.kill("n3")
    for key in PENDING:
        cluster.stop("n1")
        cluster.start("n1")
        with kvclient.connect_sync(f"kv://{cluster.endpoints[0]}?timeout=60") as kv:
            kv.put(key, key, consistency="eventual")
    cluster.kill("n1")


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0, deep=False)


def main(target: Path) -> None:
    with (
        tempfile.TemporaryDirectory() as root,
        Playground.create(root, 3, free_base_port(6), shards=1, settings=SETTINGS, etcd=True) as cluster,
    ):
        cluster.create_keyspace()
        _write_everything(cluster, "flushed", 1)
        lease = _split_with_lease(cluster)
        cluster.down()
        cluster.up()
        _write_everything(cluster, "logged", 2)
        expected = {"cluster": cluster.cluster_id, "split lease": lease, "contents": contents(cluster)}
        (target / "backup.kvb").unlink(missing_ok=True)
        _kvctl(cluster, "backup", str(target / "backup.kvb"))
        _leave_pending_writes(cluster)
        with tarfile.open(target / "data.tar.xz", "w:xz") as archive:
            for node in cluster.nodes:
                archive.add(node.data_path, node.name, filter=_anonymous)
        shutil.copyfile(cluster.node("n1").data_path / "FORMAT", target / "FORMAT")
    (target / "contents.json").write_text(json.dumps(expected, separators=(",", ":")) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
