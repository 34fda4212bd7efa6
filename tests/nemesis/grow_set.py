"""The grow-only set workload, in which each element is a key and a read lists the keys.

An acknowledged element must be in every later read, and a rejected one in none. An element with an unknown
outcome may appear, and must then stay. Even-numbered sets are in one shard, and the others span all shards.
"""

from __future__ import annotations

import asyncio
from typing import Any, ClassVar

from tests.sim.history import Outcome

from .record import History, Op
from .workload import FINAL_TIMEOUT_S, Client, Failure, Workload


class GrowSet(Workload):
    """Adds elements to sets and lists them."""

    name: ClassVar[str] = "set"

    def prefix(self, number: int) -> str:
        """Return the key prefix of a set."""
        return f"set/{{{number}}}/" if number % 2 == 0 else f"set/{number}/"

    async def step(self, client: Client) -> None:
        """Add an element, or occasionally list the set."""
        prefix = self.prefix(self.rotation.next())
        timeout = client.timeout()
        if client.rng.random() < 0.1:
            await self._read(client, prefix, timeout)
            return
        op = self.invoke(client.name, "add", prefix, client.unique(), timeout=timeout)
        call = client.kv.put(prefix + op.value, "x", timeout=timeout)
        await self.record_outcome(
            op, call, lambda answer: {"revision": answer.revision, "node": answer.served.node}
        )

    async def _read(self, client: Client, prefix: str, timeout: float, *, final: bool = False) -> Op:
        op = self.invoke(client.name, "read", prefix, timeout=timeout, final=final)

        async def listed() -> list[str]:
            return [
                item.key.decode().removeprefix(prefix)
                async for item in client.kv.range(prefix=prefix, timeout=timeout)
            ]

        def to_fields(elements: list[str]) -> dict[str, Any]:
            return {"value": elements}

        await self.record_outcome(op, listed(), to_fields, reads=True)
        return op

    async def finish(self, client: Client) -> None:
        """List every set once more."""
        slots = asyncio.Semaphore(4)

        async def read(prefix: str) -> None:
            async def once() -> bool:
                return (await self._read(client, prefix, FINAL_TIMEOUT_S, final=True)).outcome is Outcome.OK

            async with slots:
                await self.retry_final_read(once, f"a list of {prefix}")

        await asyncio.gather(*map(read, dict.fromkeys(op.key for op in self.recorder.history.of(self.name))))

    @classmethod
    def check(cls, history: History) -> list[Failure]:
        """Check each read against the elements that were acknowledged, rejected or seen before it began."""
        sets: dict[str, list[Op]] = {}
        for op in history.of(cls.name):
            sets.setdefault(op.key, []).append(op)
        return [failure for prefix, ops in sets.items() for failure in _check_set(prefix, ops)]


def _check_set(prefix: str, ops: list[Op]) -> list[Failure]:
    failures: dict[str, Failure] = {}
    adds = {op.value: op for op in ops if op.op == "add"}
    certain: dict[str, Op] = {}
    """For each element, the operation that proves that it must be in all later reads."""

    def fail(element: str, rule: str, message: str) -> None:
        failures.setdefault(f"{element} {rule}", Failure("set", prefix + element, rule, message))

    events = [(op.invoked, False, op) for op in ops] + [
        (op.answered, True, op) for op in ops if op.answered is not None
    ]
    at_invocation: dict[int, dict[str, Op]] = {}
    for _, is_answer, op in sorted(events, key=lambda event: event[0]):
        if not is_answer:
            if op.op == "read":
                at_invocation[op.id] = dict(certain)
            continue
        if op.outcome is not Outcome.OK:
            continue
        if op.op == "add":
            certain[op.value] = op
            continue
        listed = set(op.value)
        if len(listed) != len(op.value):
            fail("", "a list has each element once", str(op))
        for element, proof in at_invocation[op.id].items():
            if element not in listed:
                rule = "an acknowledged element is lost" if proof.op == "add" else "a seen element is gone"
                fail(element, rule, f"{proof}\n  is not in the later {op}")
        for element in op.value:
            add = adds.get(element)
            if add is None or add.invoked > (op.answered or 0):
                fail(element, "a listed element was added", str(op))
            elif add.outcome is Outcome.FAILED:
                fail(element, "a definitely failed write took effect", f"{add}\n  is in {op}")
            certain.setdefault(element, op)
    return list(failures.values())
