"""The short way: puts and gets of one key that this node serves without waiting for anybody but its log and its followers.

Nearly all requests are such ones. They are taken in the turn of the event loop that brings them and answered in the turn that
has their outcome, without a task, a coroutine or a timer of their own. Whatever else a request may need (another leader, a
lock, a session's writes, its stages in the answer) is seen in one look, before anything has changed, and left to `KvService`.

Invariant: a request gets the same answer on either way. Both propose by `Proposer`, and answer by `Responses`.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import structlog
from google.protobuf.message import DecodeError

import kvwire
from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.api.kv_service import KvService
from kvnode.api.responders import BatchCollector, BatchItemResponder, Responder
from kvnode.api.validation import kv as validation_kv
from kvnode.api.validation import lease
from kvnode.codec import kv
from kvnode.codec.kv import EVENTUAL, STRONG
from kvnode.errors import KvnodeError, NoLeader
from kvnode.invariant import InvariantViolated
from kvnode.observability.stages import BATCH_OPS, READ_INDEX, REPLY, Timeline
from kvnode.protocol.eventual.write import NO_TTL, Ttl
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.routing.responses import write_result
from kvnode.runtime.request_context import time_to_serve
from kvnode.shard.replica import Replica
from kvnode.shard.transaction_table import Locked
from kvnode.types import Index, Seconds

logger = structlog.get_logger(__name__)

LATE_LOOK_INTERVAL: Final[Seconds] = 0.05
LATE_LOOK_INTERVAL_MIN: Final[Seconds] = 0.005
"""How often requests are looked through for those whose time is over; and at most, while the time of some ends."""
REMAINING_MIN: Final[Seconds] = 0.2
"""A caller that waits for less is served the ordinary way, by a timer of its own: what is left of its time for the answer is
not much more than `LATE_LOOK_INTERVAL_MIN`."""
BEGUN_PER_TURN: Final = 32
"""Requests that are begun in one turn of the event loop, which has peers to hear and others' requests to read."""


