"""Write a frozen data directory, a backup of it, and their expected contents. See tests/frozen/README.md.

The script uses only the SDK and the commands, so that it also runs with the sources of an earlier release.
"""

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

import kvclient
from kvctl.playground.cluster import Playground, free_base_port

SHARDS = 2
DAY_S = 86_400
SETTINGS = {"storage.segment_size_bytes": 1 << 20, "storage.ballast_size_bytes": 0}
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}


def kvctl(cluster: Playground, *arguments: str) -> str:
    """Run kvctl, and return its output."""
    command = [sys.executable, "-P", "-m", "kvctl", "--endpoints", cluster.endpoints[0], *arguments]
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=90).stdout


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
            item.key.hex(): [item.value.hex(), item.revision, item.create_revision, item.version, item.ttl is not None]
            for item in kv.range(prefix="")
        }
    return {
        "keys": keys,
        "etcd keys": etcd(cluster, "kv/range", **ALL_KEYS)["kvs"],
        "etcd leases": sorted(lease["ID"] for lease in etcd(cluster, "lease/leases")["leases"]),
        "roles": json.loads(kvctl(cluster, "--json", "role", "list")),
        "users": [[user["name"], user["roles"]] for user in json.loads(kvctl(cluster, "--json", "user", "list"))],
    }


def _write_everything(cluster: Playground, prefix: str, etcd_lease: int) -> None:
    with kvclient.connect_sync(f"{cluster.uri}?timeout=60") as kv:
        for value in ("first", "second"):
            kv.put(f"{prefix}/plain", value)
        kv.put(f"{prefix}/binary".encode() + b"\0\xff", bytes(range(256)))
        kv.put(f"{prefix}/long/".ljust(4096, "k"), "")
        kv.put(f"{prefix}/large", bytes(5_000))
        kv.put(f"{prefix}/expiring", "soon", ttl=DAY_S)
        kv.put(f"{prefix}/queue/", "job", sequential=True)
        lease = kv.lease(DAY_S).__enter__()  # Leaving the block would revoke it.
        kv.put(f"{prefix}/leased", "held", lease=lease)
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
    kvctl(cluster, "role", "set", prefix, "--read", prefix)
    kvctl(cluster, "user", "set", f"{prefix}-user", "--role", prefix)


def _anonymous(member: tarfile.TarInfo) -> tarfile.TarInfo:
    return member.replace(uid=0, gid=0, uname="", gname="", mtime=0)


def main(target: Path) -> None:
    with tempfile.TemporaryDirectory() as root:
        Playground.create(root, 1, free_base_port(2), shards=SHARDS, settings=SETTINGS, etcd=True)
        with Playground(root) as cluster:
            cluster.create_keyspace()
            _write_everything(cluster, "flushed", 1)
            cluster.stop("n1")
            cluster.up()
            _write_everything(cluster, "logged", 2)
            expected = {"cluster": cluster.cluster_id, **contents(cluster)}
            (target / "backup.kvb").unlink(missing_ok=True)
            kvctl(cluster, "backup", str(target / "backup.kvb"))
            cluster.kill("n1")  # The second half of the writes is then only in the WAL.
            data = cluster.node("n1").data_path
            with tarfile.open(target / "data.tar.xz", "w:xz") as archive:
                archive.add(data, "data", filter=_anonymous)
            shutil.copyfile(data / "FORMAT", target / "FORMAT")
    (target / "contents.json").write_text(json.dumps(expected, separators=(",", ":")) + "\n")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
