"""The session workload, which checks read-your-writes and monotonic reads on every replica.

Each client makes sequential eventual writes to its own keys, so the writes of a key are totally ordered. A
read must return the last write that the session made or saw, or a later one. An earlier value or none is
allowed if the missed write was superseded. An earlier value is also allowed if it was applied after the
missed write. A write with an unknown outcome may reach a node after the session's later writes.
"""

from __future__ import annotations

from typing import Any, ClassVar

import kvclient
from kvapi.v1 import kv_pb2
from kvclient import WriteState
from tests.sim.history import Outcome

from .eventual import await_write_statuses, query_write_status, write_statuses
from .faults import Clock
from .record import History, Op, Recorder
from .workload import Client, Failure, Pinned, Workload

KEYS = 2
"""The number of keys that each client uses at a time."""


class Sessions(Workload):
    """Runs eventual puts and session reads on each client's own keys."""

    name: ClassVar[str] = "session"
    clients: ClassVar[int] = 2
    pause_s_mean: ClassVar[float] = 0.05

    def __init__(self, recorder: Recorder) -> None:
        super().__init__(recorder)
        self._written: dict[str, Op] = {}
        """The last acknowledged write of each client."""
        self._tokens: dict[str, tuple[int, bytes]] = {}
        """The key generation and the session token of each client."""

    async def step(self, client: Client) -> None:
        """Run a write, a read or a status query. Each generation of keys starts a new session."""
        generation = self.rotation.next()
        known, token = self._tokens.get(client.name, (-1, b""))
        session = client.kv.session(token if known == generation else b"")
        key = f"session/{client.name}/{generation}/{client.rng.randrange(KEYS)}"
        timeout = client.timeout()
        choice = client.rng.random()
        if choice < 0.15 and (written := self._written.get(client.name)):
            await query_write_status(self, client, written)
            return
        if choice < 0.6:
            op = self.invoke(client.name, "put", key, client.unique(), timeout=timeout)

            def put(answer: kvclient.PutResult) -> dict[str, Any]:
                return {"node": answer.served.node, "more": {"operation_id": answer.operation_id}}

            if (
                await self.record_outcome(
                    op, session.put(key, op.value, consistency="eventual", timeout=timeout), put
                )
                is not None
            ):
                self._written[client.name] = op
            self._tokens[client.name] = generation, session.token
            return
        if client.rng.random() < 0.3:
            token = await self._get(client, session, key, timeout)
        else:
            token = await self._get_at(client, client.rng.choice(self.nodes), session.token, key, timeout)
        self._tokens[client.name] = generation, token

    async def _get(self, client: Client, session: kvclient.AsyncSession, key: str, timeout: float) -> bytes:
        """Read from the nearest replica, usually the one that took the write, and return the new token."""
        op = self.invoke(client.name, "get", key, timeout=timeout)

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

        await self.record_outcome(op, session.get_result(key, timeout=timeout), to_fields, reads=True)
        return session.token

    async def _get_at(self, client: Client, node: Pinned, token: bytes, key: str, timeout: float) -> bytes:
        """Read from `node`, which may be lagging, and return the new session token."""
        op = self.invoke(client.name, "get", key, timeout=timeout)
        request = kv_pb2.GetRequest(key=key.encode(), consistency=kv_pb2.CONSISTENCY_SESSION, session=token)

        def to_fields(answer: Any) -> dict[str, Any]:
            served = {"node": answer.served.node, "note": f"asked at {node.name}"}
            if not answer.found:
                return {"found": False, **served}
            more = {"tentative": answer.tentative}
            return {
                "found": True,
                "value": answer.value.decode(),
                "revision": answer.revision,
                "more": more,
                **served,
            }

        answer = await self.record_outcome(op, node.kv.Get(request, timeout=timeout), to_fields, reads=True)
        return token if answer is None else answer.served.session

    async def resolve_writes(self, client: Client) -> None:
        """Record the final status of every acknowledged write, which decides whether a read may miss it."""
        await await_write_statuses(self, client)

    async def finish(self, client: Client) -> None:
        """Do nothing, because only the reads during the faults matter for this workload."""

    @classmethod
    def check(cls, history: History) -> list[Failure]:
        """Check each key separately. A key belongs to one client, whose operations are sequential."""
        keys: dict[str, list[Op]] = {}
        for op in history.of(cls.name):
            keys.setdefault(op.key, []).append(op)
        is_clock_wrong = Clock.kind in history.header["faults"]
        return [
            failure
            for key, ops in keys.items()
            for failure in _check_key(key, ops, is_clock_wrong=is_clock_wrong)
        ]


def _check_key(key: str, ops: list[Op], *, is_clock_wrong: bool) -> list[Failure]:
    failures = []
    puts = {op.value: op for op in ops if op.op == "put"}
    statuses, contradictory = write_statuses(ops)
    for before, after in contradictory:
        failures.append(Failure("session", key, "a final write status never changes", f"{before}\n  {after}"))
    floor = ""
    """The value that the session has written or seen last."""
    floor_since = 0
    """The invocation of the operation that has last written or seen that value."""
    first_read: dict[str, Op] = {}
    for op in ops:
        if op.outcome is not Outcome.OK or op.op not in ("put", "get"):
            continue
        if op.op == "put":
            floor = op.value
            floor_since = op.invoked
            continue
        write = puts.get(op.value) if op.found else None
        if op.found and write is None:
            failures.append(Failure("session", key, "a read returns a value that was written", str(op)))
            continue
        if write is not None and write.outcome is Outcome.FAILED:
            rule = "a definitely failed write took effect"
            failures.append(Failure("session", key, rule, f"{write}\n  {op}"))
            continue
        if write is not None:
            first_read.setdefault(op.value, op)
        if floor and (write is None or write.invoked < puts[floor].invoked):
            is_concurrent = (
                write is not None
                and write.outcome is Outcome.UNKNOWN
                and first_read[op.value].invoked > floor_since
            )
            may_be_later = is_concurrent or is_clock_wrong
            if not _may_be_missed(op, puts[floor], statuses.get(floor), may_be_later=may_be_later):
                status = statuses.get(floor, "its status is not known")
                message = "\n  ".join(str(each) for each in (puts[floor], status, write, op) if each)
                failures.append(Failure("session", key, "read-your-writes and monotonic reads", message))
        elif write is not None:
            floor = op.value
            floor_since = op.invoked
    return failures


def _may_be_missed(read: Op, write: Op, status: Op | None, *, may_be_later: bool) -> bool:
    """Return True if the write's status explains why the read did not return it.

    `may_be_later` is True if the earlier write that the read has returned can be ordered after `write`.
    """
    if status is None:
        # A write that was seen but never acknowledged has no operation id, so its status is unknown.
        return write.outcome is not Outcome.OK
    if status.more["state"] in (str(WriteState.SUPERSEDED), str(WriteState.SETTLED)):
        return True
    if not read.found:
        return False  # The write was applied, and this workload never deletes.
    if read.more["tentative"]:
        # A tentative value may still be superseded. It has no revision that could be compared.
        return may_be_later
    return bool(status.revision) and (read.revision or 0) >= (status.revision or 0)
