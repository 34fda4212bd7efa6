"""The performance bounds that kvwire must meet relative to grpcio, and their evaluation.

A figure is named `scenario/measure` and has one value per round for each side. Bounds apply to the ratio of
the two medians, because that is robust on a noisy machine when rounds are interleaved.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping, Sequence
from typing import NamedTuple

REFERENCE = "reference"
SUBJECT = "subject"
SIZES = {"64 KB": 64 << 10, "1 MB": 1 << 20}
PAIRINGS = {
    "its server and client": (SUBJECT, SUBJECT),
    "its server, grpcio's client": (SUBJECT, REFERENCE),
    "grpcio's server, its client": (REFERENCE, SUBJECT),
}
"""Pairs of server and client. Each is compared with the reference server and client."""
Figures = Mapping[str, Mapping[str, Sequence[float]]]
"""The value of each round, by figure name and side."""


class Bound(NamedTuple):
    """A lower or upper bound on the ratio of the subject's figure to the reference's."""

    claim: str
    figure: str
    at_least: float | None = None
    at_most: float | None = None

    def holds(self, ratio: float) -> bool:
        """Return True if the ratio is within the bound."""
        return (self.at_least is None or ratio >= self.at_least) and (
            self.at_most is None or ratio <= self.at_most
        )

    def __str__(self) -> str:
        return f"≥ {self.at_least:g}" if self.at_least is not None else f"≤ {self.at_most:g}"


class Limit(NamedTuple):
    """An absolute upper bound on a figure of the subject."""

    claim: str
    figure: str
    at_most: float
    unit: str

    def holds(self, value: float) -> bool:
        """Return True if the value is within the limit."""
        return value <= self.at_most

    def __str__(self) -> str:
        return f"≤ {self.at_most:g} {self.unit}"


class Verdict(NamedTuple):
    """The result of checking one bound. `measured` and `holds` are None if it was not measured."""

    claim: str
    asked: str
    measured: float | None
    holds: bool | None


BOUNDS: tuple[Bound | Limit, ...] = (
    Bound("server: calls a second, 32 in flight", "server, 32 in flight/calls a second", at_least=8),
    Bound("server: calls a second, 1,024 in flight", "server, 1,024 in flight/calls a second", at_least=8),
    Bound("server: latency of a call alone", "server, 1 in flight/p50 µs", at_most=0.5),
    Bound(
        "server: calls a second, TLS, 128 in flight", "server, TLS, 128 in flight/calls a second", at_least=8
    ),
    Bound("client: CPU a call, 64 at once", "client, its server, 64 at once/CPU µs", at_most=0.2),
    *(
        Bound(f"echo of {size}: {pairing}", f"echo {size}, {pairing}/MB a second", at_least=1)
        for size in SIZES
        for pairing in PAIRINGS
    ),
    Limit("a million calls: growth of the server", "million/server MiB", 4, "MiB"),
    Limit("a million calls: growth of the client", "million/client MiB", 4, "MiB"),
)


def median(figures: Figures, figure: str, side: str) -> float | None:
    """Return the median over the rounds of one side, or None if it was not measured."""
    values = figures.get(figure, {}).get(side, ())
    return statistics.median(values) if values else None


def ratio(figures: Figures, figure: str) -> float | None:
    """Return the subject's median divided by the reference's, or None if that is undefined."""
    ours = median(figures, figure, SUBJECT)
    theirs = median(figures, figure, REFERENCE)
    return None if ours is None or not theirs else ours / theirs


def judge(figures: Figures, bounds: Sequence[Bound | Limit] = BOUNDS) -> list[Verdict]:
    """Check the figures against every bound."""
    verdicts = []
    for bound in bounds:
        measured = (
            ratio(figures, bound.figure)
            if isinstance(bound, Bound)
            else median(figures, bound.figure, SUBJECT)
        )
        verdicts.append(
            Verdict(bound.claim, str(bound), measured, None if measured is None else bound.holds(measured))
        )
    return verdicts
