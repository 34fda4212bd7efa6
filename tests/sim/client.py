"""A minimal simulated client that retries strong writes under one request id, as the SDK does.

The client never gives a write a new request id while an earlier attempt may have been executed under the old
one (two_phase_commit.md, "Exactly once"). It sometimes sends an attempt to two nodes at once, or again long
after the response, and checks that all responses are equal.
"""

from __future__ import annotations

import asyncio
import random
from dataclasses import dataclass, field
from typing import Any

from kvapi.v1 import kv_pb2
from kvnode.errors import (
    CompareFailed,
    InvalidRequest,
    KvnodeError,
    OutcomeUnknown,
    SessionExpired,
    Unavailable,
)
from kvnode.peer.transport import PeerUnreachable

from .world import World


@dataclass
class _RequestIds:
    """The client id and the sequence numbers from which request ids are built."""

    session: bytes
    sequence: int = 0
    in_flight: dict[int, None] = field(default_factory=dict)


class Client:
    """Sends requests and retries them. Errors are `KvnodeError`s, which are `definite` or ambiguous."""

    def __init__(self, world: World, name: str, rng: random.Random) -> None:
        self.world = world
        self.name = name
        self.rng = rng
        self.endpoint = world.network.endpoint(name)
        self.home = rng.choice(list(world.nodes))
        self._request_ids = _RequestIds(rng.randbytes(16))
        self._clock = 0

    def move(self) -> str:
        """Pick a random node for the next requests, and return its name."""
        self.home = self.rng.choice(list(self.world.nodes))
        return self.home

    def restart(self) -> None:
        """Take a new client id, as a new process does. The old id's last result is never acknowledged."""
        self._request_ids = _RequestIds(self.rng.randbytes(16))

    async def ask(self, request: Any, timeout: float, attempts: int = 1) -> Any:
        """Send a request without a request id. Use more than one attempt only for idempotent requests."""
        for attempt in range(attempts):
            (answer,) = await self._attempt(request, timeout, 1)
            if not isinstance(answer, Exception):
                return self._observe_clock(answer)
            if attempt + 1 < attempts:
                await self._back_off()
        raise _final_error(answer)

    async def write(self, request: Any, timeout: float, attempts: int = 1) -> Any:
        """Send a strong put, delete or transaction with a request id, so that it is executed at most once."""
        ids = self._request_ids
        ambiguous_error = ""
        name = self._next_id(ids, self._clock)
        for attempt in range(attempts):
            request.request.CopyFrom(name)
            answers = await self._attempt(request, timeout, 2 if self.rng.random() < 0.1 else 1)
            executed = [
                answer
                for answer in answers
                if isinstance(answer, CompareFailed) or not isinstance(answer, Exception)
            ]
            if executed:
                self._check_same(request, executed)
                if self.rng.random() < 0.1:
                    self.world.loop.create_task(
                        self._send_late_duplicate(request, executed[0]), name=f"{self.name}: straggler"
                    )
                ids.in_flight.pop(name.sequence)
                if isinstance(executed[0], CompareFailed):
                    raise executed[0]
                return self._observe_clock(executed[0])
            ambiguous_error = next(
                (f"{answer!r}" for answer in answers if not _is_definite(answer)), ambiguous_error
            )
            expired = next((answer for answer in answers if isinstance(answer, SessionExpired)), None)
            if expired is not None:
                if ambiguous_error:
                    break
                ids.in_flight.pop(name.sequence)
                ids = self._request_ids = _RequestIds(self.rng.randbytes(16))
                name = self._next_id(ids, int(expired.metadata["clock"]))
                self.world.counts["request ids renewed"] += 1
            if attempt + 1 < attempts:
                await self._back_off()
        ids.in_flight.pop(name.sequence)
        raise OutcomeUnknown(ambiguous_error) if ambiguous_error else _final_error(answers[0])

    def _next_id(self, ids: _RequestIds, started: int) -> kv_pb2.RequestId:
        ids.sequence += 1
        ids.in_flight[ids.sequence] = None
        acknowledged = min(ids.in_flight) - 1
        return kv_pb2.RequestId(
            session=ids.session, sequence=ids.sequence, acknowledged=acknowledged, started=started
        )

    async def _attempt(self, request: Any, timeout: float, copies: int) -> list[Any]:
        nodes = [self.home, *(self.move() for _ in range(copies - 1))]
        calls = (self.endpoint.ask(node, request, timeout) for node in nodes)
        answers = await asyncio.gather(*calls, return_exceptions=True)
        for answer in answers:
            if isinstance(answer, InvalidRequest):
                self.world.violate("client requests are valid", f"{self.name}: {answer}: {request}")
            if isinstance(answer, BaseException) and not isinstance(answer, (KvnodeError, PeerUnreachable)):
                raise answer
        return answers

    async def _send_late_duplicate(self, request: Any, answer: Any) -> None:
        """Send a delayed duplicate of a completed request, and check that it gets the original response."""
        await self.world.sleep(self.rng.uniform(0.0, 3.0))
        (late,) = await self._attempt(request, 2.0, 1)
        if isinstance(late, CompareFailed) or not isinstance(late, Exception):
            self._check_same(request, [answer, late])
        self.world.counts["stragglers"] += 1

    async def _back_off(self) -> None:
        self.world.counts["attempts repeated"] += 1
        await self.world.sleep(self.rng.uniform(0.0, 0.1))
        if self.rng.random() < 0.5:
            self.move()

    def _observe_clock(self, response: Any) -> Any:
        served = (
            response.served
            if hasattr(response.served, "hlc")
            else max(response.served, key=lambda s: s.hlc, default=None)
        )
        self._clock = max(self._clock, served.hlc if served is not None else 0)
        return response

    def _check_same(self, request: Any, answers: list[Any]) -> None:
        results = [_comparable(answer) for answer in answers]
        if any(other != results[0] for other in results):
            name = f"{request.request.session.hex()[:8]}.{request.request.sequence}"
            self.world.violate(
                "retries get the same response", f"{self.name}: {name}, {type(request).__name__}: {results}"
            )


def _is_definite(answer: Any) -> bool:
    return answer.refused if isinstance(answer, PeerUnreachable) else answer.definite


def _final_error(answer: KvnodeError | PeerUnreachable) -> KvnodeError:
    """Return the error that an application sees after its last attempt."""
    if isinstance(answer, KvnodeError):
        return answer
    return Unavailable(str(answer)) if answer.refused else OutcomeUnknown(str(answer))


def _comparable(answer: Any) -> Any:
    """Return the parts that must be equal in all responses to one request."""
    if isinstance(answer, CompareFailed):
        return "compare failed", answer.metadata["revision"]
    if isinstance(answer, kv_pb2.TxnResponse):
        return answer.succeeded, list(answer.results)
    return answer.revision, answer.found if isinstance(answer, kv_pb2.DeleteResponse) else None
