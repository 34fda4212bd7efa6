"""The short way: puts and gets of one key that this node serves without waiting for anybody but its log and its followers.

Nearly all requests are such ones. They are taken in the turn of the event loop that brings them and answered in the turn that
has their outcome, without a task, a coroutine or a timer of their own. Whatever else a request may need (another leader, a
lock, a session's writes, its stages in the answer) is seen in one look, before anything has changed, and left to `KvService`.

Invariant: both ways check, propose and answer by the same functions, so a request gets the same answer on either.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

import structlog
from google.protobuf.message import DecodeError

import kvwire
from kvapi.v1 import kv_pb2, replication_pb2
from kvnode import limits
from kvnode.api import check_expiry, convert
from kvnode.api.kv_service import KvService
from kvnode.error_status import finish, to_operation_error
from kvnode.errors import KvnodeError, NoLeader
from kvnode.invariant import InvariantViolated
from kvnode.observe.stages import OPERATIONS, READ_INDEX, REPLY, Timeline
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.routing.context import ANSWER_S_MAX, ANSWER_SHARE, RequestContext, time_to_serve
from kvnode.shard.replica import Replica
from kvnode.shard.transaction_table import Locked
from kvnode.types import Index, Seconds

logger = structlog.get_logger(__name__)

STRONG, EVENTUAL = kv_pb2.CONSISTENCY_STRONG, kv_pb2.CONSISTENCY_EVENTUAL
LATE_LOOK_INTERVAL: Seconds = 0.05
"""How often requests are looked through for those whose time is over."""
REMAINING_MIN: Seconds = ANSWER_S_MAX / ANSWER_SHARE
"""A caller that waits for less is served the ordinary way, by a timer of its own: what is left of its time for the answer is
not much more than `LATE_LOOK_INTERVAL`."""


BEGUN_PER_TURN = 32
"""Requests that are begun in one turn of the event loop, which has peers to hear and others' requests to read."""

_Begin = Callable[[Any, Any], bool]


