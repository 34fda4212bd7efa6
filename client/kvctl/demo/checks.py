"""Queries the demo's cluster for leaders, replication lag, convergence and the status of eventual writes.

The module also splits the cluster. The synchronous methods block, so the demo calls them in a thread. Every
wait has a timeout.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable

import kvclient
from kvapi.v1 import cluster_pb2
from kvctl.playground.cluster import Playground, PlaygroundError
from kvctl.remote.admin import Admin
from kvctl.remote.probe import ClusterProbe
from kvctl.remote.split import follow

CONVERGENCE_TIMEOUT_S = 15.0
SPLIT_TIMEOUT_S = 60.0
CHANGE_TIMEOUT_S = 15.0
"""The timeout of a request that changes the cluster, which may have to wait for an election."""
POLL_INTERVAL_S = 0.02
NODE_TIMEOUT_S = 2.0
"""The timeout of a single request to a node."""


class Checks:
    """Inspects the state of a playground's cluster."""

    def __init__(self, playground: Playground) -> None:
        self.playground = playground

    def _probe(self) -> ClusterProbe:
        return ClusterProbe({node.name: node.address for node in self.playground.nodes})

    def topology(self) -> cluster_pb2.TopologyResponse:
        """Return the shard map, as reported by the first node that responds."""
        with self._probe() as probe:
            return next(iter(probe.topology(self.playground.names).values()))

    def split(self, shards: int) -> None:
        """Split the cluster into this many shards, and wait for that until the timeout expires.

        Raises:
            CliError: The cluster has refused or cancelled the split.
        """
        deadline = time.monotonic() + SPLIT_TIMEOUT_S
        with Admin([node.address for node in self.playground.nodes], CHANGE_TIMEOUT_S) as admin:
            for _ in follow(admin, shards, admin.change_members(shards=shards).epoch):
                if time.monotonic() > deadline:
                    return

    def entries_behind(self, name: str) -> int:
        """Return the number of committed log entries that a node has not yet applied, over all shards."""
        with self._probe() as probe:
            statuses = probe.status(self.playground.names)
        if name not in statuses:
            return 0
        commit_indexes: dict[int, int] = {}
        for status in statuses.values():
            for shard in status.shards:
                commit_indexes[shard.shard] = max(commit_indexes.get(shard.shard, 0), shard.commit_index)
        shards = statuses[name].shards
        return sum(max(0, commit_indexes[shard.shard] - shard.applied_index) for shard in shards)

    def catch_up(self, name: str) -> float | None:
        """Wait until a node has caught up with the leaders. Return the seconds waited, or None on failure."""
        try:
            return self.playground.wait_caught_up(name, CONVERGENCE_TIMEOUT_S)
        except PlaygroundError:
            return None

    def wait_for_convergence(self, shards: int) -> tuple[int, float]:
        """Wait until the replicas of all `shards` shards have the same applied index and state hash.

        Returns:
            The number of shards whose replicas agree, and the seconds waited.
        """
        began = time.monotonic()
        with self._probe() as probe:
            while True:
                seen: dict[int, set[tuple[int, int]]] = {}
                statuses = probe.status(self.playground.names)
                for status in statuses.values():
                    for shard in status.shards:
                        seen.setdefault(shard.shard, set()).add((shard.applied_index, shard.state_hash))
                all_responded = len(statuses) == len(self.playground.names)
                equal = sum(len(states) == 1 for states in seen.values()) if all_responded else 0
                if equal == shards or time.monotonic() - began > CONVERGENCE_TIMEOUT_S:
                    return equal, time.monotonic() - began
                time.sleep(POLL_INTERVAL_S)

    def wait_for_archived_tombstone(self, names: list[str], shard: int) -> bool:
        """Wait until one of the nodes has archived a tombstone of the shard. Return False on a timeout."""
        deadline = time.monotonic() + CONVERGENCE_TIMEOUT_S
        with self._probe() as probe:
            while time.monotonic() < deadline:
                replicas = [replica for status in probe.status(names).values() for replica in status.shards]
                if any(replica.shard == shard and replica.archived_tombstones for replica in replicas):
                    return True
                time.sleep(POLL_INTERVAL_S)
        return False

    async def wait_for_outcome(
        self, client: kvclient.AsyncClient, operation_id: str
    ) -> kvclient.WriteStatus | None:
        """Poll an eventual write until its outcome is final or the timeout expires.

        Returns:
            The last status received, or None if every request failed.
        """
        deadline = time.monotonic() + CONVERGENCE_TIMEOUT_S
        result = None
        while time.monotonic() < deadline:
            try:
                result = await client.write_status(operation_id, timeout=NODE_TIMEOUT_S)
                if result.state not in (kvclient.WriteState.PENDING, kvclient.WriteState.UNKNOWN):
                    break
            except kvclient.KvError:
                pass  # Retry, because an election or a restart may be in progress.
            await asyncio.sleep(POLL_INTERVAL_S)
        return result

    async def retry[T](self, operation: Callable[[], Awaitable[T]]) -> T:
        """Retry an idempotent operation until it succeeds or the timeout expires, to ride out elections."""
        deadline = time.monotonic() + CONVERGENCE_TIMEOUT_S
        while True:
            try:
                return await operation()
            except kvclient.KvError:
                if time.monotonic() > deadline:
                    raise
                await asyncio.sleep(POLL_INTERVAL_S)
