"""Invariants of transactions and request ids: locks hold, outcomes agree, and requests execute once.

The checks run whenever a replica applies an entry. They derive each transaction's locks from the log's
commands, independently of the product. They change no state and draw no random numbers.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import TYPE_CHECKING, Any

from kvapi.v1 import two_phase_commit_pb2
from kvnode.codec.messages import DecideRequest, RequestId
from kvnode.protocol.two_phase_commit.locks import deletion_of
from kvnode.types import Index, Shard, Txn
from tests.support.messages import to_library

from .handler_hooks import on_each_load
from .history import Violation

if TYPE_CHECKING:
    from kvnode.node import Node
    from kvnode.shard.replica import Replica
    from kvnode.shard.transaction_table import Prepared, TxnOutcome

    from .machine import SimNode
    from .world import World


REPEATABLE_VALUE = b"x"
"""The only value that may be written to a key repeatedly, as `convergence.require_progress` does."""


class Footprint:
    """The keys that a transaction reads, compares or writes in one shard, in any branch."""

    def __init__(self, part: two_phase_commit_pb2.TransactionPart) -> None:
        self._keys: dict[bytes, None] = dict.fromkeys(compare.key for compare in part.compare)
        self._prefixes: list[bytes] = []
        for operation in (*part.then, *part.otherwise):
            which = operation.WhichOneof("operation")
            if which == "range":
                self._prefixes.append(operation.range.prefix)
            elif which is not None:
                self._keys[getattr(operation, which).key] = None

    def has(self, key: bytes) -> bool:
        """Return True if the key is in the footprint."""
        return key in self._keys or any(key.startswith(prefix) for prefix in self._prefixes)

    def samples(self) -> list[bytes]:
        """Return the single keys, and the first key of each range."""
        return [*self._keys, *self._prefixes]


class TxnInvariants:
    """Checks the transaction invariants during one run."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._footprints: dict[tuple[Shard, Txn], Footprint] = {}
        self._outcomes: dict[tuple[int, bytes], tuple[bool, Shard]] = {}
        """Whether each transaction committed, and the shard that resolved it first."""
        self._committed: dict[tuple[int, bytes], tuple[tuple[Shard, ...], dict[Shard, None]]] = {}
        """For each committed transaction, its participants and those that have applied it."""
        self._votes: dict[tuple[int, bytes], dict[Shard, int]] = {}
        """For each transaction, the shards that have voted, each with the number of participants."""
        self._ended: dict[tuple[int, bytes], dict[Shard, None]] = {}
        """For each transaction, the shards that have logged an outcome or refused their vote."""
        self._voted_at: dict[tuple[Shard, Txn], Index] = {}
        self._resolved_at: dict[tuple[Shard, Txn], Index] = {}
        self._executed: dict[tuple[Shard, int, bytes, int], Index] = {}
        self._written: dict[tuple[Shard, bytes, bytes], Index] = {}
        self.values_are_unique = True
        """True if no client writes the same value to a key twice, except for `REPEATABLE_VALUE`."""

    def watch_pushes(self, sim: SimNode, node: Node) -> None:
        """Check that no push asks to abort a transaction that may have been acknowledged (invariant 10)."""
        leaders = node.serving.two_phase.pushes.leaders
        ask = leaders.ask

        def ask_and_check(shard: Shard, request: Any, until: float) -> Any:
            if isinstance(request, DecideRequest) and not request.commit and request.transaction is not None:
                name = Txn(request.transaction.start, request.transaction.id)
                votes = self._votes.get(name, {})
                ended = self._ended.get(name, {})
                is_committed = self._outcomes.get(name, (False, 0))[0]
                if len(votes) in votes.values() and (not ended or (is_committed and shard not in ended)):
                    message = f"{sim.name} asks to abort {name}, for which shards {list(votes)} have voted"
                    self._world.violate("a push commits a transaction that has all votes", message)
            return ask(shard, request, until)

        leaders.ask = ask_and_check  # type: ignore[method-assign]

    def watch(self, sim: SimNode, replica: Replica) -> None:
        """Check everything that this replica applies."""
        on_each_load(replica.machine, partial(self._wrap_handlers, sim, replica))

    def _wrap_handlers(self, sim: SimNode, replica: Replica) -> None:
        machine = replica.machine
        shard = replica.shard
        write = machine._writer.write
        resolve = machine._prepared._end
        record = machine._results.record
        vote = machine._prepared._vote
        self._check_loaded(sim, replica)

        def vote_and_note(index: Index, txn: Txn, prepare: Any) -> Any:
            result = vote(index, txn, prepare)
            if txn in machine.transactions.prepared:
                self._votes.setdefault(txn, {})[shard] = len(prepare.participants)
                if (shard, txn) not in self._voted_at:
                    self._voted_at[shard, txn] = index
                    self._check_locked(sim, replica, txn)
            return result

        def write_and_check(key: bytes, value: bytes | None, old: Any, **fields: Any) -> None:
            self._check_unlocked(sim, replica, key)
            if self.values_are_unique and value is not None and value != REPEATABLE_VALUE:
                self._check_written_once(sim, shard, key, value, machine.applied + 1)
            write(key, value, old, **fields)

        def end_and_check(
            index: Index,
            now: int,
            name: Txn,
            end: TxnOutcome,
            prepared: Prepared | None,
        ) -> None:
            ended = self._ended.setdefault((name.start, name.id), {})
            ended[shard] = None
            if prepared is not None:
                self._resolved_at[shard, name] = index
                if end.committed and end.succeeded and not prepared.matched:
                    message = f"{sim.name}, shard {shard}: {name} takes its first branch"
                    self._world.violate("a failed comparison selects the second branch", message)
                anchor = prepared.command.anchor
                votes = self._votes.get((name.start, name.id), {})
                is_early = end.early is not None and len(votes) == len(prepared.command.participants)
                if anchor in votes and anchor not in ended and not is_early:
                    which = Txn(name.start, name.id)
                    message = f"{sim.name}, shard {shard}: {which} is undecided in its anchor, shard {anchor}"
                    self._world.violate("only an early commit with all votes precedes the decision", message)
                self._on_resolved(
                    sim, shard, (name.start, name.id), end.committed, tuple(prepared.command.participants)
                )
            resolve(index, now, name, end, prepared)

        def record_and_check(index: Index, request: RequestId, result: Any) -> None:
            first = self._executed.setdefault(
                (shard, request.owner, request.session, request.sequence), index
            )
            if first != index:
                which = f"request {request.sequence} of {request.session.hex()[:8]}"
                message = f"{sim.name}, shard {shard}: {which} was executed by entries {first} and {index}"
                self._world.violate("a request is executed once", message)
            record(index, request, result)

        machine._writer.write = write_and_check  # type: ignore[method-assign]
        machine._prepared._vote = vote_and_note  # type: ignore[method-assign]
        machine._prepared._end = end_and_check  # type: ignore[method-assign]
        machine._results.record = record_and_check  # type: ignore[method-assign]

    def _check_loaded(self, sim: SimNode, replica: Replica) -> None:
        """Check that the state after a restart or a snapshot has the votes and locks of its log index."""
        machine = replica.machine
        applied = machine.applied
        where = f"{sim.name}, shard {replica.shard} at {applied}"
        unresolved = [
            txn
            for (shard, txn), index in self._voted_at.items()
            if shard == replica.shard and index <= applied < self._resolved_at.get((shard, txn), applied + 1)
        ]
        loaded = list(machine.transactions.prepared)
        if loaded != unresolved:
            self._world.violate("loaded state has its votes", f"{where}: {loaded}, expected {unresolved}")
        for txn in loaded:
            self._world.counts["votes loaded"] += 1
            self._check_locked(sim, replica, txn)
        for name, keyspace in machine.keyspaces.by_name.items():
            if (
                keyspace.deletion is not None
                and deletion_of(keyspace.prefix) not in machine.transactions.locks
            ):
                self._world.violate("an unfinished deletion locks its keyspace", f"{where}: {name}")

    def _check_locked(self, sim: SimNode, replica: Replica, txn: Txn) -> None:
        """Check that a prepared transaction holds a lock on everything that its vote depends on."""
        held = replica.machine.transactions.locks.held(txn)
        for key in self._footprint(replica, txn).samples():
            if not held.cover_any([key]):
                message = f"{sim.name}, shard {replica.shard}: {txn} has no lock on {key!r}"
                self._world.violate("a prepared transaction holds its locks", message)

    def _footprint(self, replica: Replica, txn: Txn) -> Footprint:
        key = (replica.shard, txn)
        if key not in self._footprints:
            part = replica.machine.transactions.prepared[txn].command.part
            self._footprints[key] = Footprint(to_library(part))
        return self._footprints[key]

    def _check_written_once(self, sim: SimNode, shard: Shard, key: bytes, value: bytes, index: Index) -> None:
        """Check that a value is written only once. Values are unique, so a repeat is an applied retry."""
        first = self._written.setdefault((shard, key, value), index)
        if first != index:
            message = (
                f"{sim.name}, shard {shard}: {key!r} was set to {value[:20]!r} by entries {first} and {index}"
            )
            self._world.violate("a write takes effect once", message)

    def _check_unlocked(self, sim: SimNode, replica: Replica, key: bytes) -> None:
        """Check that no key of a prepared transaction changes until it is resolved (strict two-phase
        locking).
        """
        for txn in replica.machine.transactions.prepared:
            if self._footprint(replica, txn).has(key):
                message = f"{sim.name}, shard {replica.shard}: {key!r} was written while locked by {txn}"
                self._world.violate("a prepared transaction's keys do not change", message)

    def _on_resolved(
        self,
        sim: SimNode,
        shard: Shard,
        name: tuple[int, bytes],
        committed: bool,
        participants: tuple[Shard, ...],
    ) -> None:
        known, first = self._outcomes.setdefault(name, (committed, shard))
        if known != committed:
            outcome_names = {True: "committed", False: "aborted"}
            message = (
                f"{Txn(*name)} is {outcome_names[committed]} in shard {shard} ({sim.name}), "
                f"but {outcome_names[known]} in shard {first}"
            )
            self._world.violate("all shards agree on a transaction's outcome", message)
        if committed:
            self._committed.setdefault(name, (participants, {}))[1][shard] = None

    def check(self) -> Iterator[Violation]:
        """Check that every participant has applied each committed transaction, after convergence."""
        for name, (participants, applied) in self._committed.items():
            missing = [shard for shard in participants if shard not in applied]
            if missing:
                message = f"transaction {Txn(*name)}: not in shards {missing} of {list(participants)}"
                yield Violation("a committed transaction is applied by all its participants", message)
