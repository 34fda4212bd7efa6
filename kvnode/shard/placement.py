"""The replicated placement state of a shard: its Raft configuration and, in shard 0, the cluster map."""

from __future__ import annotations

from collections.abc import Iterator
from typing import NamedTuple, Protocol

from kvapi.v1 import members_pb2, replication_pb2
from kvnode.protocol.placement.cluster_map import FIRST_EPOCH

CONFIGURATION = b"v"
CLUSTER_MAP = b"g"


class Table(Protocol):
    """The ordered rows of one shard. `kvnode.storage.memtable` implements it."""

    size_bytes: int
    """This and the length describe the unflushed rows. They differ between replicas."""

    def __len__(self) -> int: ...
    def get(self, key: bytes) -> bytes | None: ...
    def put(self, key: bytes, value: bytes) -> None: ...
    def delete(self, key: bytes) -> None: ...
    def scan(
        self, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]: ...
    def count(self, start: bytes, end: bytes | None, budget: int) -> tuple[int, bytes | None]: ...
    @property
    def is_flushing(self) -> bool: ...


class MapChanged(NamedTuple):
    """The result of a cluster map change, with the current epoch.

    A change is not applied if another one has committed first. The epoch may then be the one that it wanted.
    """

    epoch: int
    is_applied: bool


class PlacementState:
    """The configuration and the cluster map as of the applied index."""

    def __init__(self, table: Table) -> None:
        self._table = table
        configuration = table.get(CONFIGURATION)
        cluster_map = table.get(CLUSTER_MAP)
        self.configuration = (
            replication_pb2.ConfigureCommand.FromString(configuration) if configuration else None
        )
        """The shard's replicas, or None if they have never changed."""
        self.cluster_map = members_pb2.ClusterMap.FromString(cluster_map) if cluster_map else None
        """The cluster map in shard 0, or None if it has never changed."""

    def configure(self, command: replication_pb2.ConfigureCommand) -> bytes:
        """Store a new configuration and return the bytes to mix into the state hash."""
        self.configuration = command
        self._table.put(CONFIGURATION, command.SerializeToString())
        groups = (command.voters, command.outgoing, command.learners)
        return "|".join(",".join(names) for names in groups).encode()

    def change_map(self, command: members_pb2.ClusterCommand) -> MapChanged:
        """Store a new cluster map if it was derived from the current one, which serializes all changes.

        An expected epoch of 0 matches any map. `kvnode.membership.unsafe_recovery` uses this to force a new
        cluster.
        """
        current_epoch = self.cluster_map.epoch if self.cluster_map is not None else FIRST_EPOCH
        if command.expected_epoch not in (0, current_epoch):
            return MapChanged(current_epoch, is_applied=False)
        self.cluster_map = command.map
        self._table.put(CLUSTER_MAP, command.map.SerializeToString())
        return MapChanged(command.map.epoch, is_applied=True)
