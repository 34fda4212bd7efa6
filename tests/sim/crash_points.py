"""Exhaustively crashes nodes at every step of a two-phase commit.

A fault-free cluster of three nodes runs one transaction and numbers its events: each sync, and each request
and response of the transaction and its replication. The run is then repeated for each event and each victim.
The victim is the coordinator's node, which leads the anchor, or the leader of another participant, or both.
It crashes just before the event, so that the message is lost or the sync is not done, or just after it, and
restarts later. The events of recovery, when the coordinator is already down, are crash points too.

This module runs and checks one crash point. `test_transaction_crash_points` enumerates them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from kvnode.config.settings import Cluster, Config, Election, FailureDetection, Gossip, Storage, Transactions
from kvnode.config.settings import Node as NodeConfig
from kvnode.errors import KvnodeError
from kvnode.peer.transport import PeerUnreachable
from kvnode.routing.shard_map import make_shard_map
from kvnode.types import Shard, Txn
from tests.support.loggers import reset_loggers

from .loop import SimulatedLoop, SimulationError, run
from .machine import SimNode
from .named_crash_points import PowerCut
from .network import LinkQuality, Network
from .trace import Trace
from .world import World, log_to

SHARDS = 3
"""The number of shards. Each is led by a different node."""
PUSH_AFTER_S = 0.3
LOCKED_S_MAX = PUSH_AFTER_S + 1.0
"""The time that a transaction may stay prepared while every shard has a leader and a majority."""
RESTART_AFTER_S = 1.5
SETTLED_WITHIN_S = 15.0
ATTEMPT_S = 1.0
POLL_INTERVAL_S = 0.005
STRONG = kv_pb2.CONSISTENCY_STRONG
KILLED = LinkQuality(spike_probability=0.0, reset_probability=1.0)
"""The network after a process is killed: its kernel refuses and resets connections."""
SILENT = LinkQuality(spike_probability=0.0, reset_probability=0.0)
"""The network after a power loss: packets are dropped without a reset."""
METHODS = ("Txn", "Prepare", "Decide", "Resolve", "TransactionStatus")
ROLES = ("coordinator", "participant", "third")
"""The names for the leaders of the transaction's first, second and third shard at the time of the crash."""


@dataclass(frozen=True)
class Crash:
    """A planned crash: its event, its victims and its kind."""

    event: int
    victims: tuple[int, ...]
    """The shards whose leaders crash, by their position in the transaction."""
    after: bool
    """True to crash just after the event, False to crash just before it."""
    power: bool = False
    """True for a power loss, which drops unsynced writes and resets no connection. False for a process kill.
    """

    def __str__(self) -> str:
        who = "+".join(ROLES[victim] for victim in self.victims)
        return f"{self.event} {'after' if self.after else 'before'} {who} {'power' if self.power else 'kill'}"


@dataclass(frozen=True)
class Point:
    """One test case: a transaction over `shards` shards, and the crashes that interrupt it."""

    shards: int
    crashes: tuple[Crash, ...] = ()
    retries_at_once: bool = True
    """True if the client retries at once.

    If False, it waits until the nodes have resolved the transaction alone.
    """

    def __str__(self) -> str:
        client = "insists" if self.retries_at_once else "waits"
        return " / ".join([f"{self.shards} shards, client {client}", *map(str, self.crashes)])


@dataclass
class Outcome:
    """The result of one run."""

    point: Point
    events: list[str] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    locked_s: float = 0.0
    """The longest time for which a transaction stayed prepared while all shards were available."""
    died: int = 0
    """The number of nodes that crashed. During recovery, a victim shard may have no leader to crash."""
    attempts: int = 0
    """The number of transaction attempts, including the one that committed."""
    first: str = ""
    """For a client that waits: the result of its first attempt, and the state of the rows after recovery."""
    tail: str = ""


# ---- The world ----


