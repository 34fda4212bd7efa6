"""Determines where a watch starts, and waits until the replica meets its consistency (docs/watch.md)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from kvapi.v1 import kv_pb2
from kvnode.codec.messages import AwaitedWrite, OriginPosition, SessionPosition
from kvnode.errors import Compacted, Unavailable, split_in_progress
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.routing import session
from kvnode.routing.operation import Services
from kvnode.routing.own_writes import are_settled, not_applied, own_writes
from kvnode.runtime.request_context import RequestContext
from kvnode.types import BOUNDED, SESSION, STRONG, Seconds, Shard
from kvnode.watch.filter import Filter
from kvnode.watch.watcher import Watcher, position_of, staleness_max
from kvnode.watch.watcher_group import WatcherGroup


@dataclass(frozen=True)
class WatcherOpener:
    """Creates the watchers of this node's replicas."""

    services: Services

    async def wait_for_own_writes(self, request: kv_pb2.WatchRequest, shard: Shard, until: Seconds) -> None:
        """Wait until the replica has the client's eventual writes of the keys that a new watch selects.

        Raises:
            Unavailable: A write has not been applied by `until`.
        """
        services = self.services
        replica = services.local.replicas.get(shard)  # Without one, the node that feeds the proxy waits.
        token = request.session if request.consistency == STRONG else b""
        if services.shard_map.is_frozen and any(
            each.shard >= services.shard_map.shards for each in request.seen
        ):
            raise split_in_progress()
        if replica is None or request.resume or not (token or request.seen):
            return
        seen = next((_awaited_in(each) for each in request.seen if each.shard == shard), None)
        if request.key:
            awaited = own_writes(services, shard, token, seen, {request.key: None})
        else:
            watched = Filter.of(request)
            awaited = own_writes(services, shard, token, seen, {}, [Interval(watched.start, watched.end)])
        await services.local.wait_for_writes(
            replica, lambda: are_settled(services, replica, awaited), until, RequestContext(until)
        )
        if not are_settled(services, replica, awaited):
            raise not_applied(replica, awaited[-1])

    async def open(
        self,
        group: WatcherGroup,
        request: kv_pb2.WatchRequest,
        wake: Callable[[], None],
        context: RequestContext,
    ) -> Watcher:
        """Create the watcher for a validated request.

        Raises:
            Compacted: The token is from another generation or from lost changes, and `resync` is not set.
            SessionLost: The session has seen changes that this cluster does not have.
            StaleShardMap: A token is from a split that this node has missed.
            KvnodeError: The ReadIndex or the wait for locks failed, as in a strong read.
        """
        replica = group.replica
        watch_filter = Filter.of(request)
        if request.prefix.startswith(b"lock/{") and request.start:  # The SDK waits for a lock in this way.
            self.services.activity.count_contention(request.prefix)
        self.services.proposer.check_generation(request.session if request.consistency == SESSION else b"")
        resume = session.decode(request.resume)
        # Another generation may have had other shards, so any of its positions concerns this shard.
        is_other_generation = session.is_of_other_generation(resume, self.services.shard_map)
        if not is_other_generation:
            session.check_shards_known(resume.positions, self.services.shard_map)
        token = None if is_other_generation else _latest(self._covering(resume.positions, replica.shard))
        session_position = None
        if request.consistency == SESSION:
            # The session may have read some of the keys before a split, and others after it.
            merged = session.ParsedToken(request.session).positions.values()
            session_position = min(self._covering(merged, replica.shard), key=position_of, default=None)
        await self._wait_for_start(group, request, watch_filter, token, session_position, context)
        start = token or session_position
        # A position beyond the leader's commit index is also from another generation, for example after an
        # old backup was restored. The replica will never reach it.
        is_foreign = is_other_generation or (
            start is not None
            and (start.revision > replica.applied or start.history not in (0, replica.machine.generation))
        )
        if is_foreign and self.services.shard_map.is_frozen:
            raise split_in_progress()  # The token may be from a new shard.
        if is_foreign and not request.resync:
            raise Compacted(
                f"shard {replica.shard}: the token is from another cluster, or refers to changes that this "
                "cluster has lost; resume with resync",
                shard=replica.shard,
            )
        watcher = Watcher(
            group,
            request,
            watch_filter,
            self.services.driver,
            self.services.local.replicas,
            self.services.shard_map,
            wake,
            context.flow,
        )
        try:
            if is_foreign or (token is None and request.snapshot):
                watcher.reset(0, is_resync=is_foreign)
            elif start is not None:
                watcher.resume(start)
        except Unavailable:
            watcher.close()
            raise
        return watcher

    def _covering(self, positions: Iterable[SessionPosition], shard: Shard) -> list[SessionPosition]:
        """Return the positions of a shard, and those of its ancestors from before their splits."""
        return [each for each in positions if self.services.shard_map.is_covered(shard, each)]

    async def _wait_for_start(
        self,
        group: WatcherGroup,
        request: kv_pb2.WatchRequest,
        watch_filter: Filter,
        token: SessionPosition | None,
        session_position: SessionPosition | None,
        context: RequestContext,
    ) -> None:
        """Wait until the replica has the changes that the watch must not miss, and their locks are free."""
        replica = group.replica
        now = self.services.driver.loop.time()
        start = token or session_position
        index = start.revision if start else 0
        is_linearizable = request.consistency == STRONG and (
            token is None or token.history != replica.machine.generation
        )
        if is_linearizable or replica.applied < index or group.staleness(now) > staleness_max(request):
            index = await self.services.router.read_index(replica, context)
            group.fresh_at = max(group.fresh_at, now)
        watched = Interval(watch_filter.start, watch_filter.end)
        if token is not None:
            # Another replica has resolved these transactions, and the watch has received their events.
            voted = index if is_linearizable else min(token.voted, token.revision)
            await self.services.locks.until_readable(replica, watched, voted, context)
        else:
            if request.consistency == BOUNDED and request.snapshot:
                index = replica.applied
            # An acknowledged transaction may so far be only prepared on this shard, so wait for its locks.
            await self.services.locks.until_readable(replica, watched, index, context)
            if session_position is not None:
                session.check_history(replica, session_position)
                session_position.voted = 0  # It may stem from a watch of other keys.


def _awaited_in(seen: kv_pb2.SessionPosition) -> SessionPosition:
    """Convert the fields that `own_writes` uses. Validation has not limited the others."""
    position = SessionPosition(shard=seen.shard, generation=seen.generation)
    position.awaited = [
        AwaitedWrite(
            key=each.key,
            write=OriginPosition(
                node=each.write.node, incarnation=each.write.incarnation, sequence=each.write.sequence
            ),
        )
        for each in seen.awaited
    ]
    return position


def _latest(candidates: Sequence[SessionPosition]) -> SessionPosition | None:
    return max(
        reversed(candidates), key=lambda position: (position.history, position_of(position)), default=None
    )
