"""The workload for eventual writes.

Each acknowledged write must be applied or reported as superseded, and all replicas must converge. Strong
reads of the same keys must be monotonic and must never return a rejected or superseded write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Any, ClassVar

import grpc

import kvclient
from kvapi.v1 import kv_pb2
from kvclient import WriteState
from kvcommon.hashing import shard_of
from tests.sim.history import Kind, Operation, Outcome, check_revision_order

from .record import History, Op, Recorder
from .workload import FINAL_TIMEOUT_S, Client, Failure, Pinned, Workload

KEYS = 3
SETTLED_S_MAX = 30.0
"""The time after healing within which every acknowledged write must reach a final state."""
_FINAL_STATES = (WriteState.APPLIED, WriteState.SUPERSEDED, WriteState.SETTLED)
_KNOWN = (str(WriteState.APPLIED), str(WriteState.SUPERSEDED))


async def await_write_statuses(workload: Workload, client: Client) -> None:
    """Poll the status of each acknowledged put until it is final, and record it as a "fate" operation."""
    writes = [
        op
        for op in workload.recorder.history.of(workload.name)
        if op.op == "put" and op.outcome is Outcome.OK
    ]
    slots = asyncio.Semaphore(16)
    loop = asyncio.get_running_loop()

    async def poll(operation_id: str, deadline: float) -> kvclient.WriteStatus:
        while True:
            try:
                status = await client.kv.write_status(operation_id, timeout=5)
            except kvclient.KvError:
                if loop.time() > deadline:
                    raise
            else:
                if status.state in _FINAL_STATES or loop.time() > deadline:
                    return status
            await asyncio.sleep(0.1)

    async def resolve(write: Op) -> None:
        async with slots:
            op = workload.invoke(
                client.name, "fate", write.key, write.value, final=True, timeout=SETTLED_S_MAX
            )
            await workload.record_outcome(
                op, poll(write.more["operation_id"], loop.time() + SETTLED_S_MAX), _status_fields, reads=True
            )

    await asyncio.gather(*map(resolve, writes))


async def query_write_status(workload: Workload, client: Client, write: Op) -> None:
    """Query and record the current status of an acknowledged put."""
    timeout = client.timeout()
    op = workload.invoke(client.name, "fate", write.key, write.value, timeout=timeout)
    await workload.record_outcome(
        op, client.kv.write_status(write.more["operation_id"], timeout=timeout), _status_fields, reads=True
    )


def _status_fields(status: kvclient.WriteStatus) -> dict[str, Any]:
    more = {"state": str(status.state), "reason": str(status.reason), "superseded_by": status.superseded_by}
    return {"revision": status.revision or None, "node": status.served.node, "more": more}


def write_statuses(ops: Iterable[Op]) -> tuple[dict[str, Op], list[tuple[Op, Op]]]:
    """Return the most informative status of each written value, and the pairs of conflicting statuses."""
    statuses: dict[str, Op] = {}
    contradictory = []
    for op in ops:
        if op.op != "fate" or op.outcome is not Outcome.OK:
            continue
        known = statuses.get(op.value)
        is_lost = op.final and op.more["state"] not in map(str, _FINAL_STATES)
        if known is None or known.more["state"] not in _KNOWN or is_lost:
            statuses[op.value] = op
        elif op.more["state"] in _KNOWN and (op.more["state"], op.revision) != (
            known.more["state"],
            known.revision,
        ):
            contradictory.append((known, op))
    return statuses, contradictory


class Eventual(Workload):
    """Runs eventual puts, strong reads and status queries."""

    name: ClassVar[str] = "eventual"
    pause_s_mean: ClassVar[float] = 0.05

    def __init__(self, recorder: Recorder) -> None:
        super().__init__(recorder)
        self._written: dict[str, Op] = {}
        """The last acknowledged write of each client."""

    async def step(self, client: Client) -> None:
        """Run a write, a read or a status query. Nodes keep a write's status only for a limited time."""
        key = f"eventual/{self.rotation.next()}/{client.rng.randrange(KEYS)}"
        timeout = client.timeout()
        choice = client.rng.random()
        if choice < 0.2:
            await self._get(client, key, timeout)
            return
        if choice < 0.4 and (written := self._written.get(client.name)):
            await query_write_status(self, client, written)
            return
        acks = client.rng.choice((1, 1, 1, 2))
        op = self.invoke(client.name, "put", key, client.unique(), timeout=timeout, more={"acks": acks})

        def to_fields(answer: kvclient.PutResult) -> dict[str, Any]:
            return {
                "node": answer.served.node,
                "more": {"acks": answer.acks, "operation_id": answer.operation_id},
            }

        call = client.kv.put(key, op.value, consistency="eventual", acks=acks, timeout=timeout)
        if await self.record_outcome(op, call, to_fields) is not None:
            self._written[client.name] = op

    async def _get(self, client: Client, key: str, timeout: float, *, final: bool = False) -> Op:
        op = self.invoke(client.name, "get", key, timeout=timeout, final=final)

        def to_fields(answer: kvclient.GetResult) -> dict[str, Any]:
            value = answer.value
            node = answer.served.node
            if value is None:
                return {"found": False, "node": node}
            more = {"tentative": value.tentative}
            return {
                "found": True,
                "value": value.text,
                "revision": value.revision,
                "node": node,
                "more": more,
            }

        await self.record_outcome(op, client.kv.get_result(key, timeout=timeout), to_fields, reads=True)
        return op

    # ---- final reads ----

    async def resolve_writes(self, client: Client) -> None:
        """Record the final status of every acknowledged write."""
        await await_write_statuses(self, client)

    async def finish(self, client: Client) -> None:
        """Read every key with strong consistency, and then from each node with eventual consistency."""
        slots = asyncio.Semaphore(16)

        async def read_everywhere(key: str) -> None:
            async def once() -> bool:
                return (await self._get(client, key, FINAL_TIMEOUT_S, final=True)).outcome is Outcome.OK

            async with slots:
                await self.retry_final_read(once, f"a read of {key}")
                for node in self.nodes:
                    await self.retry_final_read(
                        lambda node=node: self._read_at(node, key),  # type: ignore[misc]
                        f"a read of {key} at {node.name}",
                    )

        await asyncio.gather(
            *map(read_everywhere, dict.fromkeys(op.key for op in self.recorder.history.of(self.name)))
        )

    async def _read_at(self, node: Pinned, key: str) -> bool:
        op = self.invoke(f"eventual-at-{node.name}", "look", key, final=True, timeout=FINAL_TIMEOUT_S)
        request = kv_pb2.GetRequest(key=key.encode(), consistency=kv_pb2.CONSISTENCY_EVENTUAL)

        def to_fields(answer: Any) -> dict[str, Any]:
            value = answer.value.decode() if answer.found else None
            more = {"tentative": answer.tentative, "served_by": answer.served.node}
            return {
                "found": answer.found,
                "value": value,
                "revision": answer.revision or None,
                "node": node.name,
                "more": more,
            }

        call: grpc.aio.UnaryUnaryCall[Any, Any] = node.kv.Get(request, timeout=FINAL_TIMEOUT_S)
        return await self.record_outcome(op, call, to_fields, reads=True) is not None

    # ---- checks ----

    @classmethod
    def check(cls, history: History) -> list[Failure]:
        """Check the write statuses, the strong reads and the final state of each key."""
        keys: dict[str, list[Op]] = {}
        for op in history.of(cls.name):
            keys.setdefault(op.key, []).append(op)
        failures = []
        for key, ops in keys.items():
            failures += _check_key(key, ops)
            reads = [_as_read(op, history.header["shards"]) for op in ops if op.op == "get"]
            failures += [
                Failure(cls.name, key, item.rule, item.message) for item in check_revision_order(reads)
            ]
        return failures


