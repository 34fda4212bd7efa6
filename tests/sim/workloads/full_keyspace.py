"""The scenario `keyspace-space`: `space` through etcd's API, whose history keeps a copy of every value."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from typing import Any

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1 import kv_pb2
from kvnode.errors import NoSpace, Unavailable
from tests.sim.keyspace.checker import COMPACTED, LONG_TTL_S
from tests.sim.loop import SimulatedLoop
from tests.sim.trace import Trace

from .full_store import FullStoreScenario
from .keyspaces import KeyspaceWorkload

NO_SPACE = "etcdserver: mvcc: database space exceeded"
RETRY_S = 0.2
"""The writers must outlast the deletion of the history, or the keys alone would never fill the store."""
PREFIX = b"z/"
"""The keyspace's other clients delete no keys with this prefix."""
LEASES = 16
KEYS_PER_LEASE_MAX = 5
"""The checker expects that a lease ends in one revision, so its keys must fit the smallest work limit."""


class FullKeyspaceScenario(FullStoreScenario):
    """Fills and empties small disks with the keys of a keyspace, while its other clients continue."""

    value_size_kib = (6, 12)

    def __init__(
        self, loop: SimulatedLoop, trace: Trace, scenario: str, without: Collection[str] = ()
    ) -> None:
        super().__init__(loop, trace, scenario, without)
        self._keyspace = KeyspaceWorkload(self.world, self._bound, lambda: self.faults.running)
        self._keyspace.pause_s_mean = 0.3
        # Only the lack of space deletes history.
        self._keyspace.retention.Clear()
        self._keyspace.clients.compactable = lambda: 1
        self._bulk_delete = loop.random("bulk delete").choice(("", "range", "txn", "leases"))
        self._leases: list[int] = []
        self._puts = 0

    async def _prepare(self) -> None:
        await self._keyspace.create()
        self._keyspace.start()
        # A full store grants no lease.
        while self._bulk_delete == "leases" and len(self._leases) < LEASES and not self.world.violations:
            lease = self._keyspace.clients.unique()
            if not await self._call("LeaseGrant", pb.EtcdLeaseGrantRequest(ID=lease, TTL=LONG_TTL_S)):
                self._leases.append(lease)

    async def _delete_in_bulk(self) -> None:
        """Delete many keys in one revision, whose history would hold all their values."""
        delete = pb.EtcdDeleteRangeRequest(key=PREFIX, range_end=PREFIX + b"\xff")
        calls: list[tuple[str, Any]] = [("LeaseRevoke", pb.EtcdLeaseRequest(ID=one)) for one in self._leases]
        if self._bulk_delete == "range":
            calls = [("DeleteRange", delete)]
        elif self._bulk_delete == "txn":
            calls = [("Txn", pb.EtcdTxnRequest(success=[{"request_delete_range": delete}]))]
        errors = await asyncio.gather(*(self._call(*call) for call in calls))
        self.world.counts["bulk deletes from a full store"] += errors.count("")

    async def _finish(self) -> None:
        """Compact the history, which is kept while a majority has room, so that a full replica recovers."""
        world = self.world
        clients = self._keyspace.clients
        await self._keyspace.stop()
        request = pb.EtcdCompactionRequest(revision=clients.revision)
        until = self.loop.now + self._bound
        while not world.violations and (error := await self._call("Compact", request)) not in ("", COMPACTED):
            if self.loop.now > until:
                world.violate("a full store can be emptied", f"compaction: {error}")
        if not world.violations:
            self._keyspace.check()

    async def _send(self, request: Any) -> Exception | None:
        """Send the equivalent of a native put or delete through etcd's API."""
        key = PREFIX + request.key
        if isinstance(request, kv_pb2.PutRequest):
            self._puts += 1
            has_lease = self._puts <= len(self._leases) * KEYS_PER_LEASE_MAX
            lease = self._leases[self._puts % LEASES] if has_lease else 0
            error = await self._call("Put", pb.EtcdPutRequest(key=key, value=request.value, lease=lease))
        else:
            error = await self._call("DeleteRange", pb.EtcdDeleteRangeRequest(key=key))
        if not error:
            return None
        return NoSpace(error) if error == NO_SPACE else Unavailable(error)

    async def _call(self, method: str, request: Any) -> str:
        """Return the call's error, or "" if it succeeds."""
        clients = self._keyspace.clients
        number = len(clients.log.calls)
        if await clients.call("filler", self.rng.choice(clients.channels), method, request, 2.0):
            return ""
        await self.world.sleep(RETRY_S)
        return clients.log.calls[number].error or "no response"
