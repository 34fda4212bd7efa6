"""Workload in which an authenticated user attacks other users (invariants 11, 12, 15 and 59).

The attacker may write only its own keys, but knows every id that its victim uses. It replays request ids and
reservation ids, floods the stored results with large pops, and sends requests at the limits.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import grpc

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvcommon.hashing import shard_of
from kvnode import limits, rules
from kvnode.concurrency.contention_queue import RESERVATION_TTL
from kvnode.errors import (
    Conflict,
    DeadlineExpired,
    InvalidRequest,
    KvnodeError,
    NoLeader,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    SessionExpired,
    StaleShardMap,
    Unavailable,
)
from kvnode.grpc_status import from_rpc_error
from kvnode.shard import client_sessions
from tests.sim.invariant_checker import Written
from tests.sim.recorded import at_revision, get, put
from tests.sim.world import KIB, World

from .revocation import Admin, add_first_user

SAME_RESPONSE = "the retry of a committed write never reports a failure"
NOT_DISCLOSED = "a stored result is not disclosed to another user"
TAKES_EFFECT = "an acknowledged write has taken effect"
NOT_EVICTED = "a user cannot evict all results of another"
NOT_RELEASED = "a user cannot release the reservation of another"
EXACT_LIMITS = "a request is invalid only beyond a limit"

SECRET = b"secret"
POP_SIZE_BYTES = 6 * KIB
TIMEOUT_S = 1.0
ATTEMPT_ERRORS = (
    Conflict,
    DeadlineExpired,
    NoLeader,
    NotLeader,
    Overloaded,
    SessionExpired,
    StaleShardMap,
    Unavailable,
)
"""The definite errors that describe only one attempt, and say nothing about the request's earlier ones."""


