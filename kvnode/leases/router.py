"""Serves `KV.Grant`, `Renew`, `Revoke` and `Leases` by routing each shard's part to its leader."""

from __future__ import annotations

import asyncio
from bisect import bisect_right
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from google.protobuf.message import Message as LibraryMessage

from kvapi.v1 import kv_pb2
from kvcommon.lease_ids import shard_of_lease
from kvnode import limits, rules
from kvnode.codec.messages import Command, GrantCommand, RevokeCommand
from kvnode.errors import (
    CorruptRow,
    KvnodeError,
    OutcomeUnknown,
    Overloaded,
    StaleShardMap,
    Unavailable,
    split_in_progress,
)
from kvnode.leases.lessor import Lessor
from kvnode.observability.stages import LOCK_WAIT, REPLY, SHARD_READS, WAL_QUEUE
from kvnode.protocol.placement.split import children_of
from kvnode.routing.coroutines import propose, result_of
from kvnode.routing.operation import FindLeader, Services
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.timeouts import wait_for_change, wait_for_outcome
from kvnode.shard.apply_result import Expired, Granted
from kvnode.shard.budget import read_cost
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import DATA
from kvnode.shard.waiters import ShardWaiters
from kvnode.space.accounting import Space
from kvnode.types import STRONG, Seconds, Shard, Txn

KEYS_LISTED = 4
SORTED_PER_UNIT = 10
"""Sorting this many lease ids takes about as long as reading one row."""
POLL_INTERVAL: Seconds = 0.05
type Serve[Request: LibraryMessage, T] = Callable[[Replica, Request, RequestContext], Awaitable[T]]


