"""Operations that are sent together, and tried again together: a batch of the user's.

Owns the rounds of attempts, and each operation's outcome. The client says, as for a single one, where each goes, and whether it
is tried again.

Invariant: every operation ends with its own answer or its own error; what failed for good is not asked again.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from kvclient import _retry
from kvclient._async.connection import Connection
from kvclient._backend import async_ as _backend
from kvclient._batcher import QueuedCall
from kvclient._concurrency_limit import Permit
from kvclient._requests import Call
from kvclient.errors import ClientClosed, KvError

if TYPE_CHECKING:
    from kvclient._async.client import AsyncClient


class Group:
    """Of one client, at least one operation, and run once."""

    def __init__(self, client: AsyncClient, calls: list[Call]) -> None:
        self._client = client
        self._calls = calls
        self._results: dict[int, Any | KvError] = {}
        """By index, as they become final."""
        self._recording = client._tracing.start_many(calls, time.monotonic())

    async def run(self, until: float) -> list[Any | KvError]:
        """Each operation's response message or error, in their order; `until` as `AsyncClient.until` says."""
        client = self._client
        calls = self._calls
        recording = self._recording
        for call in calls:
            call.span = recording
        admission = Permit(calls, until)
        try:
            await client._admissions.acquire(admission)
            if client._router.map is None:
                await client._open(admission.deadline, recording)
            for call in calls:
                if call.executes_once:
                    client._request_ids.begin(call)
            await self._attempts(admission)
        except BaseException as error:
            for index, call in enumerate(calls):
                if index not in self._results:
                    client._counters.count(call, error)
            if recording is not None:
                recording.end(max(call.attempts for call in calls), error)
            raise
        finally:
            for call in calls:
                client._request_ids.end(call)
            client._admissions.release(admission)
        if recording is not None:
            failed = sum(isinstance(result, KvError) for result in self._results.values())
            if failed:
                recording.attributes["kvnode.batch.failed"] = failed
            recording.end(max(call.attempts for call in calls), None)
        return [self._results[index] for index in range(len(calls))]

    async def _attempts(self, admission: Permit) -> None:
        client = self._client
        recording = self._recording
        pending = list(range(len(self._calls)))
        nodes: dict[int, str] = {}
        attempt = 1
        while pending:
            now = time.monotonic()
            if recording is not None:
                recording.start_attempt(attempt, None)
            by_node: dict[str, list[int]] = {}
            for index in pending:
                call = self._calls[index]
                call.attempts = attempt
                share = _retry.attempt_share(attempt, is_repeatable=call.is_repeatable)
                call.attempt_deadline = now + (admission.deadline - now) * share
                nodes[index] = client._node_for(call, now, nodes.get(index))
                by_node.setdefault(nodes[index], []).append(index)
            answers = await self._attempt(by_node)
            if recording is not None:
                recording.end_stage()
            pause = 0.0
            paused_by = None
            retried = []
            for index in pending:
                call = self._calls[index]
                answer = answers[index]
                if not isinstance(answer, KvError):
                    client._on_answer(call, answer, now)
                    client._counters.count(call, None)
                    self._results[index] = answer
                    continue
                answer.attempts = attempt
                wanted = client._on_failure(call, nodes[index], answer, attempt, now)
                if wanted is None:
                    final = self._results[index] = _retry.final_error(answer, None, in_doubt=call.in_doubt)
                    client._counters.count(call, final)
                    continue
                if answer.reason in _retry.SAME_NODE:
                    del nodes[index]
                if wanted > pause:
                    pause = wanted
                    paused_by = answer
                retried.append(index)
            pending = retried
            attempt += 1
            if paused_by is not None:
                if recording is not None:
                    recording.start_backoff(paused_by)
                await _backend.sleep(pause)

    async def _attempt(self, by_node: dict[str, list[int]]) -> dict[int, Any | KvError]:
        """One attempt of them: all nodes at once, each node's operations together."""
        answers: dict[int, Any | KvError] = {}
        started: list[tuple[int, Connection, QueuedCall]] = []
        try:
            for node, indexes in by_node.items():
                try:
                    connection = self._client._pool.get(node)
                except ClientClosed as closed:
                    for index in indexes:
                        answers[index] = closed
                    continue
                tickets = connection.start([self._calls[index] for index in indexes])
                started += [
                    (index, connection, ticket) for index, ticket in zip(indexes, tickets, strict=True)
                ]
            for index, connection, ticket in started:
                try:
                    answers[index] = await connection.wait(ticket)
                except KvError as error:
                    answers[index] = error
        except BaseException:
            for _, connection, ticket in started:
                connection.abandon(ticket)
            raise
        return answers