def _as_read(op: Op, shards: int) -> Operation:
    key = op.key.encode()
    value = op.value.encode() if op.value is not None else None
    return Operation(
        op.id, op.client, Kind.GET, key, value, None, op.invoked, op.invoked_at, op.answered, op.answered_at,
        op.outcome, op.revision, op.found, shard_of(key, shards), op.note,
    )  # fmt: skip


def _check_read(read: Op, write: Op | None, status: Op | None, fail: Callable[..., None]) -> None:
    """Check a read against the put of its value and that put's last status."""
    tentative = read.more.get("tentative", False)
    if tentative and (read.op == "get" or read.final):
        fail("strong and final reads are never tentative", read)
    if write is None or write.invoked > (read.answered or 0):
        fail("a read returns a value that was written", read)
    elif write.outcome is Outcome.FAILED:
        fail("a definitely failed write took effect", write, read)
    elif status is not None and status.more["state"] == str(WriteState.SUPERSEDED):
        fail("a superseded write has no effect", status, read)
    elif (
        status is not None
        and status.more["state"] == str(WriteState.APPLIED)
        and status.revision != read.revision
    ):
        fail("a write is read at the revision that its status reports", status, read)


def _check_key(key: str, ops: list[Op]) -> list[Failure]:
    failures = []
    puts = {op.value: op for op in ops if op.op == "put"}
    statuses, contradictory = write_statuses(ops)
    applied: dict[int, str] = {}
    """The value that was applied at each revision."""

    def fail(rule: str, *involved: object) -> None:
        failures.append(Failure("eventual", key, rule, "\n  ".join(map(str, involved))))

    for before, after in contradictory:
        fail("a final write status never changes", puts[before.value], before, after)
    for value, put in puts.items():
        if put.outcome is not Outcome.OK:
            continue
        status = statuses.get(value)
        state = "not reported" if status is None else status.more["state"]
        if state not in [str(ended) for ended in _FINAL_STATES]:
            fail("an acknowledged eventual write is applied or superseded", put, f"its state is {state}")
        elif status is not None and state == str(WriteState.APPLIED) and status.revision:
            other = applied.setdefault(status.revision, value)
            if other != value:
                fail(
                    "one revision has one value",
                    put,
                    puts[other],
                    f"both applied at revision {status.revision}",
                )
    for read in ops:
        if read.op in ("get", "look") and read.outcome is Outcome.OK and read.found:
            _check_read(read, puts.get(read.value), statuses.get(read.value), fail)
    last = [op for op in ops if op.final and op.op in ("get", "look") and op.outcome is Outcome.OK]
    for item in last:
        if (item.value, item.revision) != (last[0].value, last[0].revision):
            fail("replicas converge", last[0], item)
        if applied and (item.revision or 0) < max(applied):
            fail(
                "the last state has every applied write",
                item,
                f"{applied[max(applied)]} was applied at {max(applied)}",
            )
    return failures