class Events:
    """Numbers the events while `running` is set, and triggers the crashes that are planned around them."""

    def __init__(
        self, crashes: tuple[Crash, ...], die: Callable[[Crash], None], note: Callable[[str, str], None]
    ) -> None:
        self.running = False
        self.names: list[str] = []
        self._crashes = crashes
        self._die = die
        self._note = note

    def begin(self, node: str, name: str) -> int:
        """Number an event and trigger the crashes planned before it. Return -1 while not running."""
        if not self.running:
            return -1
        number = len(self.names)
        self.names.append(name)
        self._note(node, f"event {number}: {name}")
        self._at(number, after=False)
        return number

    def is_lost(self, number: int) -> bool:
        """Return True if a crash prevents the event."""
        return any(crash.event == number and not crash.after for crash in self._crashes)

    def end(self, number: int) -> None:
        """Trigger the crashes planned after the event."""
        self._at(number, after=True)

    def _at(self, number: int, after: bool) -> None:
        for crash in self._crashes:
            if (crash.event, crash.after) == (number, after):
                self._die(crash)


class WatchedNetwork(Network):
    """A network that reports the messages of transactions as events."""

    def __init__(self, world: World, events: Events) -> None:
        super().__init__(world.loop, world.loop.random("network"), quality=KILLED, trace=world.trace)
        self.events = events
        self._watched_calls: dict[int, str] = {}

    def _send(
        self, source: str, target: str, size: int, deliver: Callable[..., None], *args: Any, stream: str = ""
    ) -> None:
        what = self._event_name(deliver, args)
        watched = self._as_events(source, target, [what] if what else [], deliver)
        if watched is not None:
            super()._send(source, target, size, watched, *args, stream=stream)

    def _watch(
        self, source: str, target: str, names: Sequence[str], deliver: Callable[..., None]
    ) -> Callable[..., None] | None:
        return self._as_events(source, target, [name for name in names if name.startswith(METHODS)], deliver)

    def _as_events(
        self, source: str, target: str, names: Sequence[str], deliver: Callable[..., None]
    ) -> Callable[..., None] | None:
        """Begin an event for each name. Return the message's delivery, or None if it is lost."""
        for name in names:
            number = self.events.begin(source, f"{name} {source} -> {target}")
            if self.events.is_lost(number):
                return None
            if number >= 0:
                deliver = partial(self._deliver_event, number, deliver)
        return deliver

    def _deliver_event(self, number: int, deliver: Callable[..., None], *args: Any) -> None:
        deliver(*args)
        # The event ends once the receiver has started to handle the message.
        self._later(0.0, self.events.end, number)

    def _event_name(self, deliver: Callable[..., None], args: tuple[Any, ...]) -> str:
        """Return the name of a message that belongs to a transaction or carries entries, and otherwise ""."""
        call, kind, *rest = args if len(args) > 1 else (None, None)
        if deliver in (self._deliver, self._deliver_from_client):
            name: str = kind.__name__
            if name.startswith(METHODS) or (
                name == "AppendRequest" and any(a.entries for a in kind.decode(rest[0]).appends)
            ):
                self._watched_calls[call.number] = name.replace("Request", "")
                return name
        elif deliver in (self._finish, self._finish_error) and call.number in self._watched_calls:
            return self._watched_calls[call.number] + ("Response" if deliver == self._finish else "Error")
        return ""


