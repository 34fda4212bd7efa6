"""The fast path, which serves simple puts and gets without a task, a coroutine or a timer per request.

Most requests need only this node's WAL and its followers. The fast path starts such a request in the loop
iteration that reads it, and responds in the iteration that produces its result. Some requests need more, such
as another leader, a lock, a session's writes or stage timings in the response. The fast path detects that
before it changes anything, and falls back to the slow path in `KvService`.

Invariant: a request gets the same response on both paths. Both propose through `Proposer` and encode through
`Responses`.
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
from kvnode.concurrency.contention_queue import ContentionQueue
from kvnode.concurrency.lock_wait_queue import LockWaitQueue
from kvnode.errors import KvnodeError, NoLeader
from kvnode.invariant import InvariantViolated
from kvnode.observability.stages import BATCH_OPS, READ_INDEX, REPLY, Timeline
from kvnode.protocol.eventual.write import NO_TTL, Ttl
from kvnode.protocol.two_phase_commit.locks import Locks
from kvnode.routing.local_replicas import LocalReplicas
from kvnode.routing.proposer import Proposer
from kvnode.routing.responses import Responses, write_result
from kvnode.routing.router import write_command
from kvnode.routing.shard_map import ShardMap
from kvnode.runtime.driver import Driver
from kvnode.runtime.request_context import time_to_serve
from kvnode.shard.replica import Replica
from kvnode.shard.transaction_table import Locked
from kvnode.types import Index, Seconds, Shard

logger = structlog.get_logger(__name__)

SWEEP_INTERVAL: Final[Seconds] = 0.05
"""The interval between sweeps for requests whose deadline has expired."""
SWEEP_INTERVAL_MIN: Final[Seconds] = 0.005
"""The shortest interval between sweeps, which applies when a deadline is near."""
REMAINING_MIN: Final[Seconds] = 0.2
"""A request with a shorter timeout takes the slow path, which has a timer per request.

