"""Serves the keyspace requests that are rare or that wait: leases, the history and the keyspace's state."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from functools import partial
from typing import Final

from kvapi.v1 import kv_pb2
from kvcommon.keyspaces import prefix_of
from kvnode import limits, rules
from kvnode.api.lease_handlers import LeaseHandlers
from kvnode.codec.messages import (
    EtcdLeaseLeasesResponse,
    EtcdLeaseRequest,
    EtcdLeaseResponse,
    EtcdLeaseTimeToLiveResponse,
    EtcdWatchResponse,
    KeyspaceList,
    KeyspaceRequest,
    KeyspaceResponse,
    KeyspaceStatus,
)
from kvnode.errors import ErrorKind, KeyspaceError, Unavailable
from kvnode.etcd.calls import embed
from kvnode.etcd.operations import header_of, keyspace_of
from kvnode.etcd.watcher import KeyspaceWatcher, filter_of
from kvnode.protocol.two_phase_commit.locks import deletion_of
from kvnode.routing.router import Router
from kvnode.runtime.request_context import LongWait, RequestContext
from kvnode.runtime.response_memory import no_response_memory
from kvnode.runtime.timeouts import wait_for_event
from kvnode.scheduling.scheduler import Scheduler
from kvnode.shard.budget import copy_cost, read_cost
from kvnode.shard.evaluate import check_lease_keys
from kvnode.shard.keyspace.history import Keyspace
from kvnode.shard.keyspace.leases import check_migrated_lease, etcd_id_of, find_lease
from kvnode.shard.replica import Replica
from kvnode.space.accounting import Space
from kvnode.types import Seconds
from kvnode.watch.event_batch import ITERATION_BUDGET_US, Budget
from kvnode.watch.manager import WatchManager

CHANGES_WAIT: Seconds = 1.0
"""The longest time that a request for changes waits or searches before it reports how far it has come."""
CHANGES_WAIT_MIN: Seconds = 0.05
"""A request waits for half of the time until its deadline. Without a minimum, a lock's waiter would spin."""
LARGE_REVISION_SHARE: Final = 0.75
"""The share of its time for which a request reads a large revision. The response must not be too late."""
CHANGES_READ_AGAIN_MAX = 20_000
"""A revision with more changes is reported as compacted if one request cannot read it."""
LISTED_PER_TURN = 2_000
"""The leases, or the keys of a lease, that a request lists before other work gets a turn."""
SMALL_READ_WORK = 100
"""A read of changes with less work than this costs no more than any other request, and is not charged."""