class QuietWorld(World):
    """Three nodes and three shards, with no faults except the planned crashes."""

    def __init__(self, loop: SimulatedLoop, trace: Trace, point: Point) -> None:
        super().__init__(loop, trace, nodes=3, shards=SHARDS, replication_factor=3)
        self.events = Events(point.crashes, self._die, self.note)
        addresses = self.network.addresses
        self.network = WatchedNetwork(self, self.events)
        self.network.addresses = addresses
        for sim in self.nodes.values():
            self._watch_syncs(sim)

    def _random_config(self, nodes: int, shards: int, replication_factor: int) -> Config:
        members = {f"n{i + 1}": f"127.0.0.1:{7401 + i}" for i in range(nodes)}
        return Config(
            node=NodeConfig(name="n1", listen=members["n1"], data_dir="simulated"),  # type: ignore[arg-type]
            cluster=Cluster(id="sim", shards=shards, replication_factor=replication_factor, members=members),
            failure_detection=FailureDetection(
                heartbeat_interval_ms=50, timeout_ms_min=200, timeout_ms_max=600, probe_timeout_ms=100
            ),
            gossip=Gossip(interval_ms=500),
            election=Election(timeout_ms_min=200, timeout_ms_max=400, rebalance_after_ms=1000),
            transactions=Transactions(push_after_ms=int(PUSH_AFTER_S * 1000)),
            storage=Storage(segment_size_bytes=64 * 1024, flush_interval_s=0.5, ballast_size_bytes=0),
        )

    def _watch_syncs(self, sim: SimNode) -> None:
        sync = sim.disk.sync

        def watched_sync(name: str) -> None:
            group = sim.group
            number = self.events.begin(sim.name, f"sync {sim.name}")
            if sim.group is not group:
                raise PowerCut
            sync(name)
            self.events.end(number)
            if sim.group is not group:
                raise PowerCut

        sim.disk.sync = watched_sync  # type: ignore[method-assign]

    def _die(self, crash: Crash) -> None:
        self.network.set_quality(SILENT if crash.power else KILLED)
        leaders = [self.checker.leading[shard][0] for shard in crash.victims if shard in self.checker.leading]
        for name in dict.fromkeys(leaders):
            sim = self.nodes[name]
            self.counts["died"] += 1
            sim.kill(f"dies: {crash}")
            if crash.power:
                # Deferred, because the crash may have interrupted a disk call that is still on the stack.
                self.outside(0.0, sim.lose_power)
            self.outside(RESTART_AFTER_S, sim.start)

    @property
    def is_available(self) -> bool:
        """True if every shard has a leader and a majority."""
        return len(self.checker.leading) == SHARDS and len(self.live()) >= 2


# ---- One run ----


def _key(what: str, shard: Shard) -> bytes:
    return next(key for n in range(1000) if shard_of(key := b"%s%d" % (what.encode(), n), SHARDS) == shard)