class ShortWay:
    """Of one node. `put` and `get` are `kvwire` prompts."""

    def __init__(self, service: KvService) -> None:
        self._service, self._router, self._calls = service, service.router, service.calls
        self._overload = service.overload
        self.local = self._router.local
        self._driver, self.times = self.local.driver, self.local.driver.times
        self._waiting: dict[_Request, None] = {}
        self._is_looking = False
        self._queue: deque[tuple[_Begin, _Caller, Any, bytes]] = deque()
        self._begun_in_turn = 0

    def prompts(self) -> dict[str, Callable[[kvwire.ServerCall, bytes], bool]]:
        """By method."""
        return {"Put": self.put, "Get": self.get, "Batch": self.batch}

    def put(self, call: kvwire.ServerCall, message: bytes) -> bool:
        """Serves a strong put, if this node leads the key's shard, and an eventual one; answers whether it does."""
        return self._take("put", self._put, call, kv_pb2.PutRequest, message)

    def get(self, call: kvwire.ServerCall, message: bytes) -> bool:
        """Serves an eventual get from this node's replica, and a strong one if it leads; answers whether it does."""
        return self._take("get", self._get, call, kv_pb2.GetRequest, message)

    def batch(self, call: kvwire.ServerCall, message: bytes) -> bool:
        """Serves the puts and gets of a batch likewise, and has the ordinary way serve the others."""
        return self._take("batch", self._batch, call, kv_pb2.BatchRequest, message)

    def _take(self, name: str, begin: _Begin, call: kvwire.ServerCall, kind: Any, message: bytes) -> bool:
        """Begins with a request now, or behind those that wait: the event loop reads on meanwhile, since what it does not read
        cannot be refused."""
        now = self._driver.loop.time()
        if self._overload.refuses(now, len(self._queue)):
            error = self._overload.error
            call.finish(error.code, error.message, self._overload.trailers)
            self._calls.refuse(name, error)
            return True
        until = self._until(call, now)
        if until is None:
            return False
        if not self._begun_in_turn:
            self._driver.loop.call_soon(self._turn)
        self._begun_in_turn += 1
        if self._begun_in_turn <= BEGUN_PER_TURN:
            return self._begin(begin, _Caller(call, until), kind, message)
        self._queue.append((begin, _Caller(call, until, self.times.clock()), kind, message))
        return True

    def _turn(self) -> None:
        """Another turn of the event loop: some of those that wait."""
        self._begun_in_turn = min(len(self._queue), BEGUN_PER_TURN)
        if self._begun_in_turn:
            self._driver.loop.call_soon(self._turn)
        for _ in range(self._begun_in_turn):
            begin, caller, kind, message = self._queue.popleft()
            if not caller.call.is_over and not self._begin(begin, caller, kind, message):
                caller.serve()

    def _begin(self, begin: _Begin, caller: _Caller, kind: Any, message: bytes) -> bool:
        try:
            return begin(kind.FromString(message), caller)
        except (DecodeError, KvnodeError):
            return False  # Nothing has changed; the ordinary way says what is wrong.
        except InvariantViolated as violated:
            self._driver.fatal(violated)
            raise
        except Exception as error:
            caller.fail(_unexpected(error))
            return True

    def _put(self, request: kv_pb2.PutRequest, caller: _Caller) -> bool:
        router, local = self._router, self.local
        convert.check_put(request)
        check_expiry.check_put(request, router.map)
        replica = local.replicas.get(router.map.shard_of(request.key))
        if replica is None:
            return False
        is_strong = request.consistency == STRONG
        if is_strong and not (replica.takes_proposals and local.locks.are_free(replica, Locks(writes=(request.key,)))):
            return False
        if request.acks > 1:
            return False
        local.check_session(request.session)
        put: _Request
        if is_strong:
            put = _Put(self, caller, request, replica, self._timeline("put", STRONG, caller))
            put.index = local.start(replica, router.command(request, request.value), put, put.timeline)
        else:
            put = _EventualPut(self, caller, request, replica, self._timeline("put", EVENTUAL, caller))
            local.start_eventual(replica, request.key, request.value, 1, request.session, put, put.timeline, request.ttl_ms)
        self._wait(put)
        return True

    def _get(self, request: kv_pb2.GetRequest, caller: _Caller) -> bool:
        router, local = self._router, self.local
        convert.check_get(request)
        replica = local.replicas.get(router.map.shard_of(request.key))
        if replica is None or request.text:
            return False
        if request.HasField("turn") and (not replica.is_leader or local.turns.concerns(request.key, request.turn)):
            return False
        local.check_session(request.session)
        if request.consistency == EVENTUAL:
            timeline = self._timeline("get", EVENTUAL, caller)
            caller.answer("get", router.shown(replica, request))
            self._calls.end(timeline)
            return True
        if request.consistency != STRONG or not replica.is_leader:
            return False
        limits.admit(len(replica.raft.reads) + 1, limits.READS_PER_SHARD_MAX, "strong reads are waiting")
        read = _Get(self, caller, request, replica, self._timeline("get", STRONG, caller))
        read.timeline.shard = replica.shard
        read.timeline.enter(READ_INDEX)
        replica.read(read, self._driver.loop.time())
        self._driver.wake(replica.shard)
        self._wait(read)
        return True

    def _batch(self, request: kv_pb2.BatchRequest, caller: _Caller) -> bool:
        convert.check_batch(request)
        timeline = self._since(caller, self._calls.begin("batch", 0, caller.call))
        timeline.describe("db.operation.batch.size", len(request.operations))
        timeline.enter(OPERATIONS)
        self._overload.begin()
        batch = _Batch(self, caller, timeline, len(request.operations))
        caller.call.add_done_callback(lambda _: self._leave_batch(batch))
        for number, operation in enumerate(request.operations):
            which, part = operation.WhichOneof("operation"), _Part(caller, batch, operation, number)
            try:
                if (which == "put" and self._put(operation.put, part)) or (which == "get" and self._get(operation.get, part)):
                    continue
            except KvnodeError:
                pass  # The ordinary way says what is wrong.
            part.serve()
        return True

    def _timeline(self, operation: str, consistency: int, caller: _Caller) -> Timeline:
        if isinstance(caller, _Part):
            return self._calls.part(operation, consistency, caller.batch.timeline, caller.operation.traceparent, caller.number)
        return self._since(caller, self._calls.begin(operation, consistency, caller.call))

    @staticmethod
    def _since(caller: _Caller, timeline: Timeline) -> Timeline:
        """The timeline of a request that has waited for its turn begins with its arrival."""
        if caller.arrived:
            timeline.began = caller.arrived
        return timeline

    def end_batch(self, batch: _Batch) -> None:
        """Every operation of the batch has its result."""
        self._overload.end()
        batch.timeline.enter(REPLY)
        batch.caller.answer("batch", self._service.whole(batch.results))
        self._calls.end(batch.timeline)

    def _leave_batch(self, batch: _Batch) -> None:
        """The call is over: nobody waits for what is still missing."""
        if batch.missing:
            self._overload.end()
            batch.missing = -1  # Whatever still comes is of no use.
            self._calls.end(batch.timeline, self._service.cause(asyncio.CancelledError(), batch.caller.until))

    def serve_part(self, part: _Part) -> None:
        """An operation of a batch that cannot go the short way."""
        context = RequestContext(part.until, 0, part.batch.timeline)
        answered = partial(part.batch.take, part.number)
        self._service.start(part.operation, context, part.number, part.call, answered)

    def _until(self, call: kvwire.ServerCall, now: Seconds) -> Seconds | None:
        """When the answer must leave; None for a request that has something unusual about it."""
        if not self._calls.is_plain(call.head.metadata):
            return None
        remaining = limits.REQUEST_TIMEOUT_S_DEFAULT if call.deadline is None else call.deadline - now
        return now + time_to_serve(remaining) if REMAINING_MIN <= remaining <= limits.DEADLINE_S_MAX else None

    # ---- waiting ----------------------------------------------------------------------------------------------------

    def _wait(self, request: _Request) -> None:
        if not request.is_answered:
            if not isinstance(request.caller, _Part):  # (A batch counts as one.)
                self._overload.begin()
            self._waiting[request] = None
            if not self._is_looking:
                self._is_looking = True
                self._driver.loop.call_later(LATE_LOOK_INTERVAL, self._look_for_late)

    def _look_for_late(self) -> None:
        now = self._driver.loop.time()
        self._is_looking = bool(self._waiting)
        if self._is_looking:
            self._driver.loop.call_later(LATE_LOOK_INTERVAL, self._look_for_late)
        for request in [one for one in self._waiting if one.caller.until <= now or one.caller.call.is_over]:
            request.set_exception(request.late())

    def leave(self, request: _Request) -> None:
        """The request need not be waited for any more."""
        if request in self._waiting:
            del self._waiting[request]
            if not isinstance(request.caller, _Part):
                self._overload.end()

    def end(self, request: _Request, response: Any, error: KvnodeError | None) -> None:
        """Answers a request."""
        self.leave(request)
        caller, timeline = request.caller, request.timeline
        if caller.call.is_over:  # Nobody waits any more.
            self._calls.end(timeline, self._service.cause(asyncio.CancelledError(), caller.until))
            return
        if error is None:
            caller.answer(request.kind, response)
        else:
            caller.fail(error)
        self._calls.end(timeline, error)

    def hand_over(self, request: _Request) -> None:
        """The request must wait for something after all: the ordinary way begins with it anew."""
        if request.caller.call.is_over:
            self.end(request, None, None)
            return
        self.leave(request)
        request.caller.serve()

    def conclude(self, request: _Request, answer: Callable[[Any, Any], None], outcome: Any) -> None:
        """Answers a request with its outcome. What is wrong with one answer, as a damaged row, is its caller's alone."""
        try:
            answer(request, outcome)
        except KvnodeError as error:
            self.end(request, None, error)
        except Exception as error:
            self.end(request, None, _unexpected(error))

    def answer_put(self, put: _Put, result: Any) -> None:
        """The write was applied, or refused at its place in the log."""
        put.timeline.proposed(self.times, put.replica.shard, put.index)
        if isinstance(result, Locked):
            self.hand_over(put)
            return
        self.end(put, self._router.written(put.replica, put.request, put.request.value, result), None)

    def answer_eventual_put(self, put: _EventualPut, write: replication_pb2.EventualWrite) -> None:
        """The write is durable here."""
        put.timeline.accepted(self.times, put.replica.shard, write.sequence)
        self.end(put, kv_pb2.PutResponse(**self._router.accepted(put.replica, put.request, write, 1)), None)

    def answer_get(self, get: _Get, index: Index) -> None:
        """Everything that the read may have to see is applied."""
        if self.local.locks.blocks(get.replica, get.request.key, index):
            self.hand_over(get)
        else:
            get.timeline.enter(REPLY)
            self.end(get, self._router.shown(get.replica, get.request), None)