class FastPath:
    """Of one node. `put` and `get` are `kvwire` prompts."""

    def __init__(self, service: KvService) -> None:
        self._service = service
        self._router = service.router
        self._calls = service.calls
        self._overload = service.overload
        self.local = self._router.local
        self._driver = self.local.driver
        self.times = self.local.driver.times
        self._map = self._router.map
        self._replicas = self.local.replicas
        self._lock_lines = self.local.locks.lines
        self._intake = self.local.intake
        self.responses = self.local.responses
        self._waiting: dict[_Request, None] = {}
        self._is_looking = False
        self._queue: deque[tuple[str, Responder, bytes]] = deque()
        self._begun_in_turn = 0

    def prompts(self) -> dict[str, Callable[..., bool]]:
        """By method."""
        return {"Put": self.put, "Get": self.get, "Batch": self.batch}

    def put(self, call: kvwire.ServerCall, message: bytes, user: str = "") -> bool:
        """Serves a strong put, if this node leads the key's shard, and an eventual one; answers whether it does."""
        return self._take("put", call, message, user)

    def get(self, call: kvwire.ServerCall, message: bytes, user: str = "") -> bool:
        """Serves an eventual get from this node's replica, and a strong one if it leads; answers whether it does."""
        return self._take("get", call, message, user)

    def batch(self, call: kvwire.ServerCall, message: bytes, user: str = "") -> bool:
        """Serves the puts and gets of a batch likewise, and has the ordinary way serve the others."""
        return self._take("batch", call, message, user)

    def _take(self, name: str, call: kvwire.ServerCall, message: bytes, user: str) -> bool:
        """Begins with a request now, or behind those that wait: the event loop reads on meanwhile, since what it does not read
        cannot be refused."""
        now = self._driver.time()
        if self._overload.refuses(now, len(self._queue), user=user):
            error = self._overload.error
            call.finish(error.code, error.message, self._overload.trailers)
            if self._calls.is_plain(
                call.head.metadata
            ):  # (A peer forwards for all its callers on one connection.)
                call.shed_alike(self._overload.trailers, partial(self._sheds, name))
            self._calls.refuse(name, error)
            return True
        until = self._until(call, now)
        if until is None:
            return False
        if not self._begun_in_turn:
            self._driver.loop.call_soon(self._turn)
        self._begun_in_turn += 1
        if self._begun_in_turn <= BEGUN_PER_TURN:
            return self._begin(name, Responder(call, until, user), message)
        self._overload.count_queued(user, 1)
        self._queue.append((name, Responder(call, until, user, self.times.clock()), message))
        return True

    def _sheds(self, name: str, now: Seconds) -> bool:
        if not self._overload.refuses(now, len(self._queue), is_flood=True):
            return False
        self._calls.refuse(name, self._overload.error)
        return True

    def _turn(self) -> None:
        """Another turn of the event loop: some of those that wait."""
        self._begun_in_turn = min(len(self._queue), BEGUN_PER_TURN)
        if self._begun_in_turn:
            self._driver.loop.call_soon(self._turn)
        for _ in range(self._begun_in_turn):
            name, caller, message = self._queue.popleft()
            self._overload.count_queued(caller.user, -1)
            if not caller.call.is_over and not self._begin(name, caller, message):
                caller.serve()

    def _begin(self, name: str, caller: Responder, message: bytes) -> bool:
        try:
            if name == "put":
                return self._put(message, caller)
            return self._get(message, caller) if name == "get" else self._batch(message, caller)
        except (DecodeError, KvnodeError):
            return False  # Nothing has changed; the ordinary way says what is wrong.
        except InvariantViolated as violated:
            self._driver.fatal(violated)
            raise
        except Exception as error:
            caller.fail(_unexpected(error))
            return True

    def _put(self, message: bytes, caller: Responder) -> bool:
        request = kv.decode_put(message)
        full = None
        if request is None:
            full = kv_pb2.PutRequest.FromString(message)
            validation_kv.check_put(full)
            lease.check_put(full, self._map)
            if full.acks > 1:
                return False
            request = kv.SimpleRequest(full.key, full.value, full.consistency, full.session)
        replica = self._replica(request)
        if replica is None:
            return False
        if request.consistency == EVENTUAL:
            write = _EventualPut(self, caller, request, replica, self._timeline("put", EVENTUAL, caller))
            ttl = NO_TTL if full is None else Ttl(full.ttl_ms, full.keep_ttl)
            self._intake.start_eventual(
                replica, request.key, request.value, 1, request.session, write, write.timeline, ttl
            )
            self._wait(write)
            return True
        may_be_locked = bool(replica.machine.transactions.locks) or replica.shard in self._lock_lines
        if not replica.takes_proposals:
            return False
        if may_be_locked:
            key = (
                request.key + replica.machine.sequence_suffix
                if full is not None and full.sequential
                else request.key
            )
            if not self.local.locks.are_free(replica, Locks(writes=(key,))):
                return False
        put = _Put(self, caller, request, replica, self._timeline("put", STRONG, caller))
        if full is None:
            put.index = self._intake.start_plain(replica, request, put, put.timeline)
        else:
            put.is_sequential = full.sequential
            put.index = self._intake.start(
                replica, self._router.command(full, request.value), put, put.timeline
            )
        self._wait(put)
        return True

    def _get(self, message: bytes, caller: Responder) -> bool:
        request = kv.decode_get(message)
        turn = None
        if request is None:
            full = kv_pb2.GetRequest.FromString(message)
            validation_kv.check_get(full)
            if full.text or full.consistency not in (STRONG, EVENTUAL):
                return False
            request = kv.SimpleRequest(full.key, b"", full.consistency, full.session)
            turn = full.turn if full.HasField("turn") else None
        replica = self._replica(request)
        if replica is None:
            return False
        if request.consistency == EVENTUAL:
            timeline = self._timeline("get", EVENTUAL, caller)
            caller.answer(self.responses.shown(replica, request.session, request.key, EVENTUAL))
            self._calls.end(timeline)
            return True
        if not replica.is_leader or (turn is not None and self.local.turns.concerns(request.key, turn)):
            return False
        limits.admit(len(replica.raft.reads) + 1, limits.READS_PER_SHARD_MAX, "strong reads are waiting")
        read = _Get(self, caller, request, replica, self._timeline("get", STRONG, caller))
        read.timeline.shard = replica.shard
        read.timeline.enter(READ_INDEX)
        replica.read(read, self._driver.time())
        self._driver.wake(replica.shard)
        self._wait(read)
        return True

    def _replica(self, request: kv.SimpleRequest) -> Replica | None:
        """Of its key, if that is here. Raises what is wrong with the request."""
        validation_kv.check_plain(request)
        if len(request.session) or self._intake.refusal:
            self.local.check_generation(request.session)
        return self._replicas.get(self._map.shard_of(request.key))

    def _batch(self, message: bytes, caller: Responder) -> bool:
        request = kv_pb2.BatchRequest.FromString(message)
        validation_kv.check_batch(request)
        timeline = self._since(caller, self._calls.begin("batch", 0, caller.call))
        timeline.describe("db.operation.batch.size", len(request.operations))
        timeline.enter(BATCH_OPS)
        batch = BatchCollector(self._service, caller, timeline, len(request.operations), len(message))
        for number, operation in enumerate(request.operations):
            part = BatchItemResponder(batch, operation, number)
            try:
                if (part.put is not None and self._put(part.put, part)) or (
                    part.get is not None and self._get(part.get, part)
                ):
                    continue
            except KvnodeError:
                pass  # The ordinary way says what is wrong.
            part.serve()
        return True

    def _timeline(self, operation: str, consistency: int, caller: Responder) -> Timeline:
        if isinstance(caller, BatchItemResponder):
            return self._calls.part(
                operation, consistency, caller.batch.timeline, caller.operation.traceparent, caller.number
            )
        return self._since(caller, self._calls.begin(operation, consistency, caller.call))

    @staticmethod
    def _since(caller: Responder, timeline: Timeline) -> Timeline:
        """The timeline of a request that has waited for its turn begins with its arrival."""
        if caller.arrived:
            timeline.began = caller.arrived
        return timeline

    def _until(self, call: kvwire.ServerCall, now: Seconds) -> Seconds | None:
        """When the answer must leave; None for a request that has something unusual about it."""
        if not self._calls.is_plain(call.head.metadata):
            return None
        remaining = limits.REQUEST_TIMEOUT_S_DEFAULT if call.deadline is None else call.deadline - now
        if not REMAINING_MIN <= remaining <= limits.DEADLINE_S_MAX:
            return None
        return now + min(time_to_serve(remaining), limits.REQUEST_WAIT_S_MAX)

    # ---- waiting ----------------------------------------------------------------------------------------------------

    def _wait(self, request: _Request) -> None:
        if not request.is_answered:
            if not isinstance(request.caller, BatchItemResponder):  # (A batch counts as one.)
                self._overload.begin(request.caller.user)
            self._waiting[request] = None
            if not self._is_looking:
                self._is_looking = True
                self._driver.loop.call_later(LATE_LOOK_INTERVAL, self._look_for_late)

    def _look_for_late(self) -> None:
        now = self._driver.time()
        late = []
        pause = LATE_LOOK_INTERVAL
        for request in self._waiting:
            if request.caller.until <= now or request.caller.call.is_over:
                late.append(request)
            else:
                pause = min(pause, request.caller.until - now)
        self._is_looking = bool(self._waiting)
        if self._is_looking:
            self._driver.loop.call_later(max(pause, LATE_LOOK_INTERVAL_MIN), self._look_for_late)
        for request in late:
            request.set_exception(request.late())

    def leave(self, request: _Request) -> None:
        """The request need not be waited for any more."""
        if request in self._waiting:
            del self._waiting[request]
            if not isinstance(request.caller, BatchItemResponder):
                self._overload.end(request.caller.user)

    def end(self, request: _Request, response: bytes, error: KvnodeError | None) -> None:
        """Answers a request."""
        self.leave(request)
        caller = request.caller
        timeline = request.timeline
        if caller.call.is_over:  # Nobody waits any more.
            self._calls.end(timeline, self._service.cause(asyncio.CancelledError(), caller.until))
            return
        if error is None:
            caller.answer(response)
        else:
            caller.fail(error)
        self._calls.end(timeline, error)

    def hand_over(self, request: _Request) -> None:
        """The request must wait for something after all: the ordinary way begins with it anew."""
        if request.caller.call.is_over:
            self.end(request, b"", None)
            return
        self.leave(request)
        request.caller.serve()