class CrashRun:
    """Runs the transaction through the planned crashes and checks the result."""

    def __init__(self, loop: SimulatedLoop, trace: Trace, outcome: Outcome) -> None:
        self.loop = loop
        self.outcome = outcome
        self.point = outcome.point
        self.world = QuietWorld(loop, trace, outcome.point)
        self._client = self.world.network.endpoint("client")
        shards = range(self.point.shards)
        self._puts, self._deleted, self._read = (
            [_key(what, shard) for shard in shards] for what in ("put", "gone", "seen")
        )
        self._votes: dict[tuple[Shard, Txn], float] = {}

    async def run(self) -> None:
        """Start the cluster, run the transaction, wait for recovery and check the result."""
        world = self.world
        log_to(world)
        for sim in world.nodes.values():
            sim.start()
        shard_map = make_shard_map(
            world.config.cluster.members, SHARDS, world.config.cluster.replication_factor
        )
        preferred = {shard: holders[0] for shard, holders in enumerate(shard_map.replicas)}
        await self._until(
            lambda: (
                ""
                if {s: n for s, (n, _) in world.checker.leading.items()} == preferred
                else f"{world.checker.leading}"
            )
        )
        request = await self._set_up()
        await self._until(self._unsettled)
        world.events.running = True
        watching = self.loop.create_task(self._watch_votes(), name="watch votes")
        answer = await self._commit(request, preferred[0])
        await self._until(self._unsettled)
        world.events.running = False
        if not world.violations:
            await self._check(request, answer)
            await self._until(self._unsettled)
        watching.cancel()

    async def _until(self, describe_pending: Callable[[], str]) -> None:
        start = self.loop.time()
        while (pending := describe_pending()) and not self.world.violations:
            if self.loop.time() - start > SETTLED_WITHIN_S:
                self.world.violate("the cluster converges", pending)
            await self.world.sleep(0.02)

    async def _set_up(self) -> kv_pb2.TxnRequest:
        """Write the initial rows, and return the transaction that changes them."""
        for key in (*self._puts, *self._deleted, *self._read):
            put = await self._send_with_retries(
                kv_pb2.PutRequest(key=key, value=b"before", consistency=STRONG), "n1"
            )
        name = kv_pb2.RequestId(session=b"crash points all", sequence=1, started=put.served.hlc)
        request = kv_pb2.TxnRequest(request=name)
        for changed, gone, seen in zip(self._puts, self._deleted, self._read, strict=True):
            request.compare.add(key=changed, operator=kv_pb2.COMPARE_OPERATOR_EQUAL, value=b"before")
            request.then.add(put=kv_pb2.PutRequest(key=changed, value=b"after"))
            request.then.add(delete=kv_pb2.DeleteRequest(key=gone))
            request.then.add(get=kv_pb2.GetRequest(key=seen))
        return request

    async def _commit(self, request: kv_pb2.TxnRequest, coordinator: str) -> kv_pb2.TxnResponse:
        """Send the transaction to the coordinator's node, and retry on any node until there is a response."""
        if not self.point.retries_at_once:
            try:
                await self._client.ask(coordinator, request, ATTEMPT_S)
                observed = "answered"
                allowed = ("after",)
            except (KvnodeError, PeerUnreachable) as error:
                self.world.note("client", f"{error!r}")
                definite = error.refused if isinstance(error, PeerUnreachable) else error.definite
                observed, allowed = (
                    ("refused", ("before",)) if definite else ("in doubt", ("before", "after"))
                )
            await self._until(self._unsettled)
            self.world.events.running = False
            states = await self._states()
            self.outcome.first = f"{observed}, {states[0]}"
            if len(set(states)) > 1 or states[0] not in allowed:
                self.world.violate(
                    "a transaction is atomic and matches its response", f"{observed}; the shards are {states}"
                )
        answer: kv_pb2.TxnResponse = await self._send_with_retries(request, coordinator)
        return answer

    async def _send_with_retries(self, request: Any, first: str) -> Any:
        """Send a request until it gets a response, starting with node `first` and rotating through the
        others.
        """
        nodes = sorted(self.world.nodes, key=lambda name: name != first)
        until = self.loop.time() + SETTLED_WITHIN_S
        attempt = 0
        while True:
            try:
                return await self._client.ask(nodes[attempt % len(nodes)], request, ATTEMPT_S)
            except (KvnodeError, PeerUnreachable) as error:
                self.world.note("client", f"{nodes[attempt % len(nodes)]}: {error!r}")
                if self.loop.time() > until or getattr(error, "reason", "") == "SESSION_EXPIRED":
                    self.world.violate("a client gets a response", f"{type(request).__name__}: {error!r}")
                    raise
            attempt += 1
            await self.world.sleep(0.05)

    # ---- Checks during the run ----

    async def _watch_votes(self) -> None:
        """Check that no transaction stays prepared too long. Only time with all shards available counts."""
        world = self.world
        outcome = self.outcome
        while True:
            await world.sleep(POLL_INTERVAL_S)
            if not world.is_available:
                continue
            self._votes = {vote: self._votes.get(vote, 0.0) + POLL_INTERVAL_S for vote in self._prepared()}
            longest = max(self._votes.values(), default=0.0)
            if longest > LOCKED_S_MAX >= outcome.locked_s:
                world.violate("locks are released in time", f"seconds prepared: {self._votes}")
            outcome.locked_s = max(outcome.locked_s, longest)

    def _prepared(self) -> Iterator[tuple[Shard, Txn]]:
        """Yield the transactions that are prepared on each shard's leader."""
        for shard, (name, _) in self.world.checker.leading.items():
            node = self.world.nodes[name].node
            for txn in node.replicas[shard].machine.transactions.prepared if node else ():
                yield shard, txn

    def _unsettled(self) -> str:
        """Describe a dead node, unresolved transaction or unapplied entry, or return "" if there is none."""
        for shard in range(SHARDS):
            states = {}
            for name, sim in self.world.nodes.items():
                if sim.node is None:
                    return f"{name} is dead"
                replica = sim.node.replicas[shard]
                transactions = replica.machine.transactions
                if transactions.prepared or transactions.unresolved_commits:
                    return (
                        f"{name}, shard {shard}: prepared {transactions.prepared}, "
                        f"unresolved commits {transactions.unresolved_commits}"
                    )
                if (
                    not replica.applied == replica.raft.commit == replica.raft.log.last_index
                    or replica.proposals
                ):
                    return (
                        f"{name}, shard {shard}: applied {replica.applied} of {replica.raft.log.last_index}"
                    )
                states[name] = (replica.applied, replica.machine.state_hash)
            if len(set(states.values())) > 1:
                return f"shard {shard}: {states}"
        return "" if self.world.is_available else f"leaders: {self.world.checker.leading}"

    # ---- Final checks ----

    async def _states(self, node: str = "n1") -> list[str]:
        """Read each shard's rows, and classify them as "before" or "after", or return them as text."""
        found = []
        for changed, gone, seen in zip(self._puts, self._deleted, self._read, strict=True):
            rows = [
                await self._send_with_retries(kv_pb2.GetRequest(key=key, consistency=STRONG), node)
                for key in (changed, gone, seen)
            ]
            observed = [(row.value, row.version) if row.found else None for row in rows]
            known = {
                ((b"before", 1), (b"before", 1), (b"before", 1)): "before",
                ((b"after", 2), None, (b"before", 1)): "after",
            }
            found.append(known.get(tuple(observed), str(observed)))  # type: ignore[call-overload]
        return found

    async def _check(self, request: kv_pb2.TxnRequest, answer: kv_pb2.TxnResponse) -> None:
        violate = self.world.violate
        nodes = list(self.world.nodes)
        self.outcome.attempts = len(self._outcomes())
        if not answer.succeeded:
            violate("the comparisons hold", str(answer))
        for node in nodes:
            again = await self._send_with_retries(request, node)
            if (again.succeeded, list(again.results)) != (answer.succeeded, list(answer.results)):
                violate("retries get the same response", f"first {answer}, then {again}")
            states = await self._states(node)
            if states != ["after"] * self.point.shards:
                violate("committed exactly once", f"{node} reads {states}")
        self._check_outcomes()
        for number, key in enumerate((*self._puts, *self._deleted, *self._read)):
            await self._send_with_retries(
                kv_pb2.PutRequest(key=key, value=b"later", consistency=STRONG), nodes[number % len(nodes)]
            )
            row = await self._send_with_retries(
                kv_pb2.GetRequest(key=key, consistency=STRONG), nodes[(number + 1) % len(nodes)]
            )
            if row.value != b"later":
                violate("strong reads see strong writes", f"{key!r} is {row}")

    def _outcomes(self) -> dict[Txn, dict[tuple[str, Shard], bool]]:
        """Return whether each transaction committed, according to each replica."""
        outcomes: dict[Txn, dict[tuple[str, Shard], bool]] = {}
        for name, sim in self.world.nodes.items():
            for shard, replica in sim.node.replicas.items() if sim.node else ():
                table = replica.machine.transactions
                for txn, end in (table.ended | table.early_commits).items():
                    outcomes.setdefault(txn, {})[name, shard] = end.committed
        return outcomes

    def _check_outcomes(self) -> None:
        """Check that all replicas agree on each outcome, and that exactly one attempt committed on all
        shards.
        """
        outcomes = self._outcomes()
        observed = "\n".join(f"{txn}: {known}" for txn, known in outcomes.items())
        if any(len(set(known.values())) > 1 for known in outcomes.values()):
            self.world.violate("all replicas agree on a transaction's outcome", observed)
        committed = [known for known in outcomes.values() if any(known.values())]
        if [len(known) for known in committed] != [len(self.world.nodes) * self.point.shards]:
            self.world.violate("exactly one attempt commits on all participants", observed)


def run_point(point: Point) -> Outcome:
    """Run one test case. Violations are returned in the result and never raised."""
    outcome = Outcome(point)
    traces: list[Trace] = []

    async def main(loop: SimulatedLoop) -> None:
        trace = Trace(lambda: loop.now)
        traces.append(trace)
        crash_run = CrashRun(loop, trace, outcome)
        try:
            await crash_run.run()
        except KvnodeError, PeerUnreachable:
            pass  # The violation has already been recorded.
        finally:
            world = crash_run.world
            unhandled = [line for line in loop.unhandled if "PowerCut" not in line]
            outcome.events = world.events.names
            outcome.died = world.counts["died"]
            outcome.violations += [*map(str, world.violations), *unhandled]
            loop.unhandled.clear()
            world.over = True

    try:
        run(lambda loop: main(loop), seed="crash points", until=120.0, strict=False)
    except SimulationError as error:
        outcome.violations.append(str(error)[:3000])
    finally:
        reset_loggers()
    if any(crash.event >= len(outcome.events) for crash in point.crashes) and not outcome.violations:
        outcome.violations.append(f"the run has only {len(outcome.events)} events")
    outcome.tail = traces[0].tail(400) if outcome.violations else ""
    return outcome
