"""Hides the SDK's grpcio calls from OpenTelemetry's gRPC instrumentation, which never sees kvwire's.

The SDK traces its operations itself. The instrumentation would replace their `traceparent` by that of its own
span, and would start a trace for every unsampled operation, lease renewal and watch.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from opentelemetry import context

# The key has no public name, although OpenTelemetry's SDK and all instrumentations share it.
_SUPPRESS = getattr(context, "_SUPPRESS_INSTRUMENTATION_KEY", "suppress_instrumentation")


class UninstrumentedChannel:
    """A grpcio channel, blocking or for asyncio, whose calls start with the instrumentation suppressed."""

    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __getattr__(self, name: str) -> Any:
        return getattr(self._inner, name)

    def get_state(self) -> Any:
        return self._inner.get_state()  # Each write calls this, and `__getattr__` is slow.

    def unary_unary(self, path: str, **codecs: Any) -> _Method:
        return _Method(self._inner.unary_unary(path, **codecs))

    def stream_stream(self, path: str, **codecs: Any) -> Callable[..., Any]:
        return partial(_start, self._inner.stream_stream(path, **codecs))


class _Method:
    def __init__(self, inner: Any) -> None:
        self._inner = inner

    def __call__(self, request: Any, **options: Any) -> Any:
        return _start(self._inner, request, **options)

    def future(self, request: Any, **options: Any) -> Any:
        return _start(self._inner.future, request, **options)


def _start(method: Callable[..., Any], *request: Any, **options: Any) -> Any:
    token = context.attach(context.set_value(_SUPPRESS, True))
    try:
        return method(*request, **options)
    finally:
        context.detach(token)
