"""Named crash points: the steps at which the simulator can crash a node deliberately.

There is a crash point before and after every message, disk operation, applied entry, flush and snapshot
installation, and at every change of role. A crash takes effect between two instructions. This module names
the points, counts how often each is reached, and carries out the crashes that `faults` plans.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

from kvapi.v1 import replication_pb2
from kvnode.protocol.raft.role import Role
from kvnode.runtime.wal_replay import (
    ALIVE_RECORD,
    CLOCK_RECORD,
    FORMER_RECORD,
    MAP_RECORD,
    PEERS_RECORD,
    SNAPSHOT_MARK,
)
from kvnode.storage.records import EntryRecord, EventualRecord, HardStateRecord, Record

if TYPE_CHECKING:
    from kvnode.codec.messages import RelayCall
    from kvnode.node import Node
    from kvnode.shard.replica import Replica
    from kvnode.types import Entry

    from .machine import SimNode

BETWEEN_NODES = (
    "Heartbeat",
    "Probe",
    "Exchange",
    "RequestVote",
    "TimeoutNow",
    "Append",
    "Append of entries",
    "ReadIndex",
    "ReplicateEventual",
    "InstallSnapshot",
    "Prepare",
    "Decide",
    "Resolve",
    "Collect",
    "TransactionStatus",
    "Join",
    "Change",
    "forwarded Put",
    "forwarded Get",
    "forwarded Delete",
    "forwarded Txn",
    "forwarded Range",
    "forwarded Batch",
    "forwarded Operation",
    "forwarded Increment",
    "forwarded Grant",
    "forwarded Renew",
    "forwarded Revoke",
)
FROM_CLIENTS = (
    "Put",
    "Get",
    "Delete",
    "Txn",
    "Range",
    "Batch",
    "Operation",
    "Topology",
    "Increment",
    "Watch",
    "Grant",
    "Renew",
    "Revoke",
)
SENT = "leaves"
ARRIVED = "has arrived"
ANSWERED = "is about to be answered"
HEARD = "was answered"
COMMANDS = tuple(
    field.name for field in replication_pb2.Command.DESCRIPTOR.oneofs_by_name["operation"].fields
)
NODE_RECORDS = {
    CLOCK_RECORD: "clock bound",
    PEERS_RECORD: "peer incarnations",
    ALIVE_RECORD: "liveness record",
    MAP_RECORD: "cluster map",
    FORMER_RECORD: "removed replicas",
}
RECORDS = ("hard state", "entry", "snapshot mark", "eventual write", *NODE_RECORDS.values(), "failure event")
DISK_OPERATIONS = (
    "preallocate log-spare",
    "write log-spare",
    "write log",
    "sync log-spare",
    "sync log",
    "rename log-spare",
    "rename log",
    "remove log",
    "remove log-spare",
    "preallocate FORMAT.new",
    "write FORMAT.new",
    "sync FORMAT.new",
    "rename FORMAT.new",
    "remove FORMAT.new",
    "sync_directory",
)
STEPS = (
    "change of replicas",
    "freezing",
    "WAL truncation",
    "store commit",
    "store staging",
    "store switch",
    "store sweep",
    "flush completion",
    "snapshot installation",
    "reload",
)
ROLES = ("becomes candidate", "becomes leader", "steps down")


def _both(names: Iterable[str]) -> Iterator[str]:
    for name in names:
        yield f"before {name}"
        yield f"after {name}"


def _messages(between_nodes: Iterable[str], from_clients: Iterable[str]) -> tuple[str, ...]:
    return (
        *(f"{name} {stage}" for name in between_nodes for stage in (SENT, ARRIVED, ANSWERED, HEARD)),
        *(f"{name} {stage}" for name in from_clients for stage in (ARRIVED, ANSWERED)),
    )


BACKUP_POINTS = _messages(
    ("PauseCommits", "ResumeCommits", "ReadSnapshot", "KeepSnapshot"),
    ("BeginBackup", "ReadBackup", "KeepBackup", "EndBackup"),
)
REPAIR_POINTS = _messages(("Repair",), ())
"""These need a store with missing rows, which only a mutant can cause."""
ACCESS_POINTS = _messages((), ("ChangeAccess",))
PREFIX_POINTS = (
    *_messages(("forwarded DeletePrefix",), ("DeletePrefix",)),
    *_both(["apply of delete_prefix"]),
)
SPLIT_POINTS = (
    *_messages(("SplitStep",), ()),
    *_both(["store staging for a split", "store switch for a split"]),
)
KEYSPACE_COMMANDS = ("keyspace", "keyspace_collect", "keyspace_step")
KEYSPACE_POINTS = (
    *_messages(
        ("forwarded Keyspace", "forwarded KeepAlive"),
        ("ChangeKeyspace", "DeleteRange", "Compact", "HashKV", "Lock"),
    ),
    *_messages((), ("LeaseGrant", "LeaseRevoke", "LeaseKeepAlive", "LeaseTimeToLive")),
    *_both(f"apply of {name}" for name in KEYSPACE_COMMANDS),
)
"""etcd's `Put`, `Range`, `Txn` and `Watch` share their points with the native methods of these names."""
SPECIAL_COMMANDS = ("delete_prefix", *KEYSPACE_COMMANDS)
COMMON = (
    *_messages(BETWEEN_NODES, FROM_CLIENTS),
    *_both(f"logging of {name}" for name in RECORDS),
    *_both(DISK_OPERATIONS),
    *_both(f"apply of {name}" for name in COMMANDS if name not in SPECIAL_COMMANDS),
    *_both(STEPS),
    *ROLES,
)
"""The points from which every scenario draws. A change of this list changes the runs of the saved seeds."""
RETENTION_POINTS = tuple(_both(["rename log"]))
"""A run that retains WAL segments draws these more often."""
FULL_DISK_POINTS = tuple(_both(["preallocate log"]))
"""Only a node that is out of space reaches these."""
CRASH_POINTS = (
    *COMMON,
    *BACKUP_POINTS,
    *ACCESS_POINTS,
    *PREFIX_POINTS,
    *KEYSPACE_POINTS,
    *REPAIR_POINTS,
    *SPLIT_POINTS,
    *FULL_DISK_POINTS,
)
"""All crash points. A run that reaches an unlisted one fails."""


