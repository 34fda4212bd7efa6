"""Serves a range read by reading each shard, locally or on another node, and merging the results by key.

A strong page is a consistent snapshot of each shard, but not of all shards together. A range inside a
transaction is consistent across shards.
"""

from __future__ import annotations

from functools import partial
from typing import Final

from kvcommon.hashing import shards_of_prefix
from kvnode.codec.messages import RangeRequest, RangeResponse, Served
from kvnode.errors import KvnodeError
from kvnode.observability.stages import REPLY, SHARD_READS
from kvnode.protocol.two_phase_commit.locks import Interval, Locks
from kvnode.routing import session
from kvnode.routing.operation import Callback, Operation, Services
from kvnode.routing.own_writes import AwaitOwnWrites, own_writes
from kvnode.routing.planner import Forward, Read, Serve, WaitForLeader
from kvnode.routing.range_page import COUNT_STEP_KEYS, Page, count_keys, read_page, rows_of_page
from kvnode.routing.ranges import range_bounds
from kvnode.routing.reads import ShardRead
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.response_memory import no_response_memory
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import counted_rows
from kvnode.types import BOUNDED, EVENTUAL, SESSION, STRONG, Index, NodeName, Shard, Txn

OPTIMISTIC_READS_MAX: Final = 3
"""The number of optimistic reads of a page before it queues for locks and blocks newer writers."""