def _unexpected(error: Exception) -> KvnodeError:
    logger.error("unexpected exception in a request", exc_info=error)
    return KvnodeError(f"Unexpected {type(error)}: {error}")


class _Caller:
    """Who gets the answer: a call."""

    def __init__(self, call: kvwire.ServerCall, until: Seconds, arrived: float = 0.0) -> None:
        self.call, self.until, self.arrived = call, until, arrived
        """`arrived`: of a request that had to wait for its turn, by the clock of its stages."""

    def answer(self, kind: str, response: Any) -> None:
        """With the response to a request of that kind."""
        self.call.respond(response.SerializeToString())

    def fail(self, error: KvnodeError) -> None:
        """With an error."""
        finish(self.call, error)

    def serve(self) -> None:
        """By the ordinary way."""
        self.call.serve()


class _Part(_Caller):
    """The same for one operation of a batch."""

    def __init__(self, caller: _Caller, batch: _Batch, operation: kv_pb2.BatchOperation, number: int) -> None:
        super().__init__(caller.call, caller.until)
        self.batch, self.operation, self.number = batch, operation, number

    def answer(self, kind: str, response: Any) -> None:
        """See `_Caller`."""
        self.batch.take(self.number, kv_pb2.BatchResult(**{kind: response}))

    def fail(self, error: KvnodeError) -> None:
        """See `_Caller`."""
        self.batch.take(self.number, kv_pb2.BatchResult(error=to_operation_error(error)))

    def serve(self) -> None:
        """See `_Caller`."""
        self.batch.way.serve_part(self)


