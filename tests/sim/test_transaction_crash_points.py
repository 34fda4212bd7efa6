"""A multi-shard transaction stays atomic, executes once and releases its locks, wherever nodes crash.

KVNODE_SIM_CRASH_POINTS is the number of crash points to run, evenly spread, or "all", or the name of one
point as a failure prints it. KVNODE_SIM_JOBS is the number of processes.
"""

from __future__ import annotations

import functools
import multiprocessing
import os
from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import product

import pytest

from tests.sim.crash_points import LOCKED_S_MAX, Crash, Outcome, Point, run_point

WANTED = os.environ.get("KVNODE_SIM_CRASH_POINTS", "40")
JOBS = int(os.environ.get("KVNODE_SIM_JOBS", "1"))


@functools.cache
def _events(point: Point) -> list[str]:
    outcome = run_point(point)
    assert not outcome.violations, f"{point}: {outcome.violations[0]}\n{outcome.tail}"
    return outcome.events


WITHOUT_THE_LAST_VOTE = ("PrepareResponse", -1)
BEFORE_THE_RESOLUTION = ("ResolveRequest", 0)
"""Each is a message name and the index among the messages of that name.

If the last vote is lost, all other participants have voted, so one of them must ask the anchor's next leader
for the outcome.
"""


def _without_coordinator(message: tuple[str, int]) -> Point:
    """Return the case in which the coordinator of a three-shard transaction crashes before this message."""
    name, which = message
    event = [number for number, event_name in enumerate(_events(Point(3))) if event_name.startswith(name)][
        which
    ]
    return Point(3, (Crash(event, (0,), after=False),), retries_at_once=False)


def _crashes(point: Point, *victims: tuple[int, ...]) -> Iterator[Crash]:
    """Yield every further crash: each victim before and after each event, and a power loss at each sync."""
    first = point.crashes[-1].event + 1 if point.crashes else 0
    for event, name in enumerate(_events(point)[first:], first):
        for victim, after, power in product(victims, (False, True), (False, True)):
            if name.startswith("sync") or not power:
                yield Crash(event, victim, after, power)


def _points() -> Iterator[Point]:
    """Yield all cases: two shards with both kinds of client, three shards, and crashes during recovery.

    In recovery, the coordinator has died either before all votes arrived or before it sent its decision.
    """
    for crash, retries_at_once in product(_crashes(Point(2), (0,), (1,), (0, 1)), (True, False)):
        yield Point(2, (crash,), retries_at_once)
    for crash in _crashes(Point(3), (0,), (1,), (2,), (0, 1), (0, 2)):
        yield Point(3, (crash,))
    for message in (WITHOUT_THE_LAST_VOTE, BEFORE_THE_RESOLUTION):
        base = _without_coordinator(message)
        for crash in _crashes(base, (1,), (2,), (1, 2)):
            yield replace(base, crashes=(*base.crashes, crash))


def _wanted() -> list[Point]:
    points = list(_points())
    if WANTED.isdigit():
        number = min(int(WANTED), len(points))
        return [points[at * len(points) // number] for at in range(number)]
    return [point for point in points if WANTED in ("all", str(point))]


def _summary(outcomes: Sequence[Outcome]) -> str:
    first_results = Counter(outcome.first for outcome in outcomes if outcome.first)
    attempts = Counter(outcome.attempts for outcome in outcomes)
    longest = max(outcomes, key=lambda outcome: outcome.locked_s)
    return "\n".join(
        [
            f"{len(outcomes)} points, {sum(outcome.died for outcome in outcomes)} crashes",
            f"results and states for clients that waited: "
            f"{', '.join(f'{what} {n}' for what, n in first_results.most_common())}",
            f"attempts until a commit: {', '.join(f'{n} in {runs}' for n, runs in sorted(attempts.items()))}",
            f"longest time prepared: {longest.locked_s:.3f} s of {LOCKED_S_MAX} s, in {longest.point}",
        ]
    )


@pytest.mark.slow
@pytest.mark.timeout(600 if WANTED.isdigit() else 7200)
@pytest.mark.interpreted
def test_transaction_is_atomic_and_resolves_in_time_at_every_crash_point() -> None:
    """The coordinator, another participant's leader, or both crash around every message and sync."""
    points = _wanted()
    if JOBS > 1:
        with multiprocessing.get_context("fork").Pool(JOBS) as pool:
            outcomes = pool.map(run_point, points, chunksize=8)
    else:
        outcomes = list(map(run_point, points))
    print(_summary(outcomes))
    failed = [outcome for outcome in outcomes if outcome.violations]
    if failed:
        names = "\n".join(f"{outcome.point}: {outcome.violations[0][:500]}" for outcome in failed[:50])
        pytest.fail(f"{len(failed)} of {len(points)} points\n{names}\n{failed[0].tail}")


@pytest.mark.interpreted
def test_crash_points_of_a_transaction_cover_its_protocol_and_its_disks() -> None:
    """A message that stopped being reported as an event would silently lose its crash points."""
    kinds = {name.split()[0] for name in _events(Point(2))}
    kinds |= {name.split()[0] for name in _events(_without_coordinator(WITHOUT_THE_LAST_VOTE))}
    messages = ("Txn", "Prepare", "Append", "Resolve", "TransactionStatus")
    assert kinds >= {
        "sync",
        *(f"{message}{kind}" for message in messages for kind in ("Request", "Response")),
    }