@dataclass(frozen=True)
class Handlers:
    """The coroutines behind `AtReplica` and `LeaseAtLeader`. Each returns a serialized `KeyspaceResponse`."""

    router: Router
    lease_handlers: LeaseHandlers
    watches: WatchManager
    space: Space
    scheduler: Scheduler

    async def keep_alive(self, replica: Replica, request: KeyspaceRequest, context: RequestContext) -> bytes:
        """Renew a lease with the lessor's next entry. An unknown lease gets the TTL 0."""
        assert request.lease_keep_alive is not None
        etcd_id = request.lease_keep_alive.ID
        expiry = replica.machine.expiry
        known = replica.machine.keyspaces.by_name.get(request.keyspace)
        if known is None or not find_lease(expiry, known, etcd_id, request):
            await self._catch_up(replica, context)  # A new or deposed leader may not have applied the grant.
        keyspace = keyspace_of(replica, request)
        expiry = replica.machine.expiry
        ttl_s = 0
        if lease := find_lease(expiry, keyspace, etcd_id, request):
            check_migrated_lease(expiry, lease, request)
            granted_s = expiry.leases.active[lease].ttl_ms // 1000
            # After a split, the copies of the lease in other shards have no keys, and may expire.
            renewal = kv_pb2.RenewRequest(leases=[lease], shard=replica.shard)
            renewed = await self.lease_handlers.serve(renewal, context)
            assert isinstance(renewed, kv_pb2.RenewResponse)
            ttl_s = 0 if renewed.ended else granted_s
        header = header_of(replica, keyspace, request.member)
        return KeyspaceResponse(lease=EtcdLeaseResponse(header=header, ID=etcd_id, TTL=ttl_s)).encode()

    async def _catch_up(self, replica: Replica, context: RequestContext) -> None:
        await self.router.read_index(replica, context)
        self.router.local.check_hosted(replica)

    async def time_to_live(
        self, replica: Replica, request: KeyspaceRequest, context: RequestContext
    ) -> bytes:
        """Describe a lease. An unknown lease gets the TTL -1."""
        asked = request.lease_time_to_live
        assert asked is not None
        await self._catch_up(replica, context)
        if asked.keys:
            await self.scheduler.reserve(context.flow, "leases", LISTED_PER_TURN, context.timeline)
            await self._until_deleted(replica, prefix_of(request.keyspace), context)
        keyspace = keyspace_of(replica, request)
        expiry = replica.machine.expiry
        header = header_of(replica, keyspace, request.member)
        response = EtcdLeaseTimeToLiveResponse(header=header, ID=asked.ID, TTL=-1)
        if lease := find_lease(expiry, keyspace, asked.ID, request):
            state = expiry.leases.active[lease]
            # The time is rounded down, and some of it has always passed.
            left_ms = state.expires - 2 - max(replica.lease_time_ms(), expiry.lease_time_ms)
            response.TTL = max(0, left_ms // 1000)
            response.grantedTTL = state.ttl_ms // 1000
            if asked.keys:
                response.keys = await self._keys_of(
                    replica, keyspace, lease, request.allowed_prefixes, context
                )
        return KeyspaceResponse(lease_time_to_live=response).encode()

    async def _until_deleted(self, replica: Replica, prefix: bytes, context: RequestContext) -> None:
        """Wait while the keyspace has an unfinished deletion (invariant 36)."""
        if deletion_of(prefix) in replica.machine.transactions.locks:
            await self.router.local.locks.until_readable(replica, prefix, 0, context)
        self.router.local.check_hosted(replica)

    async def _keys_of(
        self, replica: Replica, keyspace: Keyspace, lease: int, prefixes: list[bytes], context: RequestContext
    ) -> list[bytes]:
        """List a lease's keys in parts, as they are now (invariant 36). The caller has the first turn."""
        keys: list[bytes] = []
        first_revision = keyspace.info.revision
        start: bytes | None = keyspace.prefix
        while start is not None:
            if start != keyspace.prefix:
                await self.scheduler.reserve(context.flow, "leases", LISTED_PER_TURN, context.timeline)
                await self._until_deleted(replica, keyspace.prefix, context)
            _check_history(replica, keyspace, None)
            check_lease_keys(replica.machine.expiry, lease, prefixes)
            start = _add_keys(keys, replica.machine.expiry.keys_of(lease, start), keyspace)
            if len(keys) > limits.KEYSPACE_LEASE_KEYS_LISTED_MAX:
                raise KeyspaceError(
                    f"the lease has more than {limits.KEYSPACE_LEASE_KEYS_LISTED_MAX} keys; ask for its TTL "
                    "without the keys",
                    kind=ErrorKind.TOO_MUCH_WORK,
                )
        before = await self._attached_at(replica, keyspace, lease, first_revision, context)
        if before:
            keys = [key for key in keys if key not in before]
            keys += [key for key, was_attached in before.items() if was_attached]
            keys.sort()
        return keys

    async def _attached_at(
        self, replica: Replica, keyspace: Keyspace, lease: int, revision: int, context: RequestContext
    ) -> dict[bytes, bool]:
        """Return the lease's keys that have changed since `revision`, and whether it had them then."""
        before: dict[bytes, bool] = {}
        last = keyspace.info.revision
        revision += 1
        ordinal = 0
        work = 0
        while revision <= last:
            if work <= 0:
                await self.scheduler.reserve(context.flow, "leases", LISTED_PER_TURN, context.timeline)
                self.router.local.check_hosted(replica)
                _check_history(replica, keyspace, revision)
                work = LISTED_PER_TURN
            change = keyspace.change(revision, ordinal)
            work -= read_cost(b"", 0 if change is None else change.size_bytes)
            if change is None:
                revision += 1
                ordinal = 0
                continue
            ordinal += 1
            old = change.old()
            was_attached = old is not None and old.lease == lease
            if was_attached or change.new().lease == lease:
                before.setdefault(change.key[len(keyspace.prefix) :], was_attached)
        return before

    async def leases(self, replica: Replica, request: KeyspaceRequest, context: RequestContext) -> bytes:
        """List the keyspace's leases. A lease that is granted or that ends meanwhile may be missing."""
        await self.scheduler.reserve(context.flow, "leases", LISTED_PER_TURN, context.timeline)
        self.router.local.check_hosted(replica)
        keyspace = keyspace_of(replica, request)
        expiry = replica.machine.expiry
        parts = [EtcdLeaseLeasesResponse(header=header_of(replica, keyspace, request.member)).encode()]
        named = list(expiry.names.by_lease)
        for first in range(0, len(named), LISTED_PER_TURN):
            if first:
                await self.scheduler.reserve(context.flow, "leases", LISTED_PER_TURN, context.timeline)
            active = (
                lease for lease in named[first : first + LISTED_PER_TURN] if lease in expiry.leases.active
            )
            ids = (etcd_id_of(expiry, keyspace, lease) for lease in active)
            parts.append(
                EtcdLeaseLeasesResponse(leases=[EtcdLeaseRequest(ID=id_) for id_ in ids if id_]).encode()
            )
        return embed(b"", KeyspaceResponse.LEASE_LEASES_FIELD, b"".join(parts))

    async def describe(self, replica: Replica, request: KeyspaceRequest, context: RequestContext) -> bytes:
        """Return the state of the keyspace, whatever its phase."""
        keyspace = replica.machine.keyspaces.get(request.keyspace, 0)
        return KeyspaceResponse(status=self._status(replica, keyspace, request.member)).encode()

    async def list_shard(self, replica: Replica, request: KeyspaceRequest, context: RequestContext) -> bytes:
        """Return the state of every keyspace in the shard."""
        by_name = replica.machine.keyspaces.by_name
        statuses = [self._status(replica, by_name[name], request.member) for name in sorted(by_name)]
        return KeyspaceResponse(keyspaces=KeyspaceList(keyspaces=statuses)).encode()

    def _status(self, replica: Replica, keyspace: Keyspace, member: int) -> KeyspaceStatus:
        return KeyspaceStatus(
            header=header_of(replica, keyspace, member),
            info=keyspace.info,
            shard=replica.shard,
            leader=replica.raft.leader,
            commit_index=replica.raft.commit,
            applied_index=replica.applied,
            is_full=not self.space.majority_has_disk_space(replica),
        )

    async def changes(self, replica: Replica, request: KeyspaceRequest, context: RequestContext) -> bytes:
        """Return the next events of a key range, as one response of a watch would."""
        asked = request.changes
        assert asked is not None
        self.router.local.check_hosted(replica)
        keyspace = keyspace_of(replica, request)
        start = asked.start_revision or max(1, keyspace.info.compacted)
        response = EtcdWatchResponse(header=header_of(replica, keyspace, request.member))
        group = self.watches.watcher_group(replica.shard)
        assert group is not None
        assert response.header is not None
        is_woken = asyncio.Event()
        watch_filter = filter_of(request.keyspace, asked)
        watcher = KeyspaceWatcher(group, keyspace, watch_filter, start, is_woken.set, context.flow)
        events = b""
        try:
            events = await self._fill(response, watcher, is_woken, asked.wait, context)
        except KeyspaceError as error:
            if error.metadata["kind"] != ErrorKind.COMPACTED:
                raise
            response.compact_revision = watcher.compacted
        finally:
            watcher.close()
        return embed(b"", KeyspaceResponse.CHANGES_FIELD, response.encode() + events)

    async def _fill(
        self,
        response: EtcdWatchResponse,
        watcher: KeyspaceWatcher,
        is_woken: asyncio.Event,
        waits: bool,
        context: RequestContext,
    ) -> bytes:
        """Return the serialized events, and set the revision up to which they are complete."""
        assert response.header is not None
        loop = self.watches.loop
        left = context.deadline - loop.time()
        waits_until = loop.time() + min(CHANGES_WAIT, max(CHANGES_WAIT_MIN, left / 2))
        reads_until = max(waits_until, loop.time() + left * LARGE_REVISION_SHARE)
        while True:
            is_woken.clear()
            events = b""
            revision = watcher.revision
            if watcher.is_readable:
                events, revision = await self.scheduler.run(
                    context.flow, "changes", partial(self._read, watcher, context.long_wait), context.timeline
                )
            response.header.revision = revision
            # The next request would begin a large revision again, and perhaps never finish it either.
            until = reads_until if watcher.is_within_revision else waits_until
            is_late = loop.time() >= until
            if is_late and watcher.is_within_revision:
                if watcher.is_before_large_revision(CHANGES_READ_AGAIN_MAX):
                    raise watcher.give_up(revision + 1)
            if events or is_late or not (waits or watcher.has_backlog):
                return events
            if watcher.is_readable:
                await asyncio.sleep(0)
            else:
                with context.long_wait:
                    await wait_for_event(is_woken, until)

    def _read(self, watcher: KeyspaceWatcher, account: LongWait) -> tuple[bytes, int]:
        """Return the next events, serialized, and the revision up to which they are complete."""
        if account.is_response_memory_scarce() and watcher.is_before_large_revision():
            if not account.grow_response(limits.BATCH_RESPONSE_SIZE_BYTES_MAX):
                raise no_response_memory()  # `KvService` repeats the request when memory is free.
        budget = Budget()
        batch = watcher.read(budget)
        events = b"" if batch is None else batch.data()
        work = int(ITERATION_BUDGET_US - budget.left_us) + copy_cost(len(events))
        if work >= SMALL_READ_WORK:
            self.scheduler.charge(work)
        return events, watcher.revision


def _check_history(replica: Replica, keyspace: Keyspace, revision: int | None) -> None:
    """Make the request start again if the keyspace was replaced, or the changes of `revision` are gone."""
    info = keyspace.info
    is_replaced = replica.installing or replica.machine.keyspaces.by_name.get(info.name) is not keyspace
    if is_replaced or (revision is not None and info.compacted > revision):
        raise Unavailable(
            f"keyspace {info.name} was compacted or replaced while the keys of a lease were listed; try again"
        )


def _add_keys(keys: list[bytes], attached: Iterator[bytes], keyspace: Keyspace) -> bytes | None:
    """Add the attached keys of one turn. Return the native key at which the next turn starts, if any."""
    work = 0
    for key in attached:
        if key >= keyspace.end:
            break
        if work >= LISTED_PER_TURN:
            return key
        work += rules.scan_cost(key)
        keys.append(key[len(keyspace.prefix) :])
    return None
