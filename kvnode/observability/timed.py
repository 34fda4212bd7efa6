"""Times a coroutine function as a request of its own: what a shard does for a transaction that another node coordinates."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, TypeVar

from kvnode.observability.outcomes import outcome_of
from kvnode.observability.recorder import Recorder
from kvnode.observability.tracing import current
from kvnode.types import Seconds

T = TypeVar("T")


def timed(
    recorder: Recorder, operation: str, consistency: int, serve: Callable[..., Awaitable[T]]
) -> Callable[..., Awaitable[T]]:
    """`serve(request, deadline, timeline)` as a function of request and deadline, recorded as a child of the
    task's span."""

    async def handle(request: Any, deadline: Seconds | None = None) -> T:
        timeline = recorder.begin(operation, consistency, None, current())
        try:
            answer = await serve(request, deadline, timeline)
        except BaseException as error:
            recorder.end(timeline, *outcome_of(error))
            raise
        recorder.end(timeline)
        return answer

    return handle
