"""The base class of all workloads: the client loop, key rotation, and the recording of outcomes.

Invariants:
- A `definite` error means that the operation did not and will not take effect. Any other error leaves the
  outcome of a write unknown.
- Each client makes its random choices with its own generator, which is derived from the run's seed. Timing is
  not reproducible.
"""

from __future__ import annotations

import asyncio
import random
import time
import traceback
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, ClassVar

import grpc

import kvclient
from kvapi.v1 import kv_pb2_grpc
from kvctl.playground.cluster import Playground
from tests.sim.history import Outcome

from .record import History, Op, Recorder

TIMEOUTS_S = (0.3, 1.0, 1.0, 3.0, 5.0)
FINAL_TIMEOUT_S = 20.0
GENERATION_OPS_MAX = 250
"""The operations of all clients per generation of keys. The limit keeps the linearizability search short."""
GENERATION_S_MAX = 15.0


@dataclass(frozen=True)
class Failure:
    """A violation of a consistency rule."""

    workload: str
    key: str
    rule: str
    message: str

    def __str__(self) -> str:
        where = f", key {self.key!r}" if self.key else ""
        return f"[{self.workload}] {self.rule}{where}:\n  {self.message}"


@dataclass
class Rotation:
    """Tracks the current generation of keys.

    Few keys make the clients contend, and rotating them keeps the history of each key short.
    """

    ops_max: int = GENERATION_OPS_MAX
    age_s_max: float = GENERATION_S_MAX
    generation: int = 0
    _ops: int = 0
    _since: float = field(default_factory=time.monotonic)

    def next(self) -> int:
        """Count one more operation, and return the generation that it should use."""
        self._ops += 1
        if self._ops > self.ops_max or time.monotonic() - self._since > self.age_s_max:
            self.generation = self.generation + 1
            self._ops = 0
            self._since = time.monotonic()
        return self.generation


@dataclass
class Client:
    """A client with its own connection and random number generator."""

    name: str
    kv: kvclient.AsyncClient
    rng: random.Random
    count: int = 0

    def unique(self) -> str:
        """Return a value that no other write of the run uses."""
        self.count += 1
        return f"{self.name}.{self.count}"

    def timeout(self) -> float:
        """Return a random timeout in seconds for the next operation."""
        return self.rng.choice(TIMEOUTS_S)


@dataclass(frozen=True)
class Pinned:
    """A connection that sends reads directly to one node, bypassing the SDK's routing."""

    name: str
    kv: Any
    """A KVStub."""


class Workload:
    """Generates operations and checks their history. Subclasses define `name`, `step`, `finish`, `check`."""

    name: ClassVar[str]
    pause_s_mean: ClassVar[float] = 0.03
    """The mean pause between two operations of a client."""
    clients: ClassVar[int] = 3
    reads_at_nodes: ClassVar[bool] = False
    """If True, `pinned_step` also sends strong reads directly to each node."""

    def __init__(self, recorder: Recorder) -> None:
        self.recorder = recorder
        self.rotation = Rotation()
        self.nodes: Sequence[Pinned] = ()
        """A direct connection to each node, set when the run begins."""

    async def prepare(self, cluster: Playground, connect: Callable[[str], Any]) -> None:
        """Set up what the clients need, before the faults begin. `connect` opens a channel to an address."""

    async def step(self, client: Client) -> None:
        """Run the client's next operation."""
        raise NotImplementedError

    async def pinned_step(self, node: Pinned, rng: random.Random) -> None:
        """Send one strong read directly to `node`."""
        raise NotImplementedError

    async def resolve_writes(self, client: Client) -> None:
        """After healing, record the final status of acknowledged eventual writes, if the workload has any."""

    async def finish(self, client: Client) -> None:
        """Read the final state, once all replicas agree."""
        raise NotImplementedError

    @classmethod
    def check(cls, history: History) -> list[Failure]:
        """Return this workload's violations in the history."""
        raise NotImplementedError

    @classmethod
    def is_progress(cls, op: Op) -> bool:
        """Return True if the operation shows that the cluster serves this workload."""
        return op.workload == cls.name and op.outcome is Outcome.OK

    # ---- clients ----

    async def run(self, client: Client, stop: asyncio.Event) -> None:
        """Run the client's steps with random pauses until `stop` is set."""
        while not stop.is_set():
            await asyncio.sleep(client.rng.expovariate(1 / self.pause_s_mean))
            await self.step(client)

    async def run_pinned(self, node: Pinned, rng: random.Random, stop: asyncio.Event) -> None:
        """Send reads to `node` without waiting for earlier ones, which a paused node serves first on
        resuming.
        """
        async with asyncio.TaskGroup() as tasks:
            while not stop.is_set():
                await asyncio.sleep(rng.expovariate(1 / (4 * self.pause_s_mean)))
                tasks.create_task(self.pinned_step(node, rng))

    def invoke(self, client: str, op: str, key: str = "", value: Any = None, **facts: Any) -> Op:
        """Record the invocation of an operation."""
        return self.recorder.invoke(self.name, client, op, key, value, **facts)

    async def record_outcome[T](
        self,
        op: Op,
        call: Awaitable[T],
        to_fields: Callable[[T], dict[str, Any]],
        *,
        reads: bool = False,
    ) -> T | None:
        """Await `call` and record its outcome.

        Args:
            op: The operation, whose invocation is already recorded.
            call: The request.
            to_fields: Extracts the fields of `op` from a successful response.
            reads: True if the operation has no effect, so that every error is a definite failure.

        Returns:
            The response, or None if the operation failed or its outcome is unknown.
        """
        try:
            answer = await call
        except kvclient.CompareFailed as error:
            seen = error.metadata.get("revision")
            self.recorder.answer(
                op,
                Outcome.COMPARE_FAILED,
                revision=None if seen is None else int(seen),
                node=error.node or "",
                note=str(error),
            )
        except kvclient.KvError as error:
            outcome = Outcome.FAILED if error.definite or reads else Outcome.UNKNOWN
            self.recorder.answer(op, outcome, node=error.node or "", note=f"{type(error).__name__}: {error}")
        except grpc.aio.AioRpcError as error:
            outcome = Outcome.FAILED if reads else Outcome.UNKNOWN
            self.recorder.answer(op, outcome, note=f"{error.code().name}: {error.details()}")
        except Exception as error:  # The SDK must raise nothing else, so this is a finding.
            self.recorder.answer(op, Outcome.FAILED if reads else Outcome.UNKNOWN, note=repr(error))
            self.recorder.finding(
                f"the client raised an unexpected exception for {op}\n{traceback.format_exc()}"
            )
        else:
            self.recorder.answer(op, Outcome.OK, **to_fields(answer))
            return answer
        return None

    async def retry_final_read(self, attempt: Callable[[], Awaitable[bool]], what: str) -> None:
        """Repeat `attempt` until it succeeds. Record a finding if the healed cluster takes too long."""
        deadline = time.monotonic() + FINAL_TIMEOUT_S
        while not await attempt():
            if time.monotonic() > deadline:
                self.recorder.finding(
                    f"{self.name}: {what} did not succeed within {FINAL_TIMEOUT_S:.0f} s after healing"
                )
                return
            await asyncio.sleep(0.1)


def pinned(name: str, channel: grpc.aio.Channel) -> Pinned:
    """Return a direct connection to the node `name` over `channel`."""
    return Pinned(name, kv_pb2_grpc.KVStub(channel))
