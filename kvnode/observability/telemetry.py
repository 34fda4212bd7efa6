"""Bundles a node's tracing, WAL timings and request recorder for its subsystems."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from kvnode.config.settings import Tracing as TracingSettings
from kvnode.observability.recorder import Later, Recorder
from kvnode.observability.spans import DelaysOf, Spans
from kvnode.observability.stages import Clock
from kvnode.observability.tracing import Tracing
from kvnode.observability.wal_timings import WalTimings
from kvnode.types import NodeName


class Telemetry:
    """The instruments with which a node's subsystems report their work.

    The defaults suit simulations: they export nothing, read no clock and draw no random ids. A real node
    passes `loop.call_later` as `later`, and a function that returns Unix milliseconds as `wall_ms`.
    Spans name the node by `process`, such as "n1/3", and list the nodes that `failed_nodes` returns.
    """

    def __init__(
        self,
        tracing: Tracing | None = None,
        clock: Clock = lambda: 0.0,
        later: Later | None = None,
        wall_ms: Callable[[], int] = lambda: 0,
        process: str = "",
        failed_nodes: Callable[[], Sequence[NodeName]] = tuple,
        delays_of: DelaysOf = lambda _: (0.0, 0.0),
    ) -> None:
        self.clock = clock
        self.wall_ms = wall_ms
        self.tracing = tracing or Tracing(
            TracingSettings(sample_ratio=0, tail_samples_per_s_max=0), silent=True
        )
        self.times = WalTimings(clock, process)
        self.spans = Spans(self.tracing, self.times, failed_nodes, delays_of)
        self.recorder = Recorder(clock, self.spans, self.tracing, self.times, later or _never)


def _never(_delay: float, _callback: Callable[[], None]) -> object:
    return None