The time reserved for sending its response would be little more than `SWEEP_INTERVAL_MIN`.
"""
STARTS_PER_ITERATION: Final = 32
"""The limit on requests started per loop iteration, which leaves time for peers and other connections."""


class FastPath:
    """Provides the kvwire inline handlers for `KV.Put`, `KV.Get` and `KV.Batch`.

    Each handler returns True if it has taken the call, and False if the slow path must serve it.
    """

    def __init__(
        self,
        service: KvService,
        *,
        local: LocalReplicas,
        driver: Driver,
        shard_map: ShardMap,
        replicas: dict[Shard, Replica],
        proposer: Proposer,
        locks: LockWaitQueue,
        contention: ContentionQueue,
        responses: Responses,
    ) -> None:
        self._service = service
        self._instrumentation = service.instrumentation
        self._admission = service.admission
        self.local = local
        self._driver = driver
        self.times = driver.times
        self._map = shard_map
        self._replicas = replicas
        self._proposer = proposer
        self.locks = locks
        self._lock_queues = locks.queues
        self._contention = contention
        self.responses = responses
        self._waiting: dict[_Request, None] = {}
        self._is_sweep_scheduled = False
        self._queue: deque[tuple[str, Responder, bytes]] = deque()
        self._started_in_iteration = 0

    def inline_handlers(self) -> dict[str, Callable[..., bool]]:
        """Return the inline handlers by method name."""
        return {"Put": self.put, "Get": self.get, "Batch": self.batch}

    def put(self, call: kvwire.ServerCall, message: bytes, user: str = "") -> bool:
        """Serve an eventual put on a local replica, or a strong put if this node leads the key's shard."""
        return self._admit("put", call, message, user)

    def get(self, call: kvwire.ServerCall, message: bytes, user: str = "") -> bool:
        """Serve an eventual get from a local replica, or a strong get if this node leads the key's shard."""
        return self._admit("get", call, message, user)

    def batch(self, call: kvwire.ServerCall, message: bytes, user: str = "") -> bool:
        """Serve the eligible puts and gets of a batch, and pass its other operations to the slow path."""
        return self._admit("batch", call, message, user)

    def _admit(self, name: str, call: kvwire.ServerCall, message: bytes, user: str) -> bool:
        """Reject, start or queue a request.

        Queueing lets the event loop keep reading, which matters because it cannot reject unread requests.
        """
        now = self._driver.time()
        if self._admission.should_reject(now, len(self._queue), user=user):
            error = self._admission.error
            call.finish(error.code, error.message, self._admission.trailers)
            # Never shed a peer's connection, which carries the forwarded requests of all its clients.
            if self._instrumentation.has_default_headers(call.head.metadata):
                call.shed_connection(self._admission.trailers, partial(self._should_shed, name))
            self._instrumentation.count_rejected(name, error)
            return True
        until = self._deadline_of(call, now)
        if until is None:
            return False
        if not self._started_in_iteration:
            self._driver.loop.call_soon(self._start_queued)
        self._started_in_iteration += 1
        if self._started_in_iteration <= STARTS_PER_ITERATION:
            return self._begin(name, Responder(call, until, user), message)
        self._admission.count_queued(user, 1)
        self._queue.append((name, Responder(call, until, user, self.times.clock()), message))
        return True

    def _should_shed(self, name: str, now: Seconds) -> bool:
        if not self._admission.should_reject(now, len(self._queue), is_flood=True):
            return False
        self._instrumentation.count_rejected(name, self._admission.error)
        return True

    def _start_queued(self) -> None:
        """Start the next group of queued requests in a new loop iteration."""
        self._started_in_iteration = min(len(self._queue), STARTS_PER_ITERATION)
        if self._started_in_iteration:
            self._driver.loop.call_soon(self._start_queued)
        for _ in range(self._started_in_iteration):
            name, caller, message = self._queue.popleft()
            self._admission.count_queued(caller.user, -1)
            if not caller.call.done and not self._begin(name, caller, message):
                caller.fall_back()

    def _begin(self, name: str, caller: Responder, message: bytes) -> bool:
        try:
            if name == "put":
                return self._put(message, caller)
            return self._get(message, caller) if name == "get" else self._batch(message, caller)
        except (DecodeError, KvnodeError):
            return False  # Nothing has changed yet, so the slow path can report the error.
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
            self._proposer.accept_eventual(
                replica, request.key, request.value, 1, request.session, write, write.timeline, ttl
            )
            self._track(write)
            return True
        may_be_locked = bool(replica.machine.transactions.locks) or replica.shard in self._lock_queues
        if not replica.takes_proposals:
            return False
        if may_be_locked:
            key = (
                request.key + replica.machine.sequence_suffix
                if full is not None and full.sequential
                else request.key
            )
            if not self.locks.are_free(replica, Locks(writes=(key,))):
                return False
        put = _Put(self, caller, request, replica, self._timeline("put", STRONG, caller))
        if full is None:
            put.index = self._proposer.propose_put(replica, request, put, put.timeline)
        else:
            put.is_sequential = full.sequential
            put.index = self._proposer.propose(replica, write_command(full, request.value), put, put.timeline)
        self._track(put)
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
            caller.respond(self.responses.encode_get(replica, request.session, request.key, EVENTUAL))
            self._instrumentation.finish_fast(timeline)
            return True
        if not replica.is_leader or (turn is not None and self._contention.applies_to(request.key, turn)):
            return False
        limits.admit(len(replica.raft.reads) + 1, limits.READS_PER_SHARD_MAX, "strong reads are waiting")
        read = _Get(self, caller, request, replica, self._timeline("get", STRONG, caller))
        read.timeline.shard = replica.shard
        read.timeline.enter(READ_INDEX)
        replica.read(read, self._driver.time())
        self._driver.wake(replica.shard)
        self._track(read)
        return True

    def _replica(self, request: kv.SimpleRequest) -> Replica | None:
        """Validate the request, and return the local replica of its key's shard, if there is one."""
        validation_kv.check_simple(request)
        if len(request.session) or self._proposer.refusal:
            self.local.check_generation(request.session)
        return self._replicas.get(self._map.shard_of(request.key))

    def _batch(self, message: bytes, caller: Responder) -> bool:
        request = kv_pb2.BatchRequest.FromString(message)
        validation_kv.check_batch(request)
        timeline = self._backdate(caller, self._instrumentation.start_fast("batch", 0, caller.call))
        timeline.set_attribute("db.operation.batch.size", len(request.operations))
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
                pass  # The slow path reports the error.
            part.fall_back()
        return True

    def _timeline(self, operation: str, consistency: int, caller: Responder) -> Timeline:
        if isinstance(caller, BatchItemResponder):
            return self._instrumentation.start_operation(
                operation, consistency, caller.batch.timeline, caller.operation.traceparent, caller.number
            )
        return self._backdate(caller, self._instrumentation.start_fast(operation, consistency, caller.call))

    @staticmethod
    def _backdate(caller: Responder, timeline: Timeline) -> Timeline:
        """Backdate the timeline of a queued request to its arrival."""
        if caller.arrived:
            timeline.began = caller.arrived
        return timeline

    def _deadline_of(self, call: kvwire.ServerCall, now: Seconds) -> Seconds | None:
        """Return the loop time by which to respond, or None if the headers or timeout need the slow path."""
        if not self._instrumentation.has_default_headers(call.head.metadata):
            return None
        remaining = limits.REQUEST_TIMEOUT_S_DEFAULT if call.deadline is None else call.deadline - now
        if not REMAINING_MIN <= remaining <= limits.DEADLINE_S_MAX:
            return None
        return now + min(time_to_serve(remaining), limits.REQUEST_WAIT_S_MAX)

    # ---- waiting -------------------------------------------------------------------------------------------

    def _track(self, request: _Request) -> None:
        if not request.is_answered:
            if not isinstance(request.caller, BatchItemResponder):  # A batch counts as one request.
                self._admission.begin(request.caller.user)
            self._waiting[request] = None
            if not self._is_sweep_scheduled:
                self._is_sweep_scheduled = True
                self._driver.loop.call_later(SWEEP_INTERVAL, self._expire_deadlines)

    def _expire_deadlines(self) -> None:
        now = self._driver.time()
        expired = []
        interval = SWEEP_INTERVAL
        for request in self._waiting:
            if request.caller.until <= now or request.caller.call.done:
                expired.append(request)
            else:
                interval = min(interval, request.caller.until - now)
        self._is_sweep_scheduled = bool(self._waiting)
        if self._is_sweep_scheduled:
            self._driver.loop.call_later(max(interval, SWEEP_INTERVAL_MIN), self._expire_deadlines)
        for request in expired:
            request.set_exception(request.deadline_error())

    def untrack(self, request: _Request) -> None:
        """Stop tracking a request."""
        if request in self._waiting:
            del self._waiting[request]
            if not isinstance(request.caller, BatchItemResponder):
                self._admission.end(request.caller.user)

    def end(self, request: _Request, response: bytes, error: KvnodeError | None) -> None:
        """Send the response or the error, and finish the request's timeline."""
        self.untrack(request)
        caller = request.caller
        timeline = request.timeline
        if caller.call.done:  # The call was cancelled or has timed out.
            self._instrumentation.finish_fast(
                timeline, self._service.classify_cancellation(asyncio.CancelledError(), caller.until)
            )
            return
        if error is None:
            caller.respond(response)
        else:
            caller.fail(error)
        self._instrumentation.finish_fast(timeline, error)

    def fall_back(self, request: _Request) -> None:
        """Restart a request on the slow path, because it must wait for a lock or another leader."""
        if request.caller.call.done:
            self.end(request, b"", None)
            return
        self.untrack(request)
        request.caller.fall_back()


