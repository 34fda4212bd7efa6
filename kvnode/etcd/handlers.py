"""Serves the keyspace requests that are rare or that wait: leases, the history and the keyspace's state."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from itertools import islice

from kvapi.v1 import kv_pb2
from kvnode import limits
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
from kvnode.errors import KeyspaceError
from kvnode.etcd.operations import header_of, keyspace_of
from kvnode.etcd.watcher import KeyspaceWatcher, filter_of
from kvnode.routing.router import Router
from kvnode.runtime.request_context import RequestContext
from kvnode.runtime.space import Space
from kvnode.runtime.timeouts import wait_for_event
from kvnode.shard.keyspace.history import Keyspace
from kvnode.shard.keyspace.leases import etcd_id_of, find_lease, leases_of
from kvnode.shard.replica import Replica
from kvnode.types import Seconds
from kvnode.watch.event_batch import Budget
from kvnode.watch.manager import WatchManager

CHANGES_WAIT: Seconds = 1.0
"""The longest time that a request for changes waits or searches before it reports how far it has come."""
CHANGES_WAIT_MIN: Seconds = 0.05
"""A request waits for half of the time until its deadline. Without a minimum, a lock's waiter would spin."""


@dataclass(frozen=True)
class Handlers:
    """The coroutines behind `AtReplica` and `AtLeader`. Each returns a serialized `KeyspaceResponse`."""

    router: Router
    lease_handlers: LeaseHandlers
    watches: WatchManager
    space: Space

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
            granted_s = expiry.leases.active[lease].ttl_ms // 1000
            renewed = await self.lease_handlers.serve(kv_pb2.RenewRequest(leases=[lease]), context)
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
                response.keys = _keys_of(replica, keyspace, lease)
        return KeyspaceResponse(lease_time_to_live=response).encode()

    async def leases(self, replica: Replica, request: KeyspaceRequest, context: RequestContext) -> bytes:
        """List the keyspace's leases."""
        self.router.local.check_hosted(replica)
        keyspace = keyspace_of(replica, request)
        expiry = replica.machine.expiry
        leases = [
            EtcdLeaseRequest(ID=etcd_id_of(expiry, keyspace, lease)) for lease in leases_of(expiry, keyspace)
        ]
        response = EtcdLeaseLeasesResponse(header=header_of(replica, keyspace, request.member), leases=leases)
        return KeyspaceResponse(lease_leases=response).encode()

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
            is_full=not self.space.majority_has_room(replica),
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
        watcher = KeyspaceWatcher(group, keyspace, watch_filter, start, is_woken.set, context.user)
        try:
            await self._fill(response, watcher, is_woken, asked.wait, context)
        except KeyspaceError as error:
            if error.metadata["kind"] != "compacted":
                raise
            response.compact_revision = watcher.compacted
        finally:
            watcher.close()
        return KeyspaceResponse(changes=response).encode()

    async def _fill(
        self,
        response: EtcdWatchResponse,
        watcher: KeyspaceWatcher,
        is_woken: asyncio.Event,
        waits: bool,
        context: RequestContext,
    ) -> None:
        assert response.header is not None
        loop = self.watches.loop
        until = loop.time() + min(CHANGES_WAIT, max(CHANGES_WAIT_MIN, (context.deadline - loop.time()) / 2))
        while True:
            is_woken.clear()
            batch = watcher.read(Budget()) if watcher.is_readable else None
            response.header.revision = watcher.revision
            if batch is not None:
                response.events = batch.changes
            if batch is not None or loop.time() >= until or not (waits or watcher.is_readable):
                return
            if watcher.is_readable:
                await asyncio.sleep(0)
            else:
                with context.long_wait:
                    await wait_for_event(is_woken, until)


def _keys_of(replica: Replica, keyspace: Keyspace, lease: int) -> list[bytes]:
    count_max = limits.KEYSPACE_LEASE_KEYS_LISTED_MAX
    keys = list(islice(replica.machine.expiry.keys_of(lease), count_max + 1))
    if len(keys) > count_max:
        raise KeyspaceError(
            f"the lease has more than {count_max} keys; ask for its TTL without the keys",
            kind="too_much_work",
        )
    return [key[len(keyspace.prefix) :] for key in keys if key.startswith(keyspace.prefix)]