def _unexpected(error: Exception) -> KvnodeError:
    logger.error("unexpected exception in a request", exc_info=error)
    return KvnodeError(f"Unexpected {type(error)}: {error}")


class _Request:
    """A request under way, as a token (`runtime.waiters.Token`)."""

    def __init__(
        self,
        way: FastPath,
        caller: Responder,
        request: kv.SimpleRequest,
        replica: Replica,
        timeline: Timeline,
    ) -> None:
        self.way = way
        self.caller = caller
        self.request = request
        self.replica = replica
        self.timeline = timeline
        self.is_answered = False

    def done(self) -> bool:
        """Whether its outcome matters no more."""
        return self.is_answered

    def late(self) -> KvnodeError:
        """What its caller hears when its time is over."""
        return self.way.local.late_write(self.replica)

    def _response(self, outcome: Any) -> bytes | None:
        """None: it must wait for something after all."""
        raise NotImplementedError

    def set_result(self, outcome: Any, /) -> None:
        """Answers it. What is wrong with one answer, as a damaged row, is its caller's alone."""
        self.is_answered = True
        try:
            response = self._response(outcome)
            if response is None:
                self.way.hand_over(self)
            else:
                self.way.end(self, response, None)
        except KvnodeError as error:
            self.way.end(self, b"", error)
        except Exception as error:
            self.way.end(self, b"", _unexpected(error))

    def set_exception(self, error: KvnodeError, /) -> None:
        """It failed."""
        self.is_answered = True
        self.way.end(self, b"", error)


