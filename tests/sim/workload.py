"""The basic key-value workload: clients that send random operations and record the results.

There are three kinds of keys. `s…` keys get only strong operations (register and compare-and-set). `m…` keys
get strong and eventual ones. `p<client>…` keys belong to one session, which writes them eventually and reads
them with session consistency.
"""

from __future__ import annotations

import random
from collections.abc import Awaitable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from kvapi.v1 import kv_pb2
from kvcommon.hashing import shard_of
from kvnode.errors import CompareFailed, KvnodeError

from .client import Client
from .eventual_promise import Access, Action, status_of
from .history import EventualState, EventualWrite, History, Kind, Operation, Outcome
from .world import World

STRONG = kv_pb2.CONSISTENCY_STRONG
EVENTUAL = kv_pb2.CONSISTENCY_EVENTUAL
SESSION = kv_pb2.CONSISTENCY_SESSION
BOUNDED = kv_pb2.CONSISTENCY_BOUNDED

TIMEOUTS_S = (0.05, 0.5, 2.0, 5.0)
SESSION_KEYS = 3
"""The number of private keys of each session."""


@dataclass
class Eventual:
    """An eventual write as its client sees it."""

    operation: Operation
    client: str
    operation_id: str = ""
    acks: int = 0
    number: int = 0
    """For a session's private key, the write's position among the writes to that key, from 1."""
    is_in_token: bool = False
    """True if the write's response has been merged into its session's token."""


@dataclass
class SessionRead:
    """A session's read of a private key. It saw write `seen` (0 for none) and had to see `expected`."""

    key: bytes
    at: float
    expected: int
    seen: int
    tentative: bool
    node: str
    revision: int


class WeakRead(NamedTuple):
    """The result of an eventual, session or bounded read of a shared key."""

    key: bytes
    value: bytes
    revision: int
    tentative: bool
    client: str


class Following(NamedTuple):
    """A session's eventual write, and the latest timestamp that the session had read for that key."""

    write: Eventual
    seen_hlc: int


@dataclass
class Session:
    """The state of one session."""

    token: bytes = b""
    writes: dict[bytes, list[Eventual]] = field(default_factory=dict)
    acknowledged: dict[bytes, int] = field(default_factory=dict)
    revisions: dict[bytes, int] = field(default_factory=dict)
    clocks: dict[tuple[bytes, int], int] = field(default_factory=dict)
    """For each shared key and `Served.shards`, the latest timestamp that the session has read."""

    def on_token(self, sent: bytes, received: bytes) -> None:
        """Adopt a response's token. If the session's token changed during the request, merge the two."""
        self.token = received if self.token == sent else self.token + received


class AccessLog:
    """The accesses that `eventual_promise` checks, in one order of events with a `History`."""

    def __init__(self, history: History) -> None:
        self.accesses: list[Access] = []
        self._history = history

    def invoke(self, access: Access) -> None:
        """Record an access before its request is sent."""
        access.invoked = self._history.next_position()
        self.accesses.append(access)

    def answer(self, access: Access) -> None:
        """Record that the access has its outcome and its result."""
        access.answered = self._history.next_position()

    def observe(self, access: Access) -> None:
        """Record a successful weak read or status query, for which only the time of the response matters."""
        access.outcome = Outcome.OK
        self.invoke(access)
        self.answer(access)