def _unexpected(error: Exception) -> KvnodeError:
    logger.error("unexpected exception in a request", exc_info=error)
    return KvnodeError(f"Unexpected {type(error)}: {error}")


class _Request:
    """A request in flight on the fast path. It is the `Waiter` that the replica resolves."""

    def __init__(
        self,
        path: FastPath,
        caller: Responder,
        request: kv.SimpleRequest,
        replica: Replica,
        timeline: Timeline,
    ) -> None:
        self.path = path
        self.caller = caller
        self.request = request
        self.replica = replica
        self.timeline = timeline
        self.is_answered = False

    def done(self) -> bool:
        """Return True if the request no longer needs a result."""
        return self.is_answered

    def deadline_error(self) -> KvnodeError:
        """Return the error for an expired deadline."""
        return self.path.local.write_timeout_error(self.replica)

    def _response(self, outcome: Any) -> bytes | None:
        """Encode the response to the outcome, or return None to fall back to the slow path."""
        raise NotImplementedError

    def set_result(self, outcome: Any, /) -> None:
        """Respond to the client. An error such as a corrupt row fails only this request, not the driver."""
        self.is_answered = True
        try:
            response = self._response(outcome)
            if response is None:
                self.path.fall_back(self)
            else:
                self.path.end(self, response, None)
        except KvnodeError as error:
            self.path.end(self, b"", error)
        except Exception as error:
            self.path.end(self, b"", _unexpected(error))

    def set_exception(self, error: KvnodeError, /) -> None:
        """Send the error to the client."""
        self.is_answered = True
        self.path.end(self, b"", error)


class _Put(_Request):
    index: Index = 0
    is_sequential = False

    def _response(self, outcome: Any) -> bytes | None:
        """Encode the response to an applied put. Return None if a transaction had locked the key."""
        self.timeline.record_proposal(self.path.times, self.replica.shard, self.index)
        if type(outcome) is Locked:
            return None
        prefix = self.request.key if self.is_sequential else b""
        return self.path.responses.encode_put(
            self.replica, self.request.session, write_result(outcome), prefix
        )

    def set_exception(self, error: KvnodeError, /) -> None:
        """Record the proposal's stages and send the error."""
        self.timeline.record_proposal(self.path.times, self.replica.shard, self.index)
        super().set_exception(error)


class _EventualPut(_Request):
    def _response(self, outcome: Any) -> bytes | None:
        """Encode the response to an eventual put that is durable on this node."""
        self.timeline.record_eventual_write(self.path.times, self.replica.shard, outcome.sequence)
        return self.path.responses.encode_eventual_put(self.replica, self.request.session, outcome, 1)


class _Get(_Request):
    def _response(self, outcome: Any) -> bytes | None:
        """Read the key now that the read index `outcome` is applied. Return None if the key is locked."""
        if self.replica.machine.transactions.locks and self.path.locks.blocks(
            self.replica, self.request.key, outcome
        ):
            return None
        self.timeline.enter(REPLY)
        return self.path.responses.encode_get(self.replica, self.request.session, self.request.key, STRONG)

    def set_exception(self, error: KvnodeError, /) -> None:
        """Send the error, or fall back to the slow path if another leader may serve the read."""
        self.is_answered = True
        if isinstance(error, NoLeader) and not self.caller.call.done:
            self.path.fall_back(self)
        else:
            super().set_exception(error)

    def deadline_error(self) -> KvnodeError:
        """Stop waiting for the read index, and return the error for an expired deadline."""
        self.replica.waiters.forget(self)
        return self.path.local.read_timeout_error(self.replica)
