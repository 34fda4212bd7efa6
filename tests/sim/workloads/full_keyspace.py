"""The scenario `keyspace-space`: `space` through etcd's API, whose history keeps a copy of every value."""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

from kvapi.v1 import etcd_pb2 as pb
from kvapi.v1 import kv_pb2
from kvnode.errors import NoSpace, Unavailable
from tests.sim.keyspace.checker import COMPACTED
from tests.sim.loop import SimulatedLoop
from tests.sim.trace import Trace

from .full_store import FullStoreScenario
from .keyspaces import KeyspaceWorkload

NO_SPACE = "etcdserver: mvcc: database space exceeded"
RETRY_S = 0.2
"""The writers must outlast the deletion of the history, or the keys alone would never fill the store."""
PREFIX = b"z/"
"""The keyspace's other clients delete no keys with this prefix."""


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

    async def _prepare(self) -> None:
        await self._keyspace.create()
        self._keyspace.start()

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
            error = await self._call("Put", pb.EtcdPutRequest(key=key, value=request.value))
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
