"""Where a watch begins in a replica, and what that must have applied first: the consistency levels of docs/watch.md."""

from __future__ import annotations

from collections.abc import Callable

from kvapi.v1 import kv_pb2
from kvnode.errors import Compacted
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.routing import session
from kvnode.routing.router import SESSION, STRONG, Router
from kvnode.runtime.request_context import RequestContext
from kvnode.watch.filter import Filter
from kvnode.watch.watcher import Watcher, position_of, staleness_max
from kvnode.watch.watcher_group import WatcherGroup


async def open_cursor(
    router: Router,
    audience: WatcherGroup,
    request: kv_pb2.WatchRequest,
    wake: Callable[[], None],
    context: RequestContext,
) -> Watcher:
    """For a checked request. Raises what a strong read does, `Compacted`, `SessionLost`."""
    replica = audience.replica
    wanted = Filter.of(request)
    now = router.local.driver.loop.time()
    router.local.check_generation(request.session if request.consistency == SESSION else b"")
    resume = session.decode(request.resume)
    # The other generation may have had other shards, so any of its positions concerns this shard.
    is_other_generation = session.is_of_other_generation(resume, router.map)
    said = [one for one in resume.positions if one.shard == replica.shard and not is_other_generation]
    token = max(reversed(said), key=lambda one: (one.history, position_of(one)), default=None)
    seen = (
        session.position(session.decode(request.session), replica.shard)
        if request.consistency == SESSION
        else None
    )
    least = token or seen
    index = least.revision if least else 0
    is_linearizable = request.consistency == STRONG and (
        token is None or token.history != replica.machine.history
    )
    if is_linearizable or replica.applied < index or audience.staleness(now) > staleness_max(request):
        index = await router.read_index(replica, context)
        audience.fresh_at = max(audience.fresh_at, now)
    if token is None:
        # A transaction that was answered may have only its vote here so far.
        await router.local.locks.until_readable(replica, Interval(wanted.start, wanted.end), index, context)
        if seen is not None:
            session.check_history(replica, seen)
    # What is ahead of the leader's commit index is of another history, too (an old copy was restored): it will never come.
    is_foreign = is_other_generation or (
        least is not None
        and (least.revision > replica.applied or least.history not in (0, replica.machine.history))
    )
    if is_foreign and not request.resync:
        raise Compacted(
            f"shard {replica.shard}: the token is of another cluster, or of changes that this one has lost; resume with resync",
            shard=replica.shard,
        )
    cursor = Watcher(audience, request, wanted, router.local, wake, context.user)
    if is_foreign or (token is None and request.snapshot):
        cursor.reset(0, again=is_foreign)
    elif least is not None:
        cursor.resume(least)
    return cursor