class Workload:
    """The ordinary clients of a run, and the history that they record."""

    def __init__(self, world: World, *, clients: int, pause_s_mean: float) -> None:
        self.world = world
        self.history = History(world.loop.time, lambda key: shard_of(key, world.final_shards))
        self.log = AccessLog(self.history)
        self.eventual: list[Eventual] = []
        self.session_reads: list[SessionRead] = []
        self.statuses: list[tuple[Eventual, kv_pb2.OperationResponse]] = []
        """The statuses of eventual writes that were reported during the run."""
        self.weak_reads: list[WeakRead] = []
        self.following: list[Following] = []
        self.running = True
        self.finished = 0
        self.clients = clients
        self._pause_s_mean = pause_s_mean
        self._number = 0
        rng = world.loop.random("keys")
        self.strong_keys = [world.namespace + b"s%d" % i for i in range(rng.choice((2, 4, 8)))]
        self.mixed_keys = [world.namespace + b"m%d" % i for i in range(rng.choice((2, 4, 8)))]
        self.value_sizes = rng.choice(((8, 16), (16, 400), (300, 2000)))
        self.eventual_share = rng.choice((0.0, 0.3, 0.3, 0.6, 0.9))
        self._shares_keys = world.loop.random("shared sessions").random() < 0.4
        """True if sessions also read and write shared keys."""

    def start(self) -> None:
        """Start the clients."""
        for number in range(self.clients):
            name = f"c{number + 1}"
            self.world.loop.create_task(self._run(name), name=name)

    async def stop(self) -> None:
        """Stop sending requests, and wait for the outstanding ones."""
        self.running = False
        while self.finished < self.clients:
            await self.world.sleep(0.1)

    # ---- One client ----

    async def _run(self, name: str) -> None:
        rng = self.world.loop.random(f"client {name}")
        client = Client(self.world, name, rng)
        session = Session()
        try:
            while self.running:
                await self.pause(rng)
                await self.step(client, session)
        finally:
            self.finished += 1

    async def pause(self, rng: random.Random) -> None:
        """Wait for a random think time."""
        await self.world.sleep(rng.expovariate(1 / self._pause_s_mean))

    async def step(self, client: Client, session: Session) -> None:
        """Run one random operation."""
        rng = client.rng
        if rng.random() < 0.3:
            client.move()
        timeout = rng.choice(TIMEOUTS_S)
        if rng.random() >= self.eventual_share:
            await self.strong(client, timeout)
        elif rng.random() < 0.5:
            await self._mixed(client, timeout)
        else:
            await self.in_session(client, timeout, session)

    def value(self, rng: random.Random) -> bytes:
        """Return a globally unique value of random size."""
        self._number += 1
        return b"%s%d." % (self.world.namespace, self._number) + b"x" * rng.randint(*self.value_sizes)

    async def strong(self, client: Client, timeout: float) -> None:
        """Run a strong get, put or delete, or a get followed by a compare-and-set."""
        rng = client.rng
        name = client.name
        key = rng.choice(
            self.strong_keys if rng.random() < 0.7 or not self.eventual_share else self.mixed_keys
        )
        choice = rng.random()
        if choice < 0.4:
            await self._get(client, key, timeout)
        elif choice < 0.7:
            operation = self.history.invoke(name, Kind.PUT, key, value := self.value(rng))
            await self._write(operation, client, kv_pb2.PutRequest(key=key, value=value), timeout)
        elif choice < 0.8:
            operation = self.history.invoke(name, Kind.DELETE, key)
            await self._write(operation, client, kv_pb2.DeleteRequest(key=key), timeout)
        else:
            read = await self._get(client, key, timeout)
            if read is None:
                return
            expected = (read.revision or 0) if read.found else 0
            operation = self.history.invoke(name, Kind.PUT, key, value := self.value(rng), expected=expected)
            request = kv_pb2.PutRequest(key=key, value=value, if_revision=expected)
            await self._write(operation, client, request, timeout)

    async def _get(self, client: Client, key: bytes, timeout: float) -> Operation | None:
        operation = self.history.invoke(client.name, Kind.GET, key)
        await self._conclude(operation, client.ask(kv_pb2.GetRequest(key=key, consistency=STRONG), timeout))
        return operation if operation.outcome is Outcome.OK else None

    async def _write(self, operation: Operation, client: Client, request: Any, timeout: float) -> None:
        # A write with a request id can be retried and still executes only once.
        has_request_id = client.rng.random() < 0.7
        attempt = (
            client.write(request, timeout, client.rng.choice((1, 2, 5)))
            if has_request_id
            else client.ask(request, timeout)
        )
        await self._conclude(operation, attempt)

    async def _conclude(self, operation: Operation, attempt: Awaitable[Any]) -> None:
        answer: Any = None
        try:
            answer = await attempt
        except KvnodeError as error:
            answer = error
        finally:
            self.conclude(operation, answer)

    def conclude(self, operation: Operation, answer: Any) -> None:
        """Record an operation's result: a response, an error, or None if the client stopped waiting."""
        if answer is None and operation.is_write:
            self.history.unknown(operation, "the client stopped waiting")
        elif answer is None or (isinstance(answer, KvnodeError) and not operation.is_write):
            self.history.fail(operation, type(answer).__name__)
        elif isinstance(answer, CompareFailed):
            self.history.compare_failed(operation, int(answer.metadata["revision"]))
        elif isinstance(answer, KvnodeError):
            note = f"{type(answer).__name__}: {answer.message}"
            if answer.definite:
                self.history.fail(operation, note)
            else:
                self.history.unknown(operation, note)
        elif operation.is_write:
            found = answer.found if operation.kind is Kind.DELETE and not answer.found_unknown else None
            self.history.ok(operation, revision=answer.revision, found=found)
        else:
            if answer.tentative:
                self.world.violate(
                    "a strong read shows nothing tentative", f"{operation.describe()} -> {answer}"
                )
            self.history.ok(operation, found=answer.found, value=answer.value, revision=answer.revision)
        self._note(operation)

    # ---- Eventual writes and sessions ----

    async def _mixed(self, client: Client, timeout: float) -> None:
        rng = client.rng
        key = rng.choice(self.mixed_keys)
        if rng.random() < 0.15:
            await self._query_status(client, timeout)
            return
        if rng.random() < 0.3:
            consistency = rng.choice((EVENTUAL, BOUNDED))
            request = kv_pb2.GetRequest(key=key, consistency=consistency)
            if consistency == BOUNDED:
                request.max_staleness_ms = rng.choice((1, 50, 1000))
            asked_at = self.world.loop.now
            try:
                response = await client.ask(request, timeout)
            except KvnodeError:
                return
            if consistency == BOUNDED:
                self.world.checker.staleness.check(request, response, asked_at)
                if response.tentative:
                    self.world.violate("a bounded read shows nothing tentative", str(response))
            if response.found:
                self.weak_reads.append(
                    WeakRead(key, response.value, response.revision, response.tentative, client.name)
                )
            return
        await self.put_eventually(client, key, None if rng.random() < 0.15 else self.value(rng), timeout)

    async def _query_status(self, client: Client, timeout: float) -> None:
        """Query the status of a recent eventual write of any client."""
        known = [write for write in self.eventual[-50:] if write.operation_id]
        if known:
            write = client.rng.choice(known)
            try:
                response = await Client.ask(
                    client, kv_pb2.OperationRequest(operation_id=write.operation_id), timeout
                )
            except KvnodeError:
                return
            self.statuses.append((write, response))
            key = write.operation.key.decode()
            status = status_of(response.state, response.reason)
            self.log.observe(Access("", Action.STATUS, key, status, operation_id=write.operation_id))

    async def put_eventually(
        self, client: Client, key: bytes, value: bytes | None, timeout: float, token: bytes | None = None
    ) -> tuple[Eventual, bytes | None]:
        """Put a key eventually, or delete it if `value` is None. Return the write and any new token.

        `token` is None for a write outside the client's session.
        """
        acks = client.rng.choice((0, 0, 1, 2, 3))
        acks = min(acks, self.world.config.cluster.replication_factor)
        operation = self.history.invoke(client.name, Kind.DELETE if value is None else Kind.PUT, key, value)
        write = Eventual(operation, client.name)
        self.eventual.append(write)
        access = Access(
            "" if token is None else client.name, Action(operation.kind), key.decode(), _text(value)
        )
        self.log.invoke(access)
        request: Any
        if value is None:
            request = kv_pb2.DeleteRequest(key=key, consistency=EVENTUAL, acks=acks, session=token)
        else:
            request = kv_pb2.PutRequest(key=key, value=value, consistency=EVENTUAL, acks=acks, session=token)
        served = None
        try:
            response = await client.ask(request, timeout)
        except KvnodeError as error:
            operation.note = f"{type(error).__name__}: {error.message}"
            if error.definite:
                self.history.fail(operation, operation.note)
            access.outcome = Outcome.FAILED if error.definite else Outcome.UNKNOWN
            write.operation_id = error.metadata.get("operation_id", "")
            if write.operation_id:
                write.acks = 1
        else:
            access.outcome = Outcome.OK
            write.operation_id = response.operation_id
            write.acks = response.acks
            served = response.served.session
            if response.acks < max(acks, 1):
                self.world.violate(
                    "a write gets the requested acks", f"{operation.describe()}: {response.acks} of {acks}"
                )
        access.operation_id = write.operation_id
        self.log.answer(access)
        shown = kind_of(operation) + f" eventual acks={write.acks} {write.operation_id} {operation.note}"
        self.world.note("", f"{client.name} -> {client.home}: {shown}")
        return write, served

    async def in_session(
        self, client: Client, timeout: float, session: Session, place: int | None = None
    ) -> None:
        """Write or read a session's private key. Only one operation per key may be in flight."""
        rng = client.rng
        if self._shares_keys and place is None and rng.random() < 0.5:
            await self._in_shared_session(client, timeout, session)
            return
        number = rng.randrange(SESSION_KEYS) if place is None else place
        key = b"%sp%s.%d" % (self.world.namespace, client.name.encode(), number)
        own = session.writes.setdefault(key, [])
        sent = session.token
        if rng.random() < 0.5:
            write, served = await self.put_eventually(client, key, self.value(rng), timeout, sent)
            own.append(write)
            write.number = len(own)
            if served is not None:
                session.on_token(sent, served)
                session.acknowledged[key] = write.number
                write.is_in_token = True
            return
        request = kv_pb2.GetRequest(key=key, consistency=SESSION, session=sent)
        try:
            response = await client.ask(request, timeout)
        except KvnodeError:
            return
        session.on_token(sent, response.served.session)
        self._log_session_read(client, key, response)
        seen = (
            next((w.number for w in own if w.operation.value == response.value), -1) if response.found else 0
        )
        read = SessionRead(
            key,
            self.world.loop.time(),
            session.acknowledged.get(key, 0),
            seen,
            response.tentative,
            response.served.node,
            response.revision,
        )
        self.session_reads.append(read)
        self.world.note("", f"{client.name} -> {client.home}: session {read}")
        if seen < 0:
            self.world.violate(
                "a session's private key has only its own values", f"{read}: {response.value[:20]!r}"
            )
        if response.found and not response.tentative:
            before = session.revisions.get(key, 0)
            if response.revision < before:
                self.world.violate("session reads are monotonic", f"{read} after revision {before}")
            session.revisions[key] = response.revision

    async def _in_shared_session(self, client: Client, timeout: float, session: Session) -> None:
        """Write or read a shared key in a session, and check that its reads are monotonic."""
        rng = client.rng
        sent = session.token
        key = rng.choice(self.mixed_keys)
        if rng.random() < 0.4:
            clocks = dict(session.clocks)
            write, served = await self.put_eventually(client, key, self.value(rng), timeout, sent)
            # A write follows everything from before a split by its log position, and needs no timestamp.
            seen_hlc = clocks.get((key, self.world.shards if self.world.earlier else 0), 0)
            self.following.append(Following(write, seen_hlc))
            if served is not None:
                session.on_token(sent, served)
            return
        try:
            response = await client.ask(
                kv_pb2.GetRequest(key=key, consistency=SESSION, session=sent), timeout
            )
        except KvnodeError:
            return
        session.on_token(sent, response.served.session)
        self._log_session_read(client, key, response)
        self.world.counts["session reads of shared keys"] += 1
        if not response.found:
            return
        self.weak_reads.append(
            WeakRead(key, response.value, response.revision, response.tentative, client.name)
        )
        read = key, response.served.shards
        session.clocks[read] = max(session.clocks.get(read, 0), response.hlc)
        if not response.tentative:
            before = session.revisions.get(key, 0)
            if response.revision < before:
                self.world.violate(
                    "session reads are monotonic",
                    f"{client.name}: {key!r} after revision {before}: {response}",
                )
            session.revisions[key] = max(before, response.revision)

    def _log_session_read(self, client: Client, key: bytes, response: kv_pb2.GetResponse) -> None:
        if response.found:
            self.log.observe(Access(client.name, Action.GET, key.decode(), response.value.decode()))

    def _note(self, operation: Operation) -> None:
        self.world.note(
            "", f"{operation.client}: {operation.key!r} {kind_of(operation)} -> {operation.answer()[:120]}"
        )

    # ---- Final checks ----

    def strong_accesses(self) -> list[Access]:
        """Return the strong operations, which `log` lacks. They are not part of any session."""
        eventual = {write.operation.id for write in self.eventual}
        return [
            Access(
                "",
                Action(each.kind),
                each.key.decode(),
                _text(each.value),
                is_strong=True,
                outcome=each.outcome,
                invoked=each.invoked,
                answered=each.answered or 0,
            )
            for each in self.history.operations
            if each.id not in eventual
        ]

    def outcome_of(self, write: Eventual) -> EventualWrite:
        """Return the outcome of an eventual write according to the log."""
        world = self.world
        operation = write.operation
        acknowledged = write.acks > 0
        if write.operation_id in world.checker.superseded:
            place, by = world.checker.superseded[write.operation_id]
            return EventualWrite(
                write.operation_id, operation.key, acknowledged, EventualState.SUPERSEDED, place, by
            )
        revision = world.checker.eventual_indexes.get(write.operation_id)
        if revision is not None:
            return EventualWrite(
                write.operation_id, operation.key, acknowledged, EventualState.APPLIED, revision
            )
        return EventualWrite(write.operation_id, operation.key, acknowledged, EventualState.UNKNOWN)


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()


def kind_of(operation: Operation) -> str:
    """Return a short description of the request."""
    value = b"" if operation.value is None or operation.kind is Kind.GET else operation.value[:8]
    expected = "" if operation.expected is None else f" if {operation.expected}"
    return f"{operation.kind} {value!r}{expected}"
