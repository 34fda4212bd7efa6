"""Decides each node's state at one moment by a vote among the observers.

The vote has no notion of time. `kvctl.availability.nodes` feeds it the reports in order.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from kvctl.availability.observers import ReportedState


class Verdict(NamedTuple):
    """A node's state, with the reason that the observer gave."""

    state: ReportedState
    reason: str = ""


NO_VERDICT = Verdict(ReportedState.NONE)


class ObserverVotes:
    """The current report of each observer on each node.

    Nodes and observers are identified by index. `observers` maps each observer to its node index, or to -1 if
    it is not among the nodes being voted on.
    """

    def __init__(self, nodes: int, observers: Sequence[int]) -> None:
        self._observers = observers
        self._reports: list[dict[int, Verdict]] = [{} for _ in range(nodes)]
        """For each node, the reports by observer."""
        self._distrust = [0] * len(observers)

    def record(self, observer: int, node: int, verdict: Verdict) -> None:
        """Replace the observer's report on the node."""
        self._reports[node].pop(observer, None)
        if verdict.state is not ReportedState.NONE:
            self._reports[node][observer] = verdict

    def distrust(self, observer: int, step: int) -> None:
        """Add `step` to the observer's distrust count. Its reports are ignored while that is positive."""
        self._distrust[observer] += step

    def verdicts(self) -> list[Verdict]:
        """Return the verdict on each node.

        Nodes are decided worst first, and a node found dead has no vote on the remaining nodes.
        """
        trusted = {number: node for number, node in enumerate(self._observers) if not self._distrust[number]}
        verdicts = [NO_VERDICT] * len(self._reports)
        suspects = [
            node
            for node, reports in enumerate(self._reports)
            if any(verdict.state.dead for verdict in reports.values())
        ]
        while suspects:
            worst = {node: self._suspicion(node, suspects, trusted) for node in suspects}
            share, accusations = max(worst.values())
            if share < 0.5:
                break
            for node in [node for node in suspects if worst[node] == (share, accusations)]:
                verdicts[node] = max(self._trusted_reports(node, trusted))
                suspects.remove(node)
            trusted = {
                number: node for number, node in trusted.items() if node < 0 or not verdicts[node].state.dead
            }
        for node, verdict in enumerate(verdicts):
            if verdict is NO_VERDICT:
                verdicts[node] = _live_verdict(self._trusted_reports(node, trusted))
        return verdicts

    def _suspicion(self, suspect: int, suspects: Iterable[int], trusted: dict[int, int]) -> tuple[float, int]:
        """Return the share of observers that report `suspect` dead, and how many suspects it reports dead.

        The latter breaks ties: of two equally suspect nodes, the partitioned one reports more nodes dead.
        """
        accusations = sum(
            verdict.state.dead
            for node in suspects
            for observer, verdict in self._reports[node].items()
            if node != suspect and trusted.get(observer) == suspect
        )
        return _share_dead(self._trusted_reports(suspect, trusted)), accusations

    def _trusted_reports(self, node: int, trusted: dict[int, int]) -> list[Verdict]:
        reports = self._reports[node].items()
        return [report for observer, report in reports if trusted.get(observer, node) != node]


def _share_dead(reports: Sequence[Verdict]) -> float:
    return sum(verdict.state.dead for verdict in reports) / len(reports) if reports else 0.0


def _live_verdict(reports: Iterable[Verdict]) -> Verdict:
    """Return the verdict on a live node.

    The verdict is REPAIR or DEGRADED if at least half of the observers report that state or a worse one.
    Observers learn these states from the node itself.
    """
    states = [verdict.state for verdict in reports if not verdict.state.dead]
    for state in (ReportedState.REPAIR, ReportedState.DEGRADED):
        if states and 2 * sum(reported >= state for reported in states) >= len(states):
            return Verdict(state)
    return Verdict(ReportedState.UP) if states else NO_VERDICT