class _Put(_Request):
    index: Index = 0
    is_sequential = False

    def _response(self, outcome: Any) -> bytes | None:
        """The write was applied, or refused at its place in the log."""
        self.timeline.proposed(self.way.times, self.replica.shard, self.index)
        if type(outcome) is Locked:
            return None
        prefix = self.request.key if self.is_sequential else b""
        return self.way.responses.written(self.replica, self.request.session, write_result(outcome), prefix)

    def set_exception(self, error: KvnodeError, /) -> None:
        """See `_Request`."""
        self.timeline.proposed(self.way.times, self.replica.shard, self.index)
        super().set_exception(error)


class _EventualPut(_Request):
    def _response(self, outcome: Any) -> bytes | None:
        """The write is durable here."""
        self.timeline.accepted(self.way.times, self.replica.shard, outcome.sequence)
        return self.way.responses.accepted(self.replica, self.request.session, outcome, 1)


class _Get(_Request):
    def _response(self, outcome: Any) -> bytes | None:
        """Everything that the read may have to see is applied, up to this index."""
        if self.replica.machine.transactions.locks and self.way.local.locks.blocks(
            self.replica, self.request.key, outcome
        ):
            return None
        self.timeline.enter(REPLY)
        return self.way.responses.shown(self.replica, self.request.session, self.request.key, STRONG)

    def set_exception(self, error: KvnodeError, /) -> None:
        """See `_Request`. Another leader may serve it."""
        self.is_answered = True
        if isinstance(error, NoLeader) and not self.caller.call.is_over:
            self.way.hand_over(self)
        else:
            super().set_exception(error)

    def late(self) -> KvnodeError:
        """See `_Request`."""
        self.replica.waits.forget(self)
        return self.way.local.late_read(self.replica)
