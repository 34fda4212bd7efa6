"""Reads a keyspace's history from its replicas after each entry, and checks them (invariant 32)."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from kvapi.v1 import etcd_pb2 as pb
from kvcommon.hashing import shard_of
from kvcommon.keyspaces import prefix_of
from kvnode.codec.messages import KeyspaceDeletion
from kvnode.protocol.two_phase_commit.locks import Interval
from kvnode.shard.event_buffer import position_after
from kvnode.shard.keyspace.history import DROPPING, Keyspace
from kvnode.shard.replica import Replica
from kvnode.shard.row_layout import CHANGE
from kvnode.shard.state_machine import StateMachine
from kvnode.shard.version import Version, decode_version
from kvnode.types import Entry, Index, Term
from tests.sim.history import Violation
from tests.sim.world import World

from .calls import CallLog
from .model import KEYSPACE, NO_GAPS, REPLAYS, KeyspaceHistory, show
from .restores import Restore

EQUAL = "a keyspace is equal on all replicas"
NEW_CLUSTER_ID = "a new or restored keyspace has a new cluster id"
NOTHING_LEFT = "a dropped keyspace leaves nothing behind"


class Replicas:
    """Observes every replica of the keyspace's shard."""

    def __init__(self, world: World, log: CallLog, on_revision: Callable[[Replica], None]) -> None:
        """Install the hooks. `on_revision` is called when the first replica has applied a new revision."""
        self._world = world
        self._log = log
        self._on_revision = on_revision
        self._infos: dict[Index, bytes] = {}
        self._steps: dict[tuple[int, Index], None] = {}
        self._stepped_revision = 0
        self._stepped_events: list[pb.EtcdEvent] = []
        self.histories: dict[int, KeyspaceHistory] = {}
        """The history of each keyspace that has had the name, by the time of its creation."""
        self.restore: Restore | None = None
        world.checker.on_replica = self._watch

    @property
    def history(self) -> KeyspaceHistory:
        """The history of the newest keyspace."""
        return next(reversed(self.histories.values()))

    def _watch(self, replica: Replica) -> None:
        if replica.shard != shard_of(prefix_of(KEYSPACE), self._world.shards_at(replica.applied or 1 << 62)):
            return
        machine = replica.machine
        apply = machine.apply
        installed = replica.on_snapshot_installed

        def apply_and_check(entry: Entry) -> Any:
            keyspace = machine.keyspaces.by_name.get(KEYSPACE)
            revision, size_bytes = (
                (keyspace.info.revision, keyspace.info.history_size_bytes) if keyspace else (1, 0)
            )
            deletion = keyspace and keyspace.deletion
            result = apply(entry)
            if keyspace is not None and (deletion := deletion or keyspace.deletion) is not None:
                self._on_step(machine, keyspace, deletion)
            has_collected = keyspace is not None and keyspace.info.history_size_bytes < size_bytes
            self._world.counts["keyspace history collected"] += has_collected
            if keyspace is not None and KEYSPACE not in machine.keyspaces.by_name:
                self._check_removed(replica, keyspace)
            self._check(replica, 0 if has_collected else revision + 1)
            return result

        def on_snapshot_installed(index: Index, term: Term) -> None:
            installed(index, term)
            self._check(replica, 0)

        machine.apply = apply_and_check  # type: ignore[method-assign]
        replica.on_snapshot_installed = on_snapshot_installed  # type: ignore[method-assign]
        self._check(replica, 0)

    def _on_step(self, machine: StateMachine, keyspace: Keyspace, deletion: KeyspaceDeletion) -> None:
        """Keep the events of a deletion in steps, because its revision may get no history."""
        if (machine.generation, machine.applied) in self._steps:
            return
        self._steps[machine.generation, machine.applied] = None
        is_finished = keyspace.deletion is not deletion
        self._world.counts["deletions in steps"] += is_finished
        self._world.counts["leases deleted in steps"] += is_finished and bool(deletion.lease)
        if machine.applied == deletion.index:
            self._stepped_revision = keyspace.info.revision + 1
            self._stepped_events = []
        self._stepped_events += _applied_events(machine, keyspace, self._stepped_revision)
        if is_finished and deletion.changes:
            self.history.stepped[self._stepped_revision] = self._stepped_events
        elif is_finished:
            self.history.empty_deletions.append(self._stepped_revision)

    def _report(self, replica: Replica, violations: Iterable[Violation]) -> None:
        for rule, message in ((found.rule, found.message) for found in violations):
            self._world.violate(rule, f"{replica.me.node} at entry {replica.machine.applied}: {message}")

    def _check(self, replica: Replica, first_revision: int) -> None:
        """Check the replica's keys and its history from `first_revision` on, and record new revisions."""
        machine = replica.machine
        keyspace = machine.keyspaces.by_name.get(KEYSPACE)
        if keyspace is None or self._world.violations:
            return
        info = keyspace.info
        if self._infos.setdefault(machine.applied, info.encode()) != info.encode():
            self._report(replica, [Violation(EQUAL, str(info))])
        if info.created not in self.histories:
            self._report(replica, self._begin_history(machine, keyspace))
        history = self.histories[info.created]
        if info.state == DROPPING:
            history.dropped_at = min(history.dropped_at, self._log.tick)
        elif not self._world.violations:
            known = history.revision
            self._report(replica, self._follow(history, machine, keyspace, first_revision))
            if history.revision > known:
                self._world.counts["keyspace revisions"] += history.revision - known
                self._on_revision(replica)

    def _begin_history(self, machine: StateMachine, keyspace: Keyspace) -> Iterable[Violation]:
        info = keyspace.info
        earlier = [self.restore.lost] if self.restore else list(self.histories.values())
        history = KeyspaceHistory(
            keyspace.cluster_id(machine.generation), self._log.tick * bool(self.histories)
        )
        self._world.counts["keyspaces created again"] += bool(self.histories)
        self.histories[info.created] = history
        if any(other.cluster_id == history.cluster_id for other in earlier):
            yield Violation(NEW_CLUSTER_ID, f"{history.cluster_id} was used before")
        if self.restore is not None:
            keys = _keys(machine, keyspace)
            yield from self.restore.check(info.revision, info.compacted, keys)
            history.skip_to(info.revision, keys)
            history.first_revision = info.revision
            self._world.counts["keys restored into a keyspace"] += len(keys)

    def _follow(
        self, history: KeyspaceHistory, machine: StateMachine, keyspace: Keyspace, first_revision: int
    ) -> Iterable[Violation]:
        info = keyspace.info
        if info.compacted > (history.compactions[-1][1] if history.compactions else 0):
            history.compactions.append((self._log.tick, info.compacted))
        for revision in range(history.revision + 1, min(info.compacted, info.revision + 1)):
            # Near a full store, an entry compacts its own revision instead of storing it.
            self._world.counts["keyspace revisions without history"] += 1
            events = history.stepped.get(revision) or _applied_events(machine, keyspace, revision)
            yield from history.append(revision, events)
        for revision in range(
            max(first_revision, info.compacted, history.first_revision + 1), info.revision + 1
        ):
            events = _stored_events(keyspace, revision)
            if revision > history.revision:
                yield from history.append(revision, events)
            elif events != history.events[revision]:
                yield Violation(
                    EQUAL if events else NO_GAPS, f"revision {revision}: {show(*events) or 'no events'}"
                )
        keys = _keys(machine, keyspace)
        if keyspace.deletion is not None:  # No client may see the keys that it changes until it has finished.
            changed = Interval(keyspace.deletion.start, keyspace.deletion.end)
            before = history.states[info.revision].values()
            if _outside(changed, keyspace, keys) != _outside(changed, keyspace, before):
                yield Violation(REPLAYS, f"a deletion after revision {info.revision} left {show(*keys)}")
        elif {kv.key: kv for kv in keys} != history.states.get(info.revision) or info.keys != len(keys):
            yield Violation(REPLAYS, f"revision {info.revision}, {info.keys} keys: {show(*keys)}")

    def _check_removed(self, replica: Replica, keyspace: Keyspace) -> None:
        """Check the shard at the end of a drop. A key without a revision was written after the drop began."""
        machine = replica.machine
        left = [
            *(key for key, _ in machine.table.scan(CHANGE, CHANGE + b"\xff")),
            *(name for name in machine.expiry.names.by_name if name.startswith(keyspace.prefix)),
            *(kv.key for kv in _keys(machine, keyspace) if kv.mod_revision),
        ]
        if left:
            self._report(
                replica, [Violation(NOTHING_LEFT, f"{len(left)} changes, leases or keys: {left[:5]}")]
            )


