"""A background load of writes that one node must forward, without the SDK's routing and retries."""

from __future__ import annotations

import asyncio
import itertools
from collections import Counter
from typing import Any

import grpc

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvcommon.hashing import shard_of
from tests.support import harness

WRITERS_PER_SHARD = 2


class ForwardedIncrements:
    """Writers that increment one counter per shard through one node, so that writes are always in flight."""

    def __init__(self, channel: Any, shards: int) -> None:
        self.errors: list[str] = []
        """The reason of each error."""
        self.servers: set[str] = set()
        """The nodes that have served a write."""
        self._kv: Any = kv_pb2_grpc.KVStub(channel)
        self._keys = [
            next(key for n in itertools.count() if shard_of(key := b"forwarded/%d" % n, shards) == shard)
            for shard in range(shards)
        ]
        self._acknowledged: Counter[bytes] = Counter()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    async def __aenter__(self) -> ForwardedIncrements:
        self._tasks = [asyncio.create_task(self._write(key)) for key in self._keys * WRITERS_PER_SHARD]
        return self

    async def __aexit__(self, *error: object) -> None:
        self._is_stopping = True
        await asyncio.gather(*self._tasks, return_exceptions=bool(error[0]))

    async def _write(self, key: bytes) -> None:
        while not self._is_stopping:
            try:
                response = await self._kv.Increment(
                    kv_pb2.IncrementRequest(key=key), timeout=harness.REQUEST_TIMEOUT_S
                )
            except grpc.RpcError as error:
                self.errors.append(harness.error_info(error)[1].reason)
            else:
                self._acknowledged[key] += 1
                self.servers.add(response.served.node)

    async def progress(self, writes: int = 10) -> None:
        """Wait until every shard has acknowledged `writes` more writes."""
        before = self._acknowledged.copy()
        await harness.eventually(
            lambda: all(self._acknowledged[key] >= before[key] + writes for key in self._keys),
            f"the acknowledgement of {writes} writes by every shard",
        )

    async def verify(self) -> None:
        """Assert that writes were forwarded, and that exactly the acknowledged ones have taken effect."""
        assert len(self.servers) > 1
        for key in self._keys:
            found = await self._kv.Get(kv_pb2.GetRequest(key=key), timeout=harness.REQUEST_TIMEOUT_S)
            assert int(found.value) == self._acknowledged[key]
