"""Checks that bounded reads respect their staleness bound (docs/guarantees.md, "Bounded").

A response must reflect everything that any replica had applied `max_staleness_ms` before the request. The
bound is measured on the clocks of the replica and the leader, which may be slow by `MONOTONIC_DRIFT_MAX`.
Entries count from their first apply, which is never before their commit, so the check is slightly weaker than
the guarantee. It changes no state and draws no random numbers.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from kvnode.types import Index, Seconds, Shard

from .handler_hooks import on_each_load
from .loop import MONOTONIC_DRIFT_MAX

if TYPE_CHECKING:
    from kvnode.shard.replica import Replica

    from .world import World


class _KeyVersion(NamedTuple):
    """The state in which a log entry left a key."""

    place: Index
    revision: Index
    deleted: bool


class Staleness:
    """Records when each entry was first applied, and checks bounded reads against that."""

    def __init__(self, world: World) -> None:
        self._world = world
        self.first_index: Index = 0
        """The index after which the logs begin. It is above 0 after a restore."""
        self._applied: dict[Shard, list[tuple[Seconds, Index]]] = {}
        """For each final shard, the time at which each index with its keys was first applied."""
        self._versions: dict[bytes, list[_KeyVersion]] = {}
        """The versions of each key, in log order."""

    def watch(self, replica: Replica) -> None:
        """Record what this replica applies."""
        machine = replica.machine
        apply = replica.machine.apply
        shard = replica.shard

        def apply_and_note(entry: Any) -> Any:
            result = apply(entry)
            self.on_applied(shard, machine.applied)
            return result

        machine.apply = apply_and_note  # type: ignore[method-assign]
        on_each_load(machine, partial(self._watch_writes, replica))

    def _watch_writes(self, replica: Replica) -> None:
        machine = replica.machine
        write = machine._writer.write

        def write_and_note(key: bytes, value: bytes | None, old: Any, **fields: Any) -> None:
            write(key, value, old, **fields)
            if machine.applied >= self._latest(shard_of(key, self._world.final_shards)):
                self.on_write(key, machine.applied + 1, fields["revision"], deleted=value is None)

        machine._writer.write = write_and_note  # type: ignore[method-assign]

    def on_write(self, key: bytes, place: Index, revision: Index, *, deleted: bool) -> None:
        """Record a write of the entry at index `place`, when it is first applied."""
        self._versions.setdefault(key, []).append(_KeyVersion(place, revision, deleted))

    def on_applied(self, shard: Shard, index: Index) -> None:
        """Record that a replica has applied the log up to `index`."""
        for final in self._world.final_shards_in(shard, self._world.shards_at(index)):
            if index > self._latest(final):
                self._applied.setdefault(final, []).append((self._world.loop.now, index))

    def _latest(self, final: Shard) -> Index:
        return self._applied[final][-1][1] if final in self._applied else self.first_index

    def check(self, request: kv_pb2.GetRequest, response: kv_pb2.GetResponse, asked_at: Seconds) -> None:
        """Check the response to a bounded read that a client sent at `asked_at`."""
        shard = shard_of(request.key, self._world.final_shards)
        since = asked_at - request.max_staleness_ms / 1000 / (1 - MONOTONIC_DRIFT_MAX)
        applied = bisect_right(self._applied.get(shard, []), (since, math.inf))
        required = self._applied[shard][applied - 1][1] if applied else 0
        self._world.counts["bounded reads"] += 1
        what = f"{request.key!r}, requested at {asked_at:.6f} s, at most {request.max_staleness_ms} ms old"
        what += f", by {response.served.node}"
        if response.served.revision < required:
            message = (
                f"{what}: shard {shard} was read at {response.served.revision}, but {required} was required"
            )
            self._world.violate("a bounded read respects its staleness bound", message)
            return
        history = self._versions.get(request.key, [])
        number = bisect_right(history, required, key=lambda version: version.place)
        if not number:
            return
        self._world.counts["bounded reads of a key that was written before"] += 1
        last = history[number - 1]
        later = history[number:]
        was_deleted = any(
            version.deleted for version in [last, *later] if version.place <= response.served.revision
        )
        if response.found and response.revision < last.revision:
            message = f"{what}: revision {response.revision}, but {last} was required"
            self._world.violate("a bounded read respects its staleness bound", message)
        elif not response.found and not was_deleted:
            self._world.violate(
                "a bounded read respects its staleness bound", f"{what}: not found, but {last} was required"
            )
