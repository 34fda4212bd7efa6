"""Serves range reads by reading each shard, locally or on another node, and merging the results by key.

A strong page is a consistent snapshot of each shard, but not of all shards together. A range inside a
transaction is consistent across shards.
"""

from __future__ import annotations

import asyncio
import itertools
from dataclasses import replace

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shards_of_prefix
from kvnode.codec import messages
from kvnode.observability.stages import REPLY, SHARD_READS
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.range_page import count_keys, read_page
from kvnode.routing.ranges import range_bounds
from kvnode.routing.router import BOUNDED, EVENTUAL, SESSION, STRONG, Router, is_too_stale
from kvnode.runtime.request_context import RequestContext
from kvnode.shard.replica import Replica
from kvnode.types import Index, Shard

OPTIMISTIC_READS_MAX = 3
"""The number of optimistic reads of a page before it queues for locks and blocks newer writers."""


class RangeRouter:
    """Serves validated `KV.Range` requests."""

    def __init__(self, router: Router, local: LocalReplicas) -> None:
        self._router = router
        self._local = local

    async def range(self, request: kv_pb2.RangeRequest, context: RequestContext) -> kv_pb2.RangeResponse:
        """Read one page of a range, or count its keys."""
        start, end = range_bounds(request)
        shards = (
            [request.shard]
            if request.HasField("shard")
            else shards_of_prefix(request.prefix, self._router.map.shards)
        )
        if len(shards) > 1:
            context.timeline.enter(SHARD_READS)
        part_context = context.untimed() if len(shards) > 1 else context
        parts = await asyncio.gather(*(self._prepare_part(shard, request, part_context) for shard in shards))
        for position, shard in enumerate(shards):
            # This replica may have exceeded the staleness bound while the other shards were prepared. Recheck
            # only once: a majority's confirmation is one round trip old when it arrives, so a tighter bound
            # would loop until the deadline.
            if len(shards) > 1 and parts[position] is None and self._is_too_stale(shard, request):
                parts[position] = await self._prepare_part(shard, request, part_context)
        if len(shards) > 1:
            context.timeline.enter(REPLY)
        local = [
            self._local.replica(shard) for shard, part in zip(shards, parts, strict=True) if part is None
        ]
        remote = [part for part in parts if part is not None]
        tentative = request.consistency in (EVENTUAL, SESSION)
        response = kv_pb2.RangeResponse(reverse=request.reverse)
        if request.count_only:
            response.count = sum(part.count for part in remote)
            for replica in local:
                response.count += await self._count(replica, start, end, tentative)
        else:
            await self._read_page(response, request, Interval(start, end), local, remote, context)
        for replica in local:
            writes = replica.pending_writes.positions() if tentative else None
            response.served.append(
                self._local.served(replica, request.consistency, request.session, writes=writes)
            )
        for part in remote:
            response.served.extend(part.served)
        return response

    async def _read_page(
        self,
        response: kv_pb2.RangeResponse,
        request: kv_pb2.RangeRequest,
        wanted: Interval,
        local: list[Replica],
        remote: list[kv_pb2.RangeResponse],
        context: RequestContext,
    ) -> None:
        """Fill the page, and read it again if prepared transactions make a shard's rows inconsistent.

        If transactions keep writing a shard's rows, that shard is read through the lock queue, and its result
        moves from `local` to `remote`.
        """
        for attempt in itertools.count(1):
            for replica in local:
                self._local.check_hosted(replica)
            self._fill_page(response, request, wanted, local, remote)
            seen = wanted
            last = response.next_page_token
            if last:
                seen = Interval(last, wanted.end) if request.reverse else Interval(wanted.start, last + b"\0")
            conflicts = [
                (replica, prepare_index)
                for replica in local
                if (prepare_index := self._conflicting_prepare(replica, seen, request)) is not None
            ]
            if not conflicts:
                return
            for replica, prepare_index in conflicts:
                if attempt < OPTIMISTIC_READS_MAX:
                    await self._local.locks.until_readable(replica, seen, prepare_index, context)
                else:
                    remote.append(await self._read_queued(replica, request, wanted, context))
                    local.remove(replica)

    async def _read_queued(
        self, replica: Replica, request: kv_pb2.RangeRequest, wanted: Interval, context: RequestContext
    ) -> kv_pb2.RangeResponse:
        """Read one shard's part of the range through its leader's lock queue.

        The leader lets older transactions finish first and makes younger ones wait.
        """
        part = kv_pb2.RangeRequest()
        part.CopyFrom(request)
        part.shard = replica.shard
        leader = await self._router.leader(replica.shard, context, for_write=True)
        if leader != self._router.me:
            forwarded: kv_pb2.RangeResponse = await self._router.forward(
                leader, part, context, is_write=False
            )
            return forwarded
        locks = self._local.locks
        priority = locks.new_priority()
        response = kv_pb2.RangeResponse(reverse=request.reverse)
        try:
            await locks.until_free(replica, Locks(ranges=(wanted,)), context, priority, priority)
            self._fill_page(response, part, wanted, [replica], [])
        finally:
            locks.release(replica, priority)
        response.served.append(self._local.served(replica, request.consistency, request.session))
        return response

    def _conflicting_prepare(
        self, replica: Replica, seen: Interval, request: kv_pb2.RangeRequest
    ) -> Index | None:
        """Return the first conflicting prepare's index if the rows that were read may include a newer write.

        The page would show the newer write without the prepared transaction's writes, which may not be a
        consistent state of the shard. Return None if the page is consistent.
        """
        if request.consistency != STRONG:
            return None
        prepare_index = self._local.locks.lowest_prepare_index(replica, Locks(ranges=(seen,)))
        if prepare_index is None:
            return None
        machine = replica.machine
        is_newer = machine.gc_threshold >= prepare_index or any(
            version.effective_index >= prepare_index for _, version in machine.scan(*seen)
        )
        return prepare_index if is_newer else None

    def _is_too_stale(self, shard: Shard, request: kv_pb2.RangeRequest) -> bool:
        now = self._local.driver.loop.time()
        return request.consistency == BOUNDED and is_too_stale(
            self._local.replica(shard), now, request.max_staleness_ms
        )

    async def _prepare_part(
        self, shard: Shard, request: kv_pb2.RangeRequest, context: RequestContext
    ) -> kv_pb2.RangeResponse | None:
        replica = self._local.replicas.get(shard)
        forward_to = await self._router.prepare_read(
            shard, replica, request, Interval(*range_bounds(request)), context
        )
        if not forward_to:
            return None
        part = kv_pb2.RangeRequest()
        part.CopyFrom(request)
        part.shard = shard
        # Counting a large shard may take longer than the usual limit on a request's wait.
        if request.count_only:
            context = replace(context, deadline=max(context.deadline, context.caller_deadline))
        response: kv_pb2.RangeResponse = await self._router.forward_read(forward_to, part, context)
        return response

    async def _count(self, replica: Replica, start: bytes, end: bytes | None, tentative: bool) -> int:
        total = 0
        while True:
            self._local.check_hosted(replica)
            count, rest = count_keys(replica, start, end, tentative)
            total += count
            if rest is None:
                return total
            start = rest
            await asyncio.sleep(0)

    def _fill_page(
        self,
        response: kv_pb2.RangeResponse,
        request: kv_pb2.RangeRequest,
        wanted: Interval,
        local: list[Replica],
        remote: list[kv_pb2.RangeResponse],
    ) -> None:
        parts = [messages.RangeResponse.decode(part.SerializeToString()) for part in remote]
        page = read_page(messages.RangeRequest.decode(request.SerializeToString()), *wanted, local, parts)
        del response.items[:]
        response.MergeFromString(page.encoded_items)
        response.count = page.count
        response.next_page_token = page.next_page_token