def _key_value(keyspace: Keyspace, key: bytes, version: Version) -> pb.EtcdKeyValue:
    return pb.EtcdKeyValue.FromString(keyspace.key_value(key, version).encode())


def _keys(machine: StateMachine, keyspace: Keyspace) -> list[pb.EtcdKeyValue]:
    rows = machine.rows.scan(keyspace.prefix, keyspace.end)
    return [_key_value(keyspace, key, version) for key, version in rows if version.value is not None]


def _outside(keys: Interval, keyspace: Keyspace, kvs: Iterable[pb.EtcdKeyValue]) -> dict[bytes, Any]:
    return {kv.key: kv for kv in kvs if not keys.holds(keyspace.prefix + kv.key)}


def _event(keyspace: Keyspace, key: bytes, new: Version, old: Version | None) -> pb.EtcdEvent:
    return pb.EtcdEvent(
        type=pb.EtcdEvent.DELETE if new.value is None else pb.EtcdEvent.PUT,
        kv=_key_value(keyspace, key, new),
        prev_kv=None if old is None else _key_value(keyspace, key, old),
    )


def _applied_events(machine: StateMachine, keyspace: Keyspace, revision: int) -> list[pb.EtcdEvent]:
    """Return the events of a revision of the last applied entry, from the buffer of the native watches."""
    buffer = machine.events
    events = []
    for offset in range(buffer.after(position_after(machine.applied - 1)), len(buffer.keys)):
        event = buffer.event(offset)
        if event.superseded is None and event.key.startswith(keyspace.prefix):
            new = decode_version(event.row)
            if new.keyspace_revision == revision and (new.value is not None or event.old is not None):
                events.append(_event(keyspace, event.key, new, event.old))
    return events


def _stored_events(keyspace: Keyspace, revision: int) -> list[pb.EtcdEvent]:
    events: list[pb.EtcdEvent] = []
    while (change := keyspace.change(revision, len(events))) is not None:
        events.append(_event(keyspace, change.key, change.new(), change.old()))
    return events
