"""`kvnode recover`: tells what going on alone would cost, and does it when the cluster's id is typed."""

from __future__ import annotations

import random
import sys
import time
from pathlib import Path

from kvapi.v1.access_pb2 import AccessRules
from kvnode.config.settings import Config
from kvnode.errors import KvnodeError, UnusableDirectory
from kvnode.membership.generation import inherited_rules
from kvnode.membership.unsafe_recovery import Survivor, examine, force_new_cluster
from kvnode.process.exit_codes import FAILED, OK, UNUSABLE_DATA, USAGE, exit_code
from kvnode.storage.directory import STORE_NAME, take
from kvnode.storage.disk import DiskFailed, OutOfSpace, RealDisk
from kvnode.storage.store import LmdbStore
from kvnode.storage.wal import Wal

LOST_LOCKS = (
    "A lock or lease that was taken in the lost time is unknown here, and its holder may count on it until its TTL ends. To "
    "rule out a second holder, wait for the longest TTL in use between stopping the old nodes and starting this one."
)


def access_advice(rules: AccessRules) -> str:
    """Return what an operator must do about the access rules of a new generation."""
    if any(user.suspended for user in rules.users):
        return (
            "Tokens are gone, and users' certificates are suspended, since rights may have been taken away in the lost time. "
            "As admin: kvctl user list, kvctl user resume, kvctl token new."
        )
    return "Tokens are gone, since revoked ones would be valid again: kvctl token new."


def recover(config: Config, confirmed: str, trust_users: bool) -> int:
    """Run the command and return its exit code. `confirmed` is the cluster's id as the operator typed it."""
    directory = Path(config.node.data_dir)
    if not directory.exists():
        print(f"kvnode: there is no data directory {directory}", file=sys.stderr)
        return UNUSABLE_DATA
    try:
        take(directory)
        disk = RealDisk(directory, config.storage.quota_bytes, 0)
        store = LmdbStore(directory / STORE_NAME, config.storage.store_size_bytes_max)
        log = Wal(disk, config.storage.segment_size_bytes)
        survivor = examine(log, store, str(directory))
        print(_price(survivor, trust_users))
        if survivor.missing:
            return FAILED
        if confirmed != survivor.cluster_id:
            print(f"Nothing was changed. To do it: kvnode recover … --yes {survivor.cluster_id}")
            return USAGE if confirmed else OK
        force_new_cluster(
            survivor, log, store, random.getrandbits(63) or 1, time.time_ns() // 1_000_000, trust_users
        )
        log.close()
        store.close()
        print(
            f"Done. Start {survivor.me} as ever; then give each other node an empty data directory, start it, and: kvctl "
            "node add NAME"
        )
        return OK
    except (KvnodeError, UnusableDirectory, DiskFailed, OutOfSpace, OSError) as error:
        print(f"kvnode: {error}", file=sys.stderr)
        return exit_code(error)


def _price(survivor: Survivor, trust_users: bool) -> str:
    """What is lost, in words."""
    me = survivor.me
    others = ", ".join(survivor.others) or "nobody"
    seen = survivor.recovered.alive_ms / 1000
    ran = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(seen)) if seen else "an unknown time"
    lines = [
        f"{me} would go on alone with what it has: {len(survivor.ends)} of {len(survivor.cluster_map.shards)} shards."
    ]
    if survivor.missing:
        numbers = ", ".join(map(str, survivor.missing))
        lines.append(
            f"Shards {numbers} have no copy here, so this cannot be done: `kvnode salvage` takes several nodes."
        )
        return "\n".join(lines)
    lines += [
        f"- It ran last at {ran}. Strong writes that were acknowledged later are lost, and of those just before it the ones "
        "that it",
        "  did not have yet. Writes that nobody was told about may appear.",
        f"- Eventual writes that only {others} held are lost.",
        f"- {others} are no members any more. Never start them with their old data directories again.",
        f"- {LOST_LOCKS}",
    ]
    if survivor.cluster_map.access.epoch:
        lines.append(f"- {access_advice(inherited_rules(survivor.cluster_map.access, trust_users))}")
    lines.append(
        "Do this only if the majority's disks are lost for good: nodes that come back with their data need nothing of it."
    )
    return "\n".join(lines)
