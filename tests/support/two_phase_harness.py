"""A harness that runs two-phase commit on one node with several shards, in virtual time."""

from __future__ import annotations

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.protocol.two_phase_commit.participant import State
from kvnode.routing import coroutines
from kvnode.types import Txn
from tests.sim.loop import SimulatedLoop, run
from tests.support import router_harness
from tests.support.messages import to_generated, to_library
from tests.support.node_services import run_operation
from tests.support.router_harness import RouterHarness
from tests.support.state_machine import Part, part, txn_to_proto

PUSH_AFTER = router_harness.PUSH_AFTER
TICK_INTERVAL = 0.05


class TwoPhaseHarness(RouterHarness):
    """Node "1", which leads every shard and has responsive followers.

    If `recovers` is set, the node periodically pushes abandoned transactions.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, shards: int = 2) -> None:
        super().__init__(loop, shards)
        self.recovers = False
        self.pushed: list[Txn] = []
        self._tick()

    def _push(self, shard: int, txn: Txn) -> None:
        self.two_phase.pushes.push(shard, txn)

    def _tick(self) -> None:
        self.want_round()
        if self.recovers:
            self.two_phase.pushes.step()
        self.loop.call_later(TICK_INTERVAL, self._tick)

    def record_pushes(self) -> None:
        """Record pushes in `pushed` instead of performing them."""
        self.local.locks.push = lambda shard, txn: self.pushed.append(txn)

    def key(self, shard: int, name: bytes = b"") -> bytes:
        """Return a key that ends in `name` and belongs to `shard`."""
        return next(key for n in range(99) if self.map.shard_of(key := b"{%d}%b" % (n, name)) == shard)

    def state(self, txn: Txn, shard: int = 0) -> State:
        """Return the state of a transaction in `shard`."""
        return self.replicas[shard].machine.transactions.state_of(txn)

    async def participate(self, request: Any) -> Any:
        """Serve a coordinator's request, and return the response as a library message."""
        operation = self.two_phase.participants.operation(
            to_generated(request), self.context().deadline, None
        )
        return to_library(await run_operation(operation))

    # ---- log entries proposed on behalf of remote coordinators ----

    async def propose(self, shard: int = 0, **operation: Any) -> Any:
        """Propose a command directly to the shard's log and return its result."""
        fields = {name: to_library(value) for name, value in operation.items()}
        command = to_generated(replication_pb2.Command(**fields))
        return await coroutines.propose(self.services, self.replicas[shard], command, self.context())

    async def prepare(
        self, txn: Txn, work: Part, shard: int = 0, anchor: int = 0, participants: tuple[int, ...] = (0, 1)
    ) -> Any:
        """Prepare a transaction in `shard` as a remote coordinator would."""
        return await self.propose(
            shard,
            prepare=replication_pb2.PrepareCommand(
                transaction=txn_to_proto(txn), anchor=anchor, participants=participants, part=work
            ),
        )

    async def lock(self, txn: Txn, *operations: kv_pb2.BatchOperation, shard: int = 0) -> Any:
        """Prepare a transaction that locks the keys of `operations`."""
        return await self.prepare(txn, part(*operations), shard)

    async def decide(self, txn: Txn, commit: bool = True, shard: int = 0) -> Any:
        """Write a transaction's decision to the log of `shard`, its anchor."""
        return await self.propose(
            shard,
            decide=replication_pb2.DecideCommand(
                transaction=txn_to_proto(txn), commit=commit, succeeded=True
            ),
        )


async def yield_to_loop(count: int = 50) -> None:
    """Run `count` event loop iterations without advancing virtual time."""
    for _ in range(count):
        await asyncio.sleep(0)


def simulated(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Run a test in virtual time, with a `TwoPhaseHarness` as its first argument."""

    @functools.wraps(test)
    def in_virtual_time(**cases: Any) -> None:
        async def main(loop: SimulatedLoop) -> None:
            harness = TwoPhaseHarness(loop)
            await test(harness, **cases)
            await harness.two_phase.stop()

        run(main, 1, until=600.0)

    signature = inspect.signature(test)
    del in_virtual_time.__wrapped__  # type: ignore[attr-defined]
    in_virtual_time.__signature__ = signature.replace(  # type: ignore[attr-defined]
        parameters=list(signature.parameters.values())[1:], return_annotation=None
    )
    return in_virtual_time