class _User:
    """A user who may write only the keys that start with its name. Its calls go to random nodes."""

    def __init__(self, world: World, name: str, number: int) -> None:
        self._world = world
        self._prefix = name.encode() + b"/"
        self._token = add_first_user(world, name, self._prefix, f"{number:012x}")
        self._rng = world.loop.random(f"user {name}")
        self._numbers = itertools.count()
        self._stubs: list[Any] = [
            kv_pb2_grpc.KVStub(Admin(world).channel(node, name)) for node in world.nodes
        ]
        self.clock = 0
        """The latest timestamp in any response."""

    def key(self, shard: int, name: bytes) -> bytes:
        """Return one of the user's keys in the shard."""
        keys = (b"%b{%d}%b" % (self._prefix, tag, name) for tag in itertools.count())
        return next(key for key in keys if shard_of(key, self._world.config.cluster.shards) == shard)

    def value(self, text: bytes = b"") -> bytes:
        """Return a value that no other write has."""
        return b"%b%d %b" % (self._prefix, next(self._numbers), text)

    def new_id(self) -> kv_pb2.RequestId:
        """Return the first request id of a new client."""
        return kv_pb2.RequestId(session=self._rng.randbytes(16), sequence=1, started=self.clock)

    async def call(self, request: Any) -> Any:
        """Send a request once, and return its response. Raise `KvnodeError`."""
        method = getattr(self._rng.choice(self._stubs), type(request).__name__.removesuffix("Request"))
        try:
            response = await method(request, metadata=self._token.metadata, timeout=TIMEOUT_S)
        except grpc.RpcError as failure:
            raise from_rpc_error(failure) or OutcomeUnknown(str(failure.code())) from None
        served = getattr(response, "served", ())
        for one in [served] if isinstance(served, kv_pb2.Served) else served:
            self.clock = max(self.clock, one.hlc)
        return response

    async def attempt(self, request: Any) -> Any:
        """Send a request once, and return its response or its error."""
        try:
            return await self.call(request)
        except KvnodeError as error:
            return error

    async def flood(self, shard: int) -> None:
        """Pop more than the shard stores, each value with a new client that never acknowledges it."""

        async def pop(key: bytes) -> None:
            await self.call(kv_pb2.PutRequest(key=key, value=self.value().ljust(POP_SIZE_BYTES)))
            await self.call(kv_pb2.DeleteRequest(key=key, previous=True, request=self.new_id()))
            self._world.counts["large pops"] += 1

        for _ in range(rules.CLIENT_RESULTS_SIZE_BYTES_MAX // POP_SIZE_BYTES + 1):
            await pop(self.key(shard, b"job %d" % next(self._numbers)))


class HostileTenant:
    """Repeats each attack in a task of its own. A round ends at its first unexpected error."""

    def __init__(self, world: World) -> None:
        """Add the users. Call this before the nodes start."""
        self._world = world
        self._rng = world.loop.random("hostile tenant")
        self._attacker = _User(world, "attacker", 1)
        self._victim = _User(world, "victim", 2)
        self._bystander = _User(world, "bystander", 3)
        """A user whose own results are so few that none must be evicted."""
        self._written: set[bytes] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_running = True

    def start(self) -> None:
        """Start the attacks."""
        self._world.checker.on_written.append(self._on_written)
        attacks = (
            self._retry_after_eviction,
            self._replay_request_id,
            self._evict_results,
            self._release_reservation,
            self._probe_limit,
        )
        self._tasks = [self._world.loop.create_task(self._repeat(attack)) for attack in attacks]

    async def stop(self) -> None:
        """Let each attack finish one more round, since few succeed under faults."""
        self._is_running = False
        await asyncio.gather(*self._tasks)

    async def _repeat(self, attack: Callable[[int], Awaitable[None]]) -> None:
        is_last = False
        while not is_last:
            is_last = not self._is_running
            await self._world.sleep(self._rng.uniform(0.0, 0.8))
            try:
                await attack(self._any_shard())
            except InvalidRequest as error:
                self._world.violate("client requests are valid", f"{attack.__name__}: {error}")
            except KvnodeError:
                continue

    def _any_shard(self) -> int:
        return self._rng.randrange(self._world.config.cluster.shards)

    def _on_written(self, written: Written, cause: int) -> None:
        if written.key.startswith(b"victim/"):
            self._written.add(written.value)

    # ---- Request ids ----

    async def _retry_after_eviction(self, shard: int) -> None:
        """Retry a committed write after its result was evicted, and after its client has written again."""
        victim = self._victim
        key = victim.key(shard, b"balance")
        revision = (await victim.call(kv_pb2.PutRequest(key=key, value=victim.value()))).revision
        request: Any = kv_pb2.PutRequest(key=key, value=victim.value(), if_revision=revision)
        if self._rng.random() < 0.8:
            other = victim.key((shard + 1) % self._world.config.cluster.shards, b"other")
            writes = [put(key, victim.value()), put(other, victim.value())]
            request = kv_pb2.TxnRequest(compare=[at_revision(key, revision)], then=writes)
        request.request.CopyFrom(victim.new_id())
        first = await victim.call(request)
        if not getattr(first, "succeeded", True):
            return  # A put of an earlier round has arrived late.
        # Only the victim's own clients are certain to evict its results.
        await self._rng.choice((victim, victim, self._attacker)).flood(shard)
        self._check_retry(request, first, await victim.attempt(request))
        second = kv_pb2.RequestId(session=request.request.session, sequence=2, started=victim.clock)
        note = kv_pb2.PutRequest(key=victim.key(shard, b"note"), value=victim.value(), request=second)
        if isinstance(expired := await victim.attempt(note), SessionExpired):
            note.request.started = int(expired.metadata["clock"])
            await victim.call(note)
        self._check_retry(request, first, await victim.attempt(request))

    def _check_retry(self, request: Any, first: Any, answer: Any) -> None:
        if isinstance(answer, KvnodeError):
            self._world.counts["retries after an eviction"] += isinstance(answer, SessionExpired)
            is_correct = not answer.definite or isinstance(answer, ATTEMPT_ERRORS)
        elif isinstance(answer, kv_pb2.TxnResponse):
            is_correct = answer.succeeded and answer.results == first.results
        else:
            is_correct = answer.revision == first.revision
        if not is_correct:
            self._world.violate(SAME_RESPONSE, f"{request} first got {first}, and then {answer!r}")

    async def _replay_request_id(self, shard: int) -> None:
        """Use the id of the victim's pop after the victim, and the id of its next put before it."""
        victim = self._victim
        key = victim.key(shard, b"password")
        await victim.call(kv_pb2.PutRequest(key=key, value=victim.value(SECRET)))
        request_id = victim.new_id()
        await victim.call(kv_pb2.DeleteRequest(key=key, previous=True, request=request_id))
        if self._rng.random() < 0.5:
            await self._replay(shard, request_id)
        request_id.sequence += 1
        await self._replay(shard, request_id)
        value = victim.value(SECRET)
        await victim.call(kv_pb2.PutRequest(key=key, value=value, request=request_id))
        if value not in self._written:
            self._world.violate(TAKES_EFFECT, f"the put of {value!r} with the id {request_id} had no effect")

    async def _replay(self, shard: int, request_id: kv_pb2.RequestId) -> None:
        attacker = self._attacker
        key = attacker.key(shard, b"mine")
        requests = (
            kv_pb2.DeleteRequest(key=key, previous=True, request=request_id),
            kv_pb2.PutRequest(key=key, value=attacker.value(), request=request_id),
            kv_pb2.TxnRequest(then=[get(key), put(key, attacker.value())], request=request_id),
        )
        answer = await attacker.attempt(self._rng.choice(requests))
        self._world.counts["request ids replayed"] += 1
        if SECRET.decode() in str(answer):
            self._world.violate(
                NOT_DISCLOSED, f"the attacker's request with the id {request_id} got {answer}"
            )

    async def _evict_results(self, shard: int) -> None:
        """Flood the shard, and require that it still has the only result of another user."""
        bystander = self._bystander
        key = bystander.key(shard, b"k")
        await bystander.call(kv_pb2.GetRequest(key=key))
        request_id = kv_pb2.RequestId(
            session=bytes(16),
            sequence=bystander.clock,
            acknowledged=bystander.clock - 1,
            started=bystander.clock,
        )
        request = kv_pb2.PutRequest(key=key, value=bystander.value(), request=request_id)
        shards = self._world.shards
        first = await bystander.call(request)
        await self._attacker.flood(shard)
        answer = await bystander.attempt(request)
        self._check_retry(request, first, answer)
        if isinstance(answer, SessionExpired):
            idle = int(answer.metadata["clock"]) - request_id.started
            # A split evicts results too, if the seed has shrunk the size that the new shards inherit.
            is_cut_by_split = (
                self._world.shards != shards and rules.SPLIT_CLIENT_SESSIONS_SIZE_BYTES_MAX <= 8 * KIB
            )
            if idle < client_sessions.IDLE and not is_cut_by_split:
                self._world.violate(
                    NOT_EVICTED, f"after {idle >> 16} ms, the retry of {request} got {answer}"
                )

    # ---- Reservations ----

    async def _release_reservation(self, shard: int) -> None:
        """Replay the id of the victim's reservation, and require that it still blocks other transactions."""
        victim = self._victim
        key = victim.key(shard, b"contended")
        held = self._rng.randbytes(16)
        began = self._world.loop.now
        leaderships = self._leaderships()
        await victim.call(kv_pb2.GetRequest(key=key, turn={"transaction": held, "wait": True}))
        own = self._attacker.key(shard, b"contended")
        releases = (
            kv_pb2.GetRequest(key=own, turn={"transaction": held, "over": True}),
            kv_pb2.TxnRequest(then=[put(own, self._attacker.value())], turn=held),
        )
        await self._attacker.call(self._rng.choice(releases))
        other = kv_pb2.GetRequest(key=key, turn={"transaction": self._rng.randbytes(16)})
        answer = await victim.attempt(other)
        self._world.counts["reservations that outlived a replay"] += isinstance(answer, Conflict)
        # A reservation also ends with its leader, or by a timer on the leader's drifting clock.
        must_last = (
            self._world.loop.now < began + 0.9 * RESERVATION_TTL and leaderships == self._leaderships()
        )
        if must_last and not isinstance(answer, KvnodeError):
            self._world.violate(NOT_RELEASED, f"the reservation {held.hex()} of {key!r} has ended")
        await victim.call(kv_pb2.GetRequest(key=key, turn={"transaction": held, "over": True}))

    def _leaderships(self) -> int:
        return len(self._world.checker.leaders)

    # ---- Limits ----

    async def _probe_limit(self, shard: int) -> None:
        """Send a request that is exactly at a limit, or one beyond it."""
        attacker = self._attacker
        key = attacker.key(shard, b"limit")
        excess = self._rng.randrange(2)

        def operations(count: int) -> list[kv_pb2.BatchOperation]:
            keys = [attacker.key(self._any_shard(), b"%d" % number) for number in range(count)]
            return [put(keys[0], attacker.value()), *map(get, keys[1:])]

        def long_put(key_size: int, value_size: int) -> kv_pb2.PutRequest:
            return kv_pb2.PutRequest(key=key.ljust(key_size), value=attacker.value().ljust(value_size))

        builders: dict[str, Callable[[int], Any]] = {
            "KEY_SIZE_BYTES_MAX": partial(long_put, value_size=0),
            "VALUE_SIZE_BYTES_MAX": partial(long_put, 0),
            "TRANSACTION_OPERATIONS_MAX": lambda count: kv_pb2.TxnRequest(then=operations(count)),
            "BATCH_OPERATIONS_MAX": lambda count: kv_pb2.BatchRequest(operations=operations(count)),
            "RANGE_LIMIT_MAX": lambda count: kv_pb2.RangeRequest(prefix=b"attacker/", limit=count),
        }
        (name,) = self._rng.choices(list(builders), (4, 0.5, 4, 0.5, 2))
        limit = getattr(rules if hasattr(rules, name) else limits, name)
        answer = await attacker.attempt(builders[name](limit + excess))
        self._world.counts["requests at a limit"] += 1
        if isinstance(answer, InvalidRequest) if not excess else not isinstance(answer, KvnodeError):
            self._world.violate(EXACT_LIMITS, f"{name} + {excess}: {str(answer)[:200]}")
        if name == "VALUE_SIZE_BYTES_MAX":
            await attacker.call(kv_pb2.DeleteRequest(key=key))