class _Batch:
    """The results of a batch's operations, until they are complete."""

    def __init__(self, way: ShortWay, caller: _Caller, timeline: Timeline, count: int) -> None:
        self.way, self.caller, self.timeline = way, caller, timeline
        self.results: list[Any] = [None] * count
        self.missing = count
        if not count:
            way.end_batch(self)

    def take(self, number: int, result: kv_pb2.BatchResult) -> None:
        """The result of one."""
        self.results[number] = result
        self.missing -= 1
        if not self.missing:
            self.way.end_batch(self)


class _Request:
    """A request under way, as a token (`runtime.tokens.Token`)."""

    kind = ""

    def __init__(self, way: ShortWay, caller: _Caller, request: Any, replica: Replica, timeline: Timeline) -> None:
        self.way, self.caller, self.request, self.replica = way, caller, request, replica
        self.timeline = timeline
        self.index: Index = 0
        """Of a strong put: its place in the log."""
        self.is_answered = False

    def done(self) -> bool:
        """Whether its outcome matters no more."""
        return self.is_answered

    def late(self) -> KvnodeError:
        """What its caller hears when its time is over."""
        return self.way.local.late_write(self.replica)

    def set_exception(self, error: KvnodeError, /) -> None:
        """It failed."""
        self.is_answered = True
        self.way.end(self, None, error)


class _Put(_Request):
    kind = "put"

    def set_result(self, result: Any, /) -> None:
        """Its outcome."""
        self.is_answered = True
        self.way.conclude(self, self.way.answer_put, result)

    def set_exception(self, error: KvnodeError, /) -> None:
        """See `_Request`."""
        self.timeline.proposed(self.way.times, self.replica.shard, self.index)
        super().set_exception(error)


class _EventualPut(_Request):
    kind = "put"

    def set_result(self, write: replication_pb2.EventualWrite, /) -> None:
        """It is accepted."""
        self.is_answered = True
        self.way.conclude(self, self.way.answer_eventual_put, write)


class _Get(_Request):
    kind = "get"

    def set_result(self, index: Index, /) -> None:
        """It may be served at this index."""
        self.is_answered = True
        self.way.conclude(self, self.way.answer_get, index)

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
