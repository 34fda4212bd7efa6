"""Lists the latest eventual writes that had no effect."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial

from kvapi.v1 import cluster_pb2, cluster_pb2_grpc, kv_pb2
from kvcommon.namespaces import key_in
from kvctl.cli.errors import usage
from kvctl.cli.format import HLC_COUNTER_BITS, enum_name
from kvctl.remote.admin import Admin

SEARCHED_WRITES = 1_000
"""The latest writes of each shard that are searched for those of a namespace. Nodes cannot filter them."""


@dataclass(frozen=True, slots=True, kw_only=True)
class SupersededWrite:
    """An eventual write that had no effect."""

    operation_id: str
    key: bytes
    revision: int
    reason: str
    """The name of a `SupersededReason`, such as "STRONG_WRITE"."""
    superseded_by: int
    """The revision of the write that won, or 0 if it is no longer known."""
    shard: int
    hlc: int

    @property
    def written_ms(self) -> int:
        """The time of the write in Unix milliseconds."""
        return self.hlc >> HLC_COUNTER_BITS


@dataclass(frozen=True, slots=True)
class Superseded:
    """The superseded writes of the shards that have responded."""

    total: int
    """Their number in all namespaces since the shards were created."""
    writes: tuple[SupersededWrite, ...]
    """The latest ones, newest first."""
    missing_shards: tuple[int, ...]
    """The shards of which no replica has responded."""


def fetch_superseded(
    admin: Admin, limit: int = 100, shard: int | None = None, namespace: bytes = b""
) -> Superseded:
    """Return up to `limit` writes of one shard, or of all shards, to the keys of a namespace.

    Raises:
        CliError: The shard does not exist, the caller may not read every key, or no node has responded.
    """
    shard_map = admin.topology()
    if shard is not None and shard >= len(shard_map.shards):
        raise usage(f"there is no shard {shard}", f"the shards are 0 to {len(shard_map.shards) - 1}")
    addresses = {member.name: member.address for member in shard_map.members}
    given = admin.endpoints
    silent: set[str] = set()
    total = 0
    writes: list[cluster_pb2.SupersededWrite] = []
    missing = []
    for placement in shard_map.shards:
        if shard not in (None, placement.shard):
            continue
        # Query one replica per shard to avoid duplicates. The leader has the latest records.
        admin.prefer_leader(shard_map, placement.shard)
        # A frozen node would otherwise use up the timeout again for each of its shards.
        admin.endpoints.sort(key=silent.__contains__)
        request = cluster_pb2.SupersededRequest(
            shard=placement.shard, limit=max(limit, SEARCHED_WRITES) if namespace else limit
        )
        address, response = admin.any(partial(_call, request))
        silent.update(admin.endpoints[: admin.endpoints.index(address)])
        # A node without a replica of the shard responds with an empty list.
        replicas = [addresses.get(name) for name in placement.replicas]
        if address in addresses.values() and address not in replicas:
            missing.append(placement.shard)
        total += response.total
        writes += (write for write in response.writes if key_in(namespace, write.key))
    admin.endpoints = given
    latest = sorted(writes, key=lambda write: -write.hlc)[:limit]
    return Superseded(total, tuple(_write_of(write, namespace) for write in latest), tuple(missing))


def _call(
    request: cluster_pb2.SupersededRequest, stub: cluster_pb2_grpc.ClusterStub, timeout_s: float
) -> cluster_pb2.SupersededResponse:
    return stub.Superseded(request, timeout=timeout_s)


def _write_of(write: cluster_pb2.SupersededWrite, namespace: bytes) -> SupersededWrite:
    return SupersededWrite(
        operation_id=write.operation_id,
        key=key_in(namespace, write.key),
        revision=write.revision,
        reason=enum_name(kv_pb2.SupersededReason, write.reason),
        superseded_by=write.superseded_by,
        shard=write.shard,
        hlc=write.hlc,
    )