@dataclass(eq=False, repr=False)
class LeaseRouter:
    """Serves validated lease requests. All of them are safe to retry after any outcome."""

    services: Services
    lessor: Lessor
    space: Space
    clock_drift_max: float

    def __post_init__(self) -> None:
        self.router = self.services.router
        self.local = self.services.local

    async def _at_leader[Request: LibraryMessage, T](
        self, shard: Shard, serve: Serve[Request, T], request: Request, context: RequestContext
    ) -> T:
        method = type(request).__name__.removesuffix("Request")
        operation = FindLeader(self.services, context, shard, method, request.SerializeToString())
        operation.is_write = not isinstance(request, kv_pb2.LeasesRequest)
        try:
            outcome = await result_of(operation)
            if isinstance(outcome, bytes):
                response: T = getattr(kv_pb2, f"{method}Response").FromString(outcome)
                return response
            return await serve(outcome, request, context)
        except KvnodeError as error:
            raise operation.final_error(error) from None

    async def _at_leaders[Request: LibraryMessage, T](
        self, requests: Mapping[Shard, Request], serve: Serve[Request, T], context: RequestContext
    ) -> list[T]:
        if len(requests) == 1:
            # Another task would delay a renewal by a loop iteration, in which its lease could expire.
            [(only, part)] = requests.items()
            return [await self._at_leader(only, serve, part, context)]
        context.timeline.enter(SHARD_READS)
        context = context.untimed()
        parts = [self._at_leader(shard, serve, request, context) for shard, request in requests.items()]
        # Wait for all parts even if one fails, because the request counts against its caller's limit only
        # until it returns.
        responses: list[T] = []
        for outcome in await asyncio.gather(*parts, return_exceptions=True):
            if isinstance(outcome, BaseException):
                raise outcome
            responses.append(outcome)
        return responses

    async def grant(self, request: kv_pb2.GrantRequest, context: RequestContext) -> kv_pb2.GrantResponse:
        """Grant a lease in the shard of the request's key."""
        return await self._at_leader(self.router.map.shard_of(request.key), self._grant, request, context)

    async def _grant(
        self, replica: Replica, request: kv_pb2.GrantRequest, context: RequestContext
    ) -> kv_pb2.GrantResponse:
        grant = GrantCommand(ttl_ms=request.ttl_ms, shard=replica.shard, owner=request.owner)
        granted = await propose(self.services, replica, Command(grant=grant), context)
        assert isinstance(granted, Granted)
        served = self.local.served(replica, STRONG)
        return kv_pb2.GrantResponse(
            lease=granted.lease, ttl_ms=request.ttl_ms, clock_drift_max=self.clock_drift_max, served=served
        )

    async def renew(self, request: kv_pb2.RenewRequest, context: RequestContext) -> kv_pb2.RenewResponse:
        """Renew leases with the next `Lessor` entry of each of their shards.

        A lease from before a split has a copy in each child of its shard. The entry node renews all of them,
        and reports the lease as ended if any one has ended (invariant 19). A lease that has only one key
        is renewed only in that key's shard, and its other copies expire.
        """
        if request.HasField("shard"):
            return await self._at_leader(request.shard, self._renew, request, context)
        splits = self.router.map.splits
        homes = {lease: [shard_of_lease(lease)] for lease in request.leases}
        single = self._shards_of_only_keys(request) if splits else {}
        responses = await self._at_leaders(_renewals(request, homes | single), self._renew, context)
        self._check_layout(splits)
        copies = {
            lease: self._copies_of(lease, shared)
            for response in responses
            for lease, shared in sorted(response.shared.items())
            if lease not in single
        }
        if copies:
            responses += await self._at_leaders(_renewals(request, copies), self._renew, context)
            self._check_layout(splits)
        return kv_pb2.RenewResponse(
            ended=dict.fromkeys(lease for response in responses for lease in response.ended),
            key_changed=[lease for response in responses for lease in response.key_changed],
            served=responses[0].served,
        )

    def _shards_of_only_keys(self, request: kv_pb2.RenewRequest) -> dict[int, list[Shard]]:
        shard_map = self.router.map
        leases = set(request.leases)
        shards = {each.lease: shard_map.shard_of(each.key) for each in request.keys if each.is_only_key}
        return {
            lease: [shard]
            for lease, shard in shards.items()
            if lease in leases and shard_map.descends_from(shard, shard_of_lease(lease))
        }

    def _copies_of(self, lease: int, shared: int) -> Sequence[Shard]:
        """Return the other shards that have a lease which was granted among `shared` shards."""
        return children_of(shard_of_lease(lease), shared, self.router.map.shards)[1:]

    def _check_layout(self, splits: int) -> None:
        if splits != self.router.map.splits:
            raise split_in_progress()

    async def _renew(
        self, replica: Replica, request: kv_pb2.RenewRequest, context: RequestContext
    ) -> kv_pb2.RenewResponse:
        """Renew the leases of one shard.

        Only active leases are logged, so made-up ids use no space (invariant 21).

        A new or deposed leader may not have applied a grant. A lease is therefore reported as ended only if
        it is still unknown after a log entry or a ReadIndex round that began after the request arrived.
        """
        renewed = await self._renew_active(replica, request.leases, context)
        if renewed is None:
            await self.router.read_index(replica, context)
            renewed = set()
        rest = [lease for lease in request.leases if lease not in renewed]
        renewed |= await self._renew_active(replica, rest, context) or set()
        ended = [lease for lease in rest if lease not in renewed]
        self.local.check_hosted(replica)  # After a split, the entry has renewed only one of the copies.
        active = replica.machine.expiry.leases.active
        shared = {
            lease: active[lease].shared for lease in renewed if lease in active and active[lease].shared
        }
        shard_map = self.router.map
        keys = [
            each
            for each in request.keys
            if each.lease in renewed
            and (each.lease not in shared or shard_map.shard_of(each.key) == replica.shard)
        ]
        changed = await self._changed_keys(replica, keys, context) if keys else []
        served = self.local.served(replica, STRONG)
        return kv_pb2.RenewResponse(ended=ended, key_changed=changed, shared=shared, served=served)

    async def _changed_keys(
        self, replica: Replica, keys: Sequence[kv_pb2.LeasedKey], context: RequestContext
    ) -> list[int]:
        """Return the leases whose keys were deleted or written again (invariant 28).

        The replica has just applied the renewal's entry, so it has every write that preceded the request. The
        access policy has removed the keys that the caller may not read (invariant 27).
        """
        loaded = self.services.prefetcher.load({replica.shard: [DATA + expected.key for expected in keys]})
        if not loaded.done():
            await asyncio.wait((loaded,), timeout=(context.deadline - self.local.driver.time()) / 2)
            if not loaded.done():
                # A slow disk must not fail the renewal (invariant 21). A later one checks the keys.
                return []
        changed = []
        work = 0
        for expected in keys:
            if work >= rules.APPLY_WORK_MAX:
                work = 0
                await asyncio.sleep(0)
            self.local.check_hosted(replica)
            try:
                found = replica.machine.rows.version(expected.key)
            except CorruptRow:
                continue  # An error would cost the caller its other leases. A later renewal checks the key.
            if found is None or (found.lease, found.revision) != (expected.lease, expected.revision):
                changed.append(expected.lease)
            work += read_cost(expected.key, len(found.value or b"") if found is not None else 0)
        return changed

    async def _renew_active(
        self, replica: Replica, leases: Sequence[int], context: RequestContext
    ) -> set[int] | None:
        """Return the leases that were renewed, or None if none was active and so no entry was proposed."""
        active = replica.machine.expiry.leases.active
        known = [lease for lease in leases if lease in active]
        if not known:
            return None
        context.timeline.enter(WAL_QUEUE)
        applied = self.lessor.renew(replica.shard, known)
        outcome = await wait_for_outcome(
            applied, context.deadline, lambda: self.local.write_timeout_error(replica)
        )
        context.timeline.enter(REPLY)
        return {lease for lease in known if lease not in outcome.unknown}

    async def revoke(self, request: kv_pb2.RevokeRequest, context: RequestContext) -> kv_pb2.RevokeResponse:
        """Revoke a lease and delete its keys, which may take several log entries."""
        if request.HasField("shard") or context.hops:
            shard = request.shard if request.HasField("shard") else shard_of_lease(request.lease)
            return await self._at_leader(shard, self._revoke, request, context)
        splits = self.router.map.splits
        home = shard_of_lease(request.lease)
        response = await self._at_leader(home, self._revoke, request, context)
        if response.found or not splits:
            return response
        # The lease may have copies even if the one in its id has expired, because not all are renewed.
        self._check_layout(splits)
        shard_map = self.router.map
        context.timeline.enter(SHARD_READS)
        parts = [
            self._at_leader(
                shard,
                self._revoke,
                kv_pb2.RevokeRequest(
                    lease=request.lease, allowed_prefixes=request.allowed_prefixes, shard=shard
                ),
                context.untimed(),
            )
            for shard in range(shard_map.shards)
            if shard_map.descends_from(shard, home)
        ]
        outcomes = await asyncio.gather(*parts, return_exceptions=True)
        revoked = [each for each in outcomes if isinstance(each, kv_pb2.RevokeResponse) and each.found]
        for error in (each for each in outcomes if isinstance(each, BaseException)):
            if revoked and isinstance(error, KvnodeError) and not isinstance(error, StaleShardMap):
                raise OutcomeUnknown(
                    f"lease {request.lease} was revoked in only some of its shards: {error}"
                ) from error
            raise error
        self._check_layout(splits)
        return revoked[0] if revoked else kv_pb2.RevokeResponse(served=response.served)

    async def _revoke(
        self, replica: Replica, request: kv_pb2.RevokeRequest, context: RequestContext
    ) -> kv_pb2.RevokeResponse:
        if self.router.map.splits and not request.HasField("shard"):
            state = replica.machine.expiry.leases.active.get(request.lease)
            if state is not None and state.shared:
                return kv_pb2.RevokeResponse(shared=state.shared)
        command = Command(
            revoke=RevokeCommand(lease=request.lease, allowed_prefixes=list(request.allowed_prefixes))
        )
        outcome = await self._revoke_once(replica, command, context)
        found = not outcome.unknown
        try:
            while outcome.is_full:
                outcome = await self._revoke_once(replica, command, context)
            await self._delete_locked_keys(replica, request.lease, command, context)
        except KvnodeError as error:
            raise OutcomeUnknown(
                f"lease {request.lease} was revoked, but its keys are still being deleted: {error}"
            ) from error
        return kv_pb2.RevokeResponse(found=found, served=self.local.served(replica, STRONG))

    async def _delete_locked_keys(
        self, replica: Replica, lease: int, command: Command, context: RequestContext
    ) -> None:
        """Wait until the keys that the revocation had to skip are deleted (invariant 19).

        A transaction is acknowledged before it writes its keys and releases its locks, so even the caller's
        own last one may still lock a key of the lease, or add one. No later transaction can add one.
        """
        earlier = list(replica.machine.transactions.prepared)
        attaching = replica.machine.transactions.attaching_to(lease)

        def are_resolved(transactions: list[Txn]) -> bool:
            return not any(txn in replica.machine.transactions.prepared for txn in transactions)

        def are_deleted() -> bool:
            return lease not in replica.machine.expiry.leases.ending and are_resolved(attaching)

        await self._wait_for_locks(replica, lambda: are_deleted() or are_resolved(earlier), context)
        if not are_deleted():
            await self._revoke_once(replica, command, context)  # This is faster than the lessor's next tick.
            await self._wait_for_locks(replica, are_deleted, context)

    async def _wait_for_locks(
        self, replica: Replica, are_released: Callable[[], bool], context: RequestContext
    ) -> None:
        """Wait until the condition holds. Raise `Unavailable` shortly before the deadline."""
        loop = self.local.driver.loop
        until = context.deadline - POLL_INTERVAL
        while not are_released():
            if loop.time() >= until:
                raise Unavailable("a transaction has locked one of them; try again", shard=replica.shard)
            context.timeline.enter(LOCK_WAIT)
            with context.long_wait:
                await wait_for_change(loop.create_future(), until, [replica.waiters], ShardWaiters.for_change)
            context.timeline.enter(REPLY)

    async def _revoke_once(self, replica: Replica, command: Command, context: RequestContext) -> Expired:
        await self._wait_for_flush(context)
        outcome = await propose(self.services, replica, command, context)
        assert isinstance(outcome, Expired)
        return outcome

    async def _wait_for_flush(self, context: RequestContext) -> None:
        """Wait while more deletes could make the next flush too large to fit.

        Raise `Overloaded` shortly before the deadline.
        """
        while self.space.is_flush_behind():
            if self.local.driver.time() + POLL_INTERVAL >= context.deadline:
                raise Overloaded(
                    f"{self.router.me} is low on space and must flush before it can revoke a lease; try again"
                )
            await asyncio.sleep(POLL_INTERVAL)

    async def leases(self, request: kv_pb2.LeasesRequest, context: RequestContext) -> kv_pb2.LeasesResponse:
        """List one page of leases, with a strong read of each shard."""
        shards = [request.shard] if request.HasField("shard") else range(self.router.map.shards)
        requests = {shard: kv_pb2.LeasesRequest(after=request.after, shard=shard) for shard in shards}
        splits = self.router.map.splits
        responses = await self._at_leaders(requests, self._leases, context)
        self._check_layout(splits)
        merged: dict[int, kv_pb2.LeaseStatus] = {}
        for info in (info for response in responses for info in response.leases):
            if (first := merged.setdefault(info.lease, info)) is not info:
                first.keys.extend(info.keys[: KEYS_LISTED - len(first.keys)])
        found = [merged[lease] for lease in sorted(merged)]
        # A lease counts in the shard of its id, but after a split that copy may have expired.
        count = max(len(found) * (len(requests) > 1), sum(response.count for response in responses))
        return kv_pb2.LeasesResponse(leases=found[: limits.LEASES_PAGE_MAX], count=count)

    async def _leases(
        self, replica: Replica, request: kv_pb2.LeasesRequest, context: RequestContext
    ) -> kv_pb2.LeasesResponse:
        await self.router.read_index(replica, context)
        work = (
            len(replica.machine.expiry.leases.active) // SORTED_PER_UNIT
            + limits.LEASES_PAGE_MAX * KEYS_LISTED
        )
        await self.services.scheduler.reserve(context.flow, "leases", work, context.timeline)
        self.local.check_hosted(replica)
        expiry = replica.machine.expiry
        ids = sorted(expiry.leases.active)
        lease_time_ms = max(replica.lease_time_ms(), expiry.lease_time_ms)
        copies = sum(shard_of_lease(lease) != replica.shard for lease in ids) if self.router.map.splits else 0
        response = kv_pb2.LeasesResponse(count=len(ids) - copies)
        first = bisect_right(ids, request.after)
        for lease in ids[first : first + limits.LEASES_PAGE_MAX]:
            state = expiry.leases.active[lease]
            keys = list(islice(expiry.keys_of(lease), KEYS_LISTED))
            response.leases.add(
                lease=lease, ttl_ms=state.ttl_ms, left_ms=max(0, state.expires - 1 - lease_time_ms), keys=keys
            )
        return response


def _renewals(
    request: kv_pb2.RenewRequest, shards: Mapping[int, Sequence[Shard]]
) -> dict[Shard, kv_pb2.RenewRequest]:
    """Return a request for each shard, given the shards in which each lease is to be renewed."""
    parts: dict[Shard, kv_pb2.RenewRequest] = {}
    for lease, holders in shards.items():
        for shard in holders:
            if shard not in parts:
                parts[shard] = kv_pb2.RenewRequest(shard=shard)
            parts[shard].leases.append(lease)
    for expected in request.keys:
        for shard in shards.get(expected.lease, ()):
            parts[shard].keys.append(expected)
    return parts
