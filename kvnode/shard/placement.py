"""Where a shard is, as its log says: its replicas; and, in shard 0, the map of the whole cluster."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple, Protocol

from kvapi.v1 import members_pb2, replication_pb2

CONFIGURATION = b"v"
CLUSTER_MAP = b"g"
FIRST_EPOCH: Final = 1
"""Of the map that a cluster is founded with; no log has it."""


class Table(Protocol):
    """The ordered rows of one shard; `kvnode.storage.memtable` is the real one."""

    def get(self, key: bytes) -> bytes | None: ...
    def put(self, key: bytes, value: bytes) -> None: ...
    def delete(self, key: bytes) -> None: ...
    def scan(
        self, start: bytes, end: bytes | None, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]: ...


class MapChanged(NamedTuple):
    """What became of a new map for the cluster: the epoch that is in force. Another one than the new map's: nothing changed."""

    epoch: int


class PlacementState:
    """Replicated state, as of the applied index."""

    def __init__(self, table: Table) -> None:
        """As the table has it."""
        self._table = table
        configuration = table.get(CONFIGURATION)
        cluster_map = table.get(CLUSTER_MAP)
        self.configuration = (
            replication_pb2.ConfigureCommand.FromString(configuration) if configuration else None
        )
        """The shard's replicas; None: they have never changed."""
        self.cluster_map = members_pb2.ClusterMap.FromString(cluster_map) if cluster_map else None
        """In shard 0; None: it has never changed."""

    def configure(self, command: replication_pb2.ConfigureCommand) -> bytes:
        """Other replicas; answers what tells the change in the state's hash."""
        self.configuration = command
        self._table.put(CONFIGURATION, command.SerializeToString())
        groups = (command.voters, command.outgoing, command.learners)
        return "|".join(",".join(names) for names in groups).encode()

    def change_map(self, command: members_pb2.ClusterCommand) -> MapChanged:
        """The next map, if it was made from the one that is in force: all changes come one after the other. (0 stands for any:
        so begins a cluster that goes on from one node, see `kvnode.membership.unsafe_recovery`.)"""
        known = self.cluster_map.epoch if self.cluster_map is not None else FIRST_EPOCH
        if command.expected_epoch not in (0, known):
            return MapChanged(known)
        self.cluster_map = command.map
        self._table.put(CLUSTER_MAP, command.map.SerializeToString())
        return MapChanged(command.map.epoch)
