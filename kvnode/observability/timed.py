"""Records an internal handler, such as a shard's step in a transaction, as a request of its own."""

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
    """Wrap `serve(request, deadline, timeline)` to record each call as a child of the current span."""

    async def handle(request: Any, deadline: Seconds | None = None) -> T:
        timeline = recorder.begin(operation, consistency, None, current())
        try:
            response = await serve(request, deadline, timeline)
        except BaseException as error:
            recorder.end(timeline, *outcome_of(error))
            raise
        recorder.end(timeline)
        return response

    return handle
