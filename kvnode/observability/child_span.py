"""A request stage that has its own span while it runs, so that work on other nodes can be its child."""

from __future__ import annotations

from contextvars import Token
from types import TracebackType

from opentelemetry.context import Context, attach, detach

from kvnode.observability.stages import Attributes, Timeline
from kvnode.observability.tracing import child_of, context_of


class ChildSpan:
    """A context manager that enters `stage`, makes its span current, and enters `after` on exit.

    Calls and tasks started inside become children of the stage. Without a trace, only the stage is timed.
    """

    __slots__ = ("_after", "_attributes", "_stage", "_timeline", "_token")

    def __init__(
        self, timeline: Timeline, stage: str, after: str, attributes: Attributes | None = None
    ) -> None:
        self._timeline = timeline
        self._stage = stage
        self._after = after
        self._attributes = attributes
        self._token: Token[Context] | None = None

    def __enter__(self) -> None:
        parent = self._timeline.span or self._timeline.parent
        span = None if parent is None else child_of(parent)
        self._timeline.enter(self._stage, self._attributes, span)
        if span is not None:
            self._token = attach(context_of(span))

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._token is not None:
            detach(self._token)
        self._timeline.enter(self._after)
