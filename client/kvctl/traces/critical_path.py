"""Computes the critical path of a request: what it was waiting for at each moment, across all nodes.

The algorithm follows CRISP (Zhang et al., USENIX ATC '22). It walks backwards from the end and always
descends into the child that ended last.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

from kvctl.traces.node import Node


class Part(NamedTuple):
    """A stage on a particular node, by which steps are grouped."""

    stage: str
    where: str


@dataclass(frozen=True, slots=True)
class Step:
    """An interval in which the request waited for `node` itself and for none of its children."""

    node: Node
    start_ns: int
    end_ns: int

    @property
    def self_ns(self) -> int:
        """The length of the step."""
        return self.end_ns - self.start_ns

    @property
    def part(self) -> Part:
        return Part(self.node.stage, self.node.where)


def critical_path(root: Node) -> list[Step]:
    """Return the steps from the root's start to its end. They have no gaps and add up to its duration."""
    steps: list[Step] = []
    _follow(root, root.start_ns, root.end_ns, steps)
    steps.reverse()
    return steps


def _follow(node: Node, begin_ns: int, until_ns: int, steps: list[Step]) -> None:
    """Append the path through `node` from `until_ns` back to `begin_ns` to `steps`.

    A child that is still running at `until_ns` counts up to that time, because a caller that times out ends
    before its call does. A child that overlaps a later step is not on the path.
    """
    at_ns = until_ns
    for child in sorted(node.children, key=lambda child: (-min(child.end_ns, until_ns), child.start_ns)):
        start_ns = max(child.start_ns, begin_ns)
        end_ns = min(child.end_ns, until_ns)
        if child.concurrent or end_ns > at_ns or end_ns <= start_ns:
            continue
        if end_ns < at_ns:
            steps.append(Step(node, end_ns, at_ns))
        _follow(child, start_ns, end_ns, steps)
        at_ns = start_ns
    if begin_ns < at_ns:
        steps.append(Step(node, begin_ns, at_ns))


def by_part(steps: Iterable[Step]) -> dict[Part, int]:
    """Return the total nanoseconds of each part, longest first."""
    sums: dict[Part, int] = {}
    for step in steps:
        sums[step.part] = sums.get(step.part, 0) + step.self_ns
    return dict(sorted(sums.items(), key=lambda item: (-item[1], item[0])))
