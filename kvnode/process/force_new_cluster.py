"""The `kvnode force-new-cluster` command, which turns a surviving node into a one-node cluster.

It reports what would be lost, and changes the data directory only if the operator confirms with the cluster
id.
"""

from __future__ import annotations

import random
import time
from pathlib import Path

from kvapi.v1.access_pb2 import AccessRules
from kvnode.config.settings import Config
from kvnode.membership.generation import inherited_rules
from kvnode.membership.replayed_log import LOST_WRITES, describe_log_ends
from kvnode.membership.unsafe_recovery import Survivor, force_new_cluster, read_survivor
from kvnode.process.exit_codes import EXPECTED_ERRORS, FAILED, OK, UNUSABLE_DATA, USAGE, exit_code, fail
from kvnode.storage.directory import STORE_NAME, lock_data_dir
from kvnode.storage.disk import RealDisk
from kvnode.storage.store import LmdbStore
from kvnode.storage.wal import Wal

LOST_LOCKS_ADVICE = (
    "Locks and leases acquired in the lost period are unknown here, but their holders may rely on them "
    "until their TTL expires. To rule out a second holder, stop the old nodes and wait for the longest TTL "
    "in use before you start this node."
)


def access_advice(rules: AccessRules) -> str:
    """Return what an operator must do about the access rules of a new generation."""
    if any(user.suspended for user in rules.users):
        return (
            "All tokens are revoked and users' certificates are suspended, because permissions may have "
            "been withdrawn in the lost period. As admin, run: kvctl user list, kvctl user resume, kvctl "
            "token new."
        )
    return (
        "All tokens are revoked, because those revoked in the lost period would otherwise be valid again. "
        "Create new ones with: kvctl token new."
    )


def run_force_new_cluster(config: Config, confirmed: str, trust_users: bool) -> int:
    """Run the command and return its exit code. `confirmed` is the cluster id passed to --yes."""
    directory = Path(config.node.data_dir)
    if not directory.exists():
        return fail(f"the data directory {directory} does not exist", UNUSABLE_DATA)
    try:
        lock_data_dir(directory)
        disk = RealDisk(directory, config.storage.quota_bytes, 0)
        store = LmdbStore(directory / STORE_NAME, config.storage.store_size_bytes_max)
        wal = Wal(disk, config.storage.segment_size_bytes)
        survivor = read_survivor(wal, store, str(directory))
        print(_describe_losses(survivor, trust_users))
        if survivor.missing:
            return FAILED
        if confirmed != survivor.cluster_id:
            print(f"Nothing was changed. To proceed: kvnode force-new-cluster … --yes {survivor.cluster_id}")
            return USAGE if confirmed else OK
        force_new_cluster(
            survivor, wal, store, random.getrandbits(63) or 1, time.time_ns() // 1_000_000, trust_users
        )
        wal.close()
        store.close()
        print(
            f"Done. Start {survivor.me} as usual. Then start each other node with an empty data directory, "
            "and add it with: kvctl node add NAME"
        )
        return OK
    except EXPECTED_ERRORS as error:
        return fail(str(error), exit_code(error))


def _describe_losses(survivor: Survivor, trust_users: bool) -> str:
    """Return a description of what forcing a new cluster would lose."""
    me = survivor.me
    others = ", ".join(survivor.others) or "other nodes"
    lines = [
        f"{me} would become a one-node cluster. It has {len(survivor.ends)} of "
        f"{len(survivor.cluster_map.shards)} shards."
    ]
    if survivor.missing:
        numbers = ", ".join(map(str, survivor.missing))
        lines.append(
            f"Cannot proceed: this node has no replica of shards {numbers}. Use `kvnode salvage` to combine "
            "the data of several nodes."
        )
        return "\n".join(lines)
    lines += [
        *(f"- {end}" for end in describe_log_ends(me, survivor.recovered.alive_ms, survivor.shards).values()),
        f"- {LOST_WRITES}",
        *(f"- {loss}" for loss in survivor.transaction_losses),
        f"- Eventual writes that were stored only on {others} are lost.",
        f"- {others} will no longer be members. Never start them with their old data directories again.",
        f"- {LOST_LOCKS_ADVICE}",
    ]
    if survivor.cluster_map.access.epoch:
        lines.append(f"- {access_advice(inherited_rules(survivor.cluster_map.access, trust_users))}")
    lines.append(
        "Proceed only if a majority of the disks is permanently lost. Nodes that return with their data "
        "recover by themselves."
    )
    return "\n".join(lines)