class RangeRead(Operation[bytes]):
    """A validated `KV.Range` request: one page of a range, or a count of its keys."""

    def __init__(self, services: Services, context: RequestContext, request: RangeRequest) -> None:
        super().__init__(services, context)
        self._request = request
        start, end = range_bounds(request)
        self._wanted = Interval(start, end)
        self._shards: list[Shard] = (
            shards_of_prefix(request.prefix, services.shard_map.shards)
            if request.shard is None
            else [request.shard]
        )
        self._running: list[_Part] = []
        self._missing = 0
        self._parts: dict[Shard, Replica | RangeResponse] = {}
        """For each shard that is ready, the local replica that may be read, or the response of a peer."""
        self._held_bytes = 0
        self._has_rechecked_staleness = False
        self._reads = 0
        self._count = 0
        self._uncounted: list[Replica] = []
        self._count_from = start

    # ---- waiting for the shards ----------------------------------------------------------------------------

    def advance(self) -> None:
        """Prepare all shards concurrently."""
        if len(self._shards) > 1:
            self.context.timeline.enter(SHARD_READS)
        self._prepare(self._shards)

    def _prepare(self, shards: list[Shard]) -> None:
        self.check_layout()
        context = self.context.untimed() if len(self._shards) > 1 else self.context
        parts = [_Part(self.services, context, self._request, self._wanted, shard) for shard in shards]
        self._running = parts
        self._missing = len(parts)
        responder = Callback(self._on_part_ended)
        for part in parts:
            if not self.done():
                part.start(responder)

    def _on_part_ended(self, outcome: _Part | KvnodeError) -> None:
        self.resume(self._on_part, outcome)

    def _on_part(self, part: _Part) -> None:
        assert part.found is not None
        self._parts[part.read.shard] = part.found
        self._hold(part.found)
        self._missing -= 1
        if self._missing:
            return
        self._running = []
        if len(self._shards) > 1:
            if stale := self._stale_shards():
                self._prepare(stale)
                return
            self.context.timeline.enter(REPLY)
        if self._request.count_only:
            self._count = sum([response.count for response in self._remote()])
            self._uncounted = self._local()
            self._count_step(None)
        else:
            self._read_page(None)

    def _hold(self, found: Replica | RangeResponse) -> None:
        """Count a peer's page, which stays in memory until all shards have responded."""
        if isinstance(found, RangeResponse):
            size_bytes = sum([len(item.key) + len(item.value) for item in found.items])
            self.context.long_wait.hold(size_bytes)
            self._held_bytes += size_bytes
            if not self.context.long_wait.grow_response(self._held_bytes):
                raise no_response_memory()  # `KvService` repeats the range when memory is free.

    def _stale_shards(self) -> list[Shard]:
        """Return the shards whose replicas have exceeded the staleness bound while the others were prepared.

        They are checked only once. A majority's confirmation is one round trip old when it arrives, so a
        tighter bound would loop until the deadline.
        """
        if self._request.consistency != BOUNDED or self._has_rechecked_staleness:
            return []
        self._has_rechecked_staleness = True
        bound = self._request.max_staleness_ms
        return [
            replica.shard for replica in self._local() if self.services.planner.is_too_stale(replica, bound)
        ]

    def _local(self) -> list[Replica]:
        """Return the local replicas to read. Raise `NoLeader` if one can no longer be read."""
        self.check_layout()
        parts = [self._parts[shard] for shard in self._shards]
        replicas = [part for part in parts if isinstance(part, Replica)]
        for replica in replicas:
            self.services.local.check_hosted(replica)
        return replicas

    def _remote(self) -> list[RangeResponse]:
        parts = [self._parts[shard] for shard in self._shards]
        return [part for part in parts if isinstance(part, RangeResponse)]

    def on_end(self, error: BaseException | None) -> None:
        """Cancel the shards that are not ready."""
        self.context.long_wait.hold(-self._held_bytes)  # A batch outlives its ranges.
        running = self._running
        self._running = []
        for part in running:
            part.cancel()

    # ---- reading -------------------------------------------------------------------------------------------

    def _count_step(self, _: object) -> None:
        """Count a bounded number of keys, and then let other callers run."""
        if not self.services.scheduler.has_work_budget:
            self.defer("RangeRead", self._count_step)
            return
        if self._uncounted:
            replica = self._uncounted[-1]
            self.services.local.check_hosted(replica)
            if self.services.prefetcher.is_cold:
                rows = counted_rows(self._count_from, self._wanted.end, COUNT_STEP_KEYS)
                if self.waits_for_disk({replica.shard: rows}, self._count_step):
                    return
            tentative = self._request.consistency in (EVENTUAL, SESSION)
            count, following = count_keys(replica, self._count_from, self._wanted.end, tentative)
            self._count += count
            self._count_from = self._wanted.start if following is None else following
            if following is None:
                self._uncounted.pop()
        if self._uncounted:
            self.services.driver.loop.call_soon(self.resume, self._count_step, None)
        else:
            served = self._served(self._local())
            self.finish(
                RangeResponse(count=self._count, served=served, reverse=self._request.reverse).encode()
            )

    def _read_page(self, _: object) -> None:
        """Respond with the page, unless prepared transactions make a shard's rows inconsistent.

        The page is then read again. If transactions keep writing a shard's rows, that shard is read through
        its leader's lock queue.
        """
        if not self.services.scheduler.has_work_budget:
            self.defer("RangeRead", self._read_page)
            return
        request = self._request
        wanted = self._wanted
        local = self._local()
        if self.services.prefetcher.is_cold:
            if self.waits_for_disk(rows_of_page(request, wanted.start, wanted.end, local), self._read_page):
                return
        page = read_page(request, wanted.start, wanted.end, local, self._remote())
        self._reads += 1
        for replica in local:
            if request.consistency not in (STRONG, BOUNDED) or not replica.machine.transactions.locks:
                continue
            seen = _covered_by(page, wanted, request.reverse)
            prepare_index = self._conflicting_prepare(replica, seen)
            if prepare_index is None:
                continue
            if self._reads < OPTIMISTIC_READS_MAX:
                locks = self.services.locks
                self.wait(
                    partial(locks.until_readable, replica, seen, prepare_index, self.context), self._read_page
                )
            else:
                queued = _QueuedPart(self.services, self.context, request, wanted, replica.shard)
                self.run(queued, partial(self._on_queued_part, replica.shard))
            return
        self.finish(_encode(page, request, self._served(local)))

    def _on_queued_part(self, shard: Shard, response: bytes) -> None:
        self._parts[shard] = RangeResponse.decode(response)
        self._hold(self._parts[shard])
        self._read_page(None)

    def _conflicting_prepare(self, replica: Replica, seen: Interval) -> Index | None:
        """Return the first conflicting prepare's index if the rows that were read may include a newer write.

        The page would show the newer write without the prepared transaction's writes, which may not be a
        consistent state of the shard. Return None if the page is consistent.
        """
        prepare_index: Index | None = self.services.locks.lowest_prepare_index(replica, Locks(ranges=(seen,)))
        if prepare_index is None:
            return None
        machine = replica.machine
        newest = max(
            [version.effective_index for _, version in machine.rows.scan(seen.start, seen.end)], default=0
        )
        return prepare_index if max(newest, machine.rows.gc_threshold) >= prepare_index else None

    def _served(self, local: list[Replica]) -> list[Served]:
        request = self._request
        tentative = request.consistency in (EVENTUAL, SESSION)
        served: list[Served] = []
        # A large token would be repeated for each shard, so only the last shard's token covers it.
        is_large = session.work_of(request.session) > 0
        token = b"" if is_large else request.session
        for replica in local:
            writes = replica.pending_writes.positions() if tentative else None
            served.append(self.services.responses.served(replica, request.consistency, token, None, writes))
        for response in self._remote():
            served.extend(response.served)
        if is_large and served:
            self.services.scheduler.charge(session.work_of(request.session))
            served[-1].session = session.merge([request.session, served[-1].session])
        return served


