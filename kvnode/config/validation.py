"""What must hold between settings."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

from kvcommon.addresses import is_loopback
from kvnode.storage.capacity import SIZE_BYTES_MIN, directory_bytes_min

if TYPE_CHECKING:
    from kvnode.config.settings import Config

_WILDCARDS = ("0.0.0.0", "[::]")


def contradictions(config: Config) -> list[tuple[str, str]]:
    """Each setting that does not fit, and why."""
    return [*_members(config), *_security(config), *_timings(config), *_sizes(config)]


def _security(config: Config) -> Iterator[tuple[str, str]]:
    security = config.security
    listen = config.node.listen
    anybody = (
        "security.allow_insecure = true: whoever reaches the port may read, change and delete everything"
    )
    if not is_loopback(listen) and not security.allow_insecure:
        if not security.credentials:
            ways = f"Either security.credentials, which `kvctl cert new` writes; or {anybody}"
            yield (
                "node.listen",
                f"{listen} can be reached from other machines, and nothing protects it. {ways}",
            )
        elif security.plain != "refuse":
            yield "security.plain", f"is {security.plain!r}, which at {listen} takes {anybody}"
    if security.credentials and security.plain != "refuse" and config.node.transport == "grpcio":
        yield (
            "security.plain",
            'grpcio cannot take both kinds of connections on one port; set node.transport = "kvwire" meanwhile',
        )


def _members(config: Config) -> Iterator[tuple[str, str]]:
    node = config.node
    cluster = config.cluster
    if node.advertise.rpartition(":")[0] in _WILDCARDS:
        yield "node.advertise", f"others cannot reach {node.advertise}; say an address of this host"
    if node.name not in cluster.members:
        yield "cluster.members", f"lacks this node, {node.name!r}; there are: {', '.join(cluster.members)}"
    elif cluster.members[node.name] != node.advertise:
        listed = cluster.members[node.name]
        yield (
            "node.advertise",
            f"is {node.advertise!r}, but cluster.members lists {node.name!r} at {listed!r}",
        )
    owners: dict[str, str] = {}
    for name, address in cluster.members.items():
        if owners.setdefault(address, name) != name:
            yield f"cluster.members.{name}", f"has the same address as {owners[address]!r}: {address}"


def _timings(config: Config) -> Iterator[tuple[str, str]]:
    detection = config.failure_detection
    election = config.election
    heartbeats_ms = 3 * detection.heartbeat_interval_ms
    if detection.timeout_ms_min < heartbeats_ms:
        why = f"must be at least three heartbeats ({heartbeats_ms} ms)"
        yield "failure_detection.timeout_ms_min", f"is {detection.timeout_ms_min}, {why}"
    if detection.timeout_ms_min >= detection.timeout_ms_max:
        why = f"must be below timeout_ms_max ({detection.timeout_ms_max})"
        yield "failure_detection.timeout_ms_min", f"is {detection.timeout_ms_min}, {why}"
    if detection.phi_suspected >= detection.phi_failed:
        why = f"must be below phi_failed ({detection.phi_failed})"
        yield "failure_detection.phi_suspected", f"is {detection.phi_suspected}, {why}"
    if election.timeout_ms_min < heartbeats_ms:
        why = f"must be at least three times failure_detection.heartbeat_interval_ms ({heartbeats_ms} ms)"
        yield "election.timeout_ms_min", f"is {election.timeout_ms_min}, {why}"
    if election.timeout_ms_min >= election.timeout_ms_max:
        why = f"must be below timeout_ms_max ({election.timeout_ms_max})"
        yield "election.timeout_ms_min", f"is {election.timeout_ms_min}, {why}"


def _sizes(config: Config) -> Iterator[tuple[str, str]]:
    storage = config.storage
    least = directory_bytes_min(storage)
    if 0 < storage.quota_bytes < least:
        why = f"must be 0, or at least ballast_size_bytes + 2 * segment_size_bytes + {SIZE_BYTES_MIN} for the store ({least})"
        yield "storage.quota_bytes", f"is {storage.quota_bytes}, {why}"
    if storage.store_size_bytes_max < 2 * storage.memtable_size_bytes:
        why = f"must hold at least two flushes (2 * memtable_size_bytes = {2 * storage.memtable_size_bytes})"
        yield "storage.store_size_bytes_max", f"is {storage.store_size_bytes_max}, {why}"
