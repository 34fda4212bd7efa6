"""The keyspace workload: the simulator's etcd clients and their checker, on real nodes.

The keyspace's history is taken from a reference watch on all keys. It is not trusted: its revisions must have
no gaps, and every other response must agree with it.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections.abc import Callable, Iterator, Sequence
from itertools import groupby
from typing import Any, ClassVar

from google.protobuf import text_format

from kvapi.v1 import etcd_pb2 as pb
from kvctl.playground.cluster import Playground
from kvctl.playground.files import KEYSPACE
from tests.sim.history import Outcome, Violation
from tests.sim.keyspace.calls import EVENTUAL, STRONG, WATCH, Call, CallLog
from tests.sim.keyspace.checker import check_keyspace
from tests.sim.keyspace.clients import Clients, Requester, Watcher
from tests.sim.keyspace.model import NO_END, KeyspaceHistory

from .record import History, Op, Recorder
from .workload import FINAL_TIMEOUT_S, Client, Failure, Workload

REFERENCE = "reference"


class _RecordedLog(CallLog):
    """Writes the calls to the run's history, with their messages in protobuf's text format."""

    def __init__(self, workload: Workload) -> None:
        super().__init__()
        self._workload = workload
        self._ops: dict[Call, Op] = {}

    def begin(self, client: str, method: str, request: Any) -> Call:
        """Record a request before it is sent."""
        call = Call(client, method, request, 0)
        self._ops[call] = self._workload.invoke(client, method, value=_encode(request))
        return call

    def end(self, call: Call, outcome: Outcome, response: Any = None, error: str = "") -> None:
        """Record the outcome."""
        more = {"response": _encode(response)}
        self._workload.recorder.answer(self._ops.pop(call), outcome, note=error, more=more)


def _encode(message: Any) -> str | None:
    if message is None:
        return None
    return f"{type(message).__name__} {text_format.MessageToString(message, as_one_line=True)}"


def _decode(text: str | None) -> Any:
    if text is None:
        return None
    name, _, fields = text.partition(" ")
    return text_format.Parse(fields, getattr(pb, name)())


class Keyspace(Workload):
    """Uses one keyspace through etcd's API and through the SDK, and watches it."""

    name: ClassVar[str] = "keyspace"
    pause_s_mean: ClassVar[float] = 0.08

    def __init__(self, recorder: Recorder) -> None:
        super().__init__(recorder)
        self._channels: list[Any] = []
        self._clients = Clients(KEYSPACE, self._channels, _RecordedLog(self), recorder.finding)
        self._clients.compactable = lambda: self._all_keys.start_revision - 1
        self._all_keys = pb.EtcdWatchCreateRequest(
            key=b"\0", range_end=NO_END, prev_kv=True, start_revision=2
        )
        self._rng = random.Random(f"{recorder.history.header['seed']}/{REFERENCE}")
        self._reference = Watcher(self._clients, REFERENCE, self._rng, 0)
        self._reference.add(self._all_keys)
        self._watchers: list[Watcher] = []

    async def prepare(self, cluster: Playground, connect: Callable[[str], Any]) -> None:
        """Connect to the keyspace's ports, and create the keyspace."""
        self._channels += map(connect, cluster.etcd_endpoints)
        await asyncio.to_thread(cluster.create_keyspace)

    async def run(self, client: Client, stop: asyncio.Event) -> None:
        """Send requests and follow watches. The first client also follows the reference watch."""
        requester = Requester(self._clients, client.name, client.rng, client.kv)
        watcher = Watcher(self._clients, client.name, random.Random(client.rng.random()), 2)
        self._watchers.append(watcher)

        async def repeat(step: Callable[[], Any]) -> None:
            while not stop.is_set():
                await asyncio.sleep(client.rng.expovariate(1 / self.pause_s_mean))
                await step()

        steps: list[Callable[[], Any]] = [
            requester.step,
            lambda: watcher.follow(client.rng.choice((0.5, 6.0))),
        ]
        if len(self._watchers) == 1:
            steps.append(lambda: self._follow_reference(2.0))
        await asyncio.gather(*map(repeat, steps))

    async def _follow_reference(self, seconds: float) -> None:
        await self._reference.follow(seconds)
        if not self._reference.watches:  # A full disk has made the nodes discard the history.
            request = pb.EtcdRangeRequest(key=b"\0", range_end=NO_END)
            if listed := await self._clients.call(
                REFERENCE, self._rng.choice(self._channels), "Range", request, 5
            ):
                self._all_keys.start_revision = listed.header.revision + 1
                self._reference.add(self._all_keys)

    async def finish(self, client: Client) -> None:
        """Read all keys, and require that every watch catches up."""
        requester = Requester(self._clients, client.name, client.rng, client.kv)

        async def read_all() -> bool:
            return await requester.read_all() > 0

        await self.retry_final_read(read_all, "a read of all keys")
        try:
            async with asyncio.timeout(2 * FINAL_TIMEOUT_S):
                await asyncio.gather(
                    *(watcher.catch_up(self._clients.revision) for watcher in self._watchers)
                )
                while self._all_keys.start_revision <= self._clients.revision:
                    await self._follow_reference(1.0)
        except TimeoutError:
            self.recorder.finding(f"{self.name}: the watches did not reach revision {self._clients.revision}")

    @classmethod
    def is_progress(cls, op: Op) -> bool:
        """Count only etcd's calls. A watch request is recorded as soon as it is sent, even to a dead node."""
        return super().is_progress(op) and op.op not in (WATCH, STRONG, EVENTUAL)

    @classmethod
    def check(cls, history: History) -> list[Failure]:
        """Rebuild the keyspace's history, and check all calls against it."""
        calls = [
            Call(
                client=op.client,
                method=op.op,
                request=_decode(op.value),
                invoked=op.invoked,
                answered=op.answered,
                outcome=op.outcome,
                response=_decode(op.more.get("response")),
                error=op.note,
            )
            for op in history.of(cls.name)
        ]
        replayed = KeyspaceHistory()
        replayed.compactions = [
            (call.invoked, call.request.revision) for call in calls if call.method == "Compact"
        ]
        if any(fault.kind == "disk-full" for fault in history.faults):
            replayed.compactions.append((0, sys.maxsize))
        violations = [*_replay(replayed, calls), *check_keyspace(replayed, calls)]
        return [Failure(cls.name, "", violation.rule, violation.message) for violation in violations]


def _replay(history: KeyspaceHistory, calls: Sequence[Call]) -> Iterator[Violation]:
    """Fill the history from the reference watch, and yield what is wrong with it."""
    for call in calls:
        if call.client.startswith(REFERENCE) and call.response is not None:
            if call.method != WATCH:
                history.skip_to(call.response.header.revision, call.response.kvs)
                continue
            for revision, events in groupby(call.response.events, lambda event: event.kv.mod_revision):
                yield from history.append(revision, list(events))