class _Part(ShardRead["_Part"]):
    """Makes one shard of a range ready. Its result is the part itself."""

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: RangeRequest,
        wanted: Interval,
        shard: Shard,
    ) -> None:
        read = Read(shard, [wanted], request.consistency, request.session, request.max_staleness_ms)
        super().__init__(services, context, read)
        self._request = request
        self.found: Replica | RangeResponse | None = None
        # The entry node has waited for the session's writes before it forwards a part.
        token = request.session if request.consistency == STRONG and not context.hops else b""
        seen = session.position_in(request.seen, shard) if request.seen else None
        has_writes = seen is not None or len(token) > 0
        self._awaited_writes = own_writes(services, shard, token, seen, {}, [wanted]) if has_writes else None

    def advance(self) -> None:
        """Wait for the client's eventual writes, and then carry out the planner's next step."""
        if self._awaited_writes:
            wait = AwaitOwnWrites(self.services, self.context, self.read.shard, self._awaited_writes)
            self.run(wait, self._on_arrived)
        else:
            super().advance()

    def _on_arrived(self, _: None) -> None:
        self._awaited_writes = None
        self.advance()

    def serve(self, replica: Replica) -> None:
        """Report that the local replica may be read."""
        self.found = replica
        self.finish(self)

    def forward_to(self, node: NodeName) -> None:
        """Let another node read the shard."""
        request = self._request
        context = self.context
        # Counting a large shard may take longer than the usual limit on a request's wait.
        if request.count_only:
            self.context = context.with_deadline(max(context.deadline, context.caller_deadline))
        part = _for_shard(request, self.read.shard)
        self.forward(
            self.read.shard,
            node,
            "Range",
            part,
            self._on_forwarded,
            is_write=False,
            is_parked=request.consistency == SESSION,
        )

    def _on_forwarded(self, response: bytes) -> None:
        """Report the other node's rows."""
        self.found = RangeResponse.decode(response)
        self.finish(self)


class _QueuedPart(Operation[bytes]):
    """Reads one shard's page through its leader's lock queue.

    The leader lets older transactions finish first and makes younger ones wait.
    """

    def __init__(
        self,
        services: Services,
        context: RequestContext,
        request: RangeRequest,
        wanted: Interval,
        shard: Shard,
    ) -> None:
        super().__init__(services, context)
        self._request = request
        self._wanted = wanted
        self._shard = shard
        self.is_repeatable = True
        self._claim: tuple[Replica, Txn] | None = None

    def advance(self) -> None:
        """Join the queue if this node is the leader."""
        plan = self.plan_write(self._shard)
        if isinstance(plan, Serve):
            locks = self.services.locks
            priority = locks.new_priority()
            self._claim = (plan.replica, priority)
            wanted = Locks(ranges=(self._wanted,))
            until_free = partial(locks.until_free, plan.replica, wanted, self.context, priority, priority)
            self.wait(until_free, partial(self._read, plan.replica))
        elif isinstance(plan, Forward):
            self.forward(
                self._shard,
                plan.to,
                "Range",
                _for_shard(self._request, self._shard),
                self.finish,
                is_write=False,
            )
        else:
            assert isinstance(plan, WaitForLeader)
            self.wait_for_leader(plan)

    def _read(self, replica: Replica, _: object) -> None:
        request = self._request
        self.services.local.check_hosted(replica)
        page = read_page(request, self._wanted.start, self._wanted.end, [replica], [])
        self.finish(
            _encode(page, request, [self.services.responses.served(replica, STRONG, request.session)])
        )

    def on_end(self, error: BaseException | None) -> None:
        """Let the transactions behind this read proceed."""
        if self._claim is not None:
            self.services.locks.claims.release(self._claim[0], self._claim[1])


def _covered_by(page: Page, wanted: Interval, reverse: bool) -> Interval:
    """Return the part of `wanted` that the page has scanned."""
    last = page.next_page_token
    if not last:
        return wanted
    return Interval(last, wanted.end) if reverse else Interval(wanted.start, last + b"\0")


def _for_shard(request: RangeRequest, shard: Shard) -> bytes:
    """Return the serialized request, limited to one shard."""
    part = RangeRequest.decode(request.encode())
    if session.work_of(request.session):
        part.session = session.part_for(request.session, shard)
    part.shard = shard
    part.seen = []
    return part.encode()


def _encode(page: Page, request: RangeRequest, served: list[Served]) -> bytes:
    rest = RangeResponse(
        next_page_token=page.next_page_token, count=page.count, served=served, reverse=request.reverse
    )
    return page.encoded_items + rest.encode()