def unlisted(reached: Iterable[str]) -> list[str]:
    """Return the crash points that were reached but are not listed."""
    return sorted(set(reached) - set(CRASH_POINTS))


class PowerCut(BaseException):
    """Unwinds the stack of a node that has just crashed."""


class CrashPoints:
    """Counts the crash points of one run and triggers the planned crashes."""

    def __init__(self, die: Callable[[SimNode, str, bool], None]) -> None:
        """`die(node, name, power)` crashes a node. If `power` is true, it also loses its unsynced writes."""
        self._visits: dict[str, int] = {}
        self.crashes: Counter[str] = Counter()
        self.running = True
        self.on_reached: Callable[[SimNode | None, str], None] | None = None
        self._die = die
        self._apply_points: dict[bytes, tuple[str, str]] = {}
        """The points before and after each command, so that only its first replica has to decode it."""
        self._planned: dict[str, bool] = {}

    @property
    def reached(self) -> Counter[str]:
        """The number of visits to each crash point so far."""
        return Counter(self._visits)

    def plan(self, names: Sequence[str], power: bool) -> None:
        """Crash the first node that reaches one of these points. This replaces the previous plan."""
        self._planned = dict.fromkeys(names, power)

    def reach(self, sim: SimNode | None, name: str) -> bool:
        """Record that a node has reached a crash point. Return True if it crashed there."""
        self._visits[name] = self._visits.get(name, 0) + 1
        if self.on_reached is not None:
            self.on_reached(sim, name)
        if name not in self._planned or sim is None or not (sim.up or sim.starting) or not self.running:
            return False
        power = self._planned[name]
        self._planned = {}
        self.crashes[name] += 1
        self._die(sim, name, power)
        return True

    def reach_by_name(self, nodes: dict[str, SimNode], node: str, name: str) -> bool:
        """Reach a crash point of a message, unless `node` is a client. Return True if the node crashed."""
        sim = nodes.get(node)
        return sim is not None and self.reach(sim, name)

    def within(self, sim: SimNode, name: str) -> None:
        """Reach a crash point from the node's own code, and raise `PowerCut` if the node crashes."""
        if self.reach(sim, name):
            raise PowerCut

    # ---- Instrumentation ----

    def around(self, sim: SimNode, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function with a crash point before it and one after it."""
        before = f"before {name}"
        after = f"after {name}"

        def instrumented(*args: Any, **kwargs: Any) -> Any:
            self.within(sim, before)
            result = function(*args, **kwargs)
            self.within(sim, after)
            return result

        return instrumented

    def watch_disk(self, sim: SimNode) -> None:
        """Add crash points to every disk operation that modifies data."""
        disk: Any = sim.disk
        for operation in ("preallocate", "write", "sync", "rename", "remove"):
            setattr(disk, operation, partial(self._on_disk, sim, operation, getattr(disk, operation)))
        disk.sync_directory = self.around(sim, "sync_directory", disk.sync_directory)

    def _on_disk(
        self, sim: SimNode, operation: str, function: Callable[..., Any], file: str, *args: Any
    ) -> Any:
        kind = "log-spare" if file.startswith("log-spare") else file.split("-")[0]
        return self.around(sim, f"{operation} {kind}", function)(file, *args)

    def watch_store(self, sim: SimNode) -> None:
        """Add crash points to the store's transactions."""
        store: Any = sim.store
        store.commit = self.around(sim, "store commit", store.commit)
        store.stage = self.around(sim, "store staging", store.stage)
        store.switch = self.around(sim, "store switch", store.switch)
        store.restage = self.around(sim, "store staging for a split", store.restage)
        store.switch_all = self.around(sim, "store switch for a split", store.switch_all)
        store.sweep = self.around(sim, "store sweep", store.sweep)

    def watch_log(self, sim: SimNode, node: Node) -> None:
        """Add crash points to the WAL's writes and truncations."""
        log: Any = node.core.wal
        write = log.write

        def instrumented(records: Sequence[Record]) -> None:
            kinds = dict.fromkeys(map(_kind_of, records))
            for kind in kinds:
                self.within(sim, f"before logging of {kind}")
            write(records)
            for kind in kinds:
                self.within(sim, f"after logging of {kind}")

        log.write, log.truncate = instrumented, self.around(sim, "WAL truncation", log.truncate)

    def watch_replica(self, sim: SimNode, replica: Replica) -> None:
        """Add crash points to a replica's applies, flushes, snapshot installations and role changes."""
        machine: Any = replica.machine
        watched: Any = replica
        apply = machine.apply
        ready = replica.ready
        role = replica.raft.role

        def apply_within(entry: Entry) -> Any:
            points = self._apply_points.get(entry.data)
            if points is None:
                operation = replication_pb2.Command.FromString(entry.data).WhichOneof("operation")
                points = (f"before apply of {operation}", f"after apply of {operation}")
                self._apply_points[entry.data] = points
            self.within(sim, points[0])
            result = apply(entry)
            self.within(sim, points[1])
            return result

        def ready_within(now: float) -> Any:
            nonlocal role
            due = ready(now)
            before = role
            role = replica.raft.role
            if role is not before:
                if role is Role.LEADER:
                    self.within(sim, "becomes leader")
                elif before is Role.LEADER:
                    self.within(sim, "steps down")
                elif role is not Role.FOLLOWER:
                    self.within(sim, "becomes candidate")
            return due

        machine.apply = apply_within
        watched.ready = ready_within
        watched.configure = self.around(sim, "change of replicas", replica.configure)
        watched.before_freeze = self.around(sim, "freezing", replica.before_freeze)
        watched.on_flushed = self.around(sim, "flush completion", replica.on_flushed)
        watched.on_snapshot_installed = self.around(
            sim, "snapshot installation", replica.on_snapshot_installed
        )
        machine.reload = self.around(sim, "reload", machine.reload)


def _kind_of(record: Record) -> str:
    if isinstance(record, EntryRecord):
        return "snapshot mark" if record.kind == SNAPSHOT_MARK else "entry"
    if isinstance(record, HardStateRecord):
        return "hard state"
    if isinstance(record, EventualRecord):
        return "eventual write"
    return NODE_RECORDS.get(record.kind, "failure event")


def name_of_message(request: Any) -> str:
    """Return the name of a request as it appears in crash points."""
    name = type(request).__name__.removesuffix("Request")
    if name == "Append" and any(append.entries for append in request.appends):
        return "Append of entries"
    return name


def name_of_relayed(call: RelayCall) -> str:
    """Return the name of a relayed call as it appears in crash points."""
    return f"forwarded {call.method}" if call.hops else call.method


def table(reached: Counter[str], crashes: Counter[str]) -> str:
    """Format a table of how often each crash point was reached and how often a node crashed there."""
    width = max(map(len, CRASH_POINTS))
    lines = [f"{'crash point':<{width}} {'reached':>9} {'crashes':>7}"]
    lines += [f"{name:<{width}} {reached[name]:>9} {crashes[name]:>7}" for name in CRASH_POINTS]
    return "\n".join(lines)
