"""A randomized model check that a lease never expires early (invariant 19).

The model runs the real lease clock and the holder's real deadline rule over a log with Raft's guarantees. An
adversary chooses and varies the clock rates and request delays. It also chooses when leaders pause, start
their clocks and are replaced, and how many uncommitted entries survive. When any premise of the safety
argument is removed, the model must find an early expiry.
"""

from __future__ import annotations

import random
from dataclasses import dataclass

import pytest

from kvcommon.lease_ids import holds_until
from kvnode.protocol.lease_clock import STEP_MAX, LeaseClock, expiry

TTL_MS = 2_000
RUNS = 400
STEPS = 150


@dataclass
class Entry:
    """A log entry, which renews the lease if `promised` is set and otherwise may expire it."""

    lease_time_ms: int
    proposed: float
    promised: float | None
    """The holder's deadline if it learns of this renewal. Like `proposed`, it is on the holder's clock."""


class Model:
    """The clocks of three nodes and, at index 3, of the lease holder. `flaw` names a premise to violate."""

    def __init__(self, seed: int, flaw: str = "") -> None:
        self.rng = random.Random(seed)
        self.flaw = flaw
        self.drift = self.rng.choice((0.0, 0.01, 0.05))
        self.is_worst = self.rng.random() < 0.5
        self.times = [self.rng.uniform(0, 1e4) for _ in range(4)]
        self.cached = list(self.times)
        self.clocks = [LeaseClock() for _ in range(3)]
        self.leader = 0
        self.term = 1
        self.committed = 0
        self.log: list[Entry] = []
        self.in_flight: list[float] = []

    def wait(self, seconds: float) -> None:
        """Advance real time, and each clock at its own rate."""
        self.cached = list(self.times)
        for who in range(4):
            worst = -self.drift if who == 3 else self.drift
            self.times[who] += seconds * (
                1 + (worst if self.is_worst else self.rng.uniform(-self.drift, self.drift))
            )

    def propose(self, sent: float | None = None) -> None:
        """Append an entry, which is a renewal if `sent` gives the time at which the holder sent it."""
        lease_time_ms = self.clocks[self.leader].read(self.term)
        promised = None
        if sent is not None:
            lease_time_ms *= self.flaw != "renewals carry no lease time"
            sent = self.times[3] + 0.1 if self.flaw == "counted from the response" else sent
            promised = holds_until(sent, TTL_MS / 1000, 0.0 if self.flaw == "no drift" else self.drift)
        self.log.append(Entry(lease_time_ms, self.times[3], promised))

    def start_clock(self) -> None:
        """Start the leader's lease clock, as happens once it has applied the first entry of its term."""
        leader = self.leader
        clock = self.clocks[self.leader]
        self.committed = len(self.log)
        lease_time_ms = max((entry.lease_time_ms for entry in self.log), default=0)
        if clock.term != self.term:
            if self.flaw == "continues from its own last term":
                lease_time_ms = max(lease_time_ms, clock.read(clock.term))
            clock.start(
                self.term,
                lease_time_ms,
                lambda: (self.cached if self.flaw == "cached time" else self.times)[leader],
            )

    def step(self) -> None:
        """Take one random step of the adversary."""
        rng = self.rng
        what = self.rng.random()
        if what < 0.7:
            self.wait(rng.choice((0.0004, 0.05, 0.05, 0.3, 0.45)) if rng.random() < 0.98 else 5.0)
            if rng.random() < 0.8:
                self.propose()
        elif what < 0.76:
            self.in_flight.append(self.times[3])
            while self.in_flight and rng.random() < 0.8:
                self.propose(self.in_flight.pop(rng.randrange(len(self.in_flight))))
        elif what < 0.95:
            self.start_clock()
        else:
            del self.log[rng.randint(self.committed, len(self.log)) :]
            self.leader = rng.randrange(3)
            self.term = self.term + 1

    def margins(self) -> list[float]:
        """Run the model, and return for each expiry how long after the holder's deadline it was proposed."""
        for _ in range(STEPS):
            self.step()
        lease_time_ms = 0
        expires = None
        deadline = 0.0
        margins = []
        for entry in self.log:
            lease_time_ms = max(lease_time_ms, entry.lease_time_ms)
            if entry.promised is not None:
                expires = expiry(lease_time_ms, TTL_MS)
                deadline = max(deadline, entry.promised)
            elif expires is not None and expires <= lease_time_ms:
                margins.append(entry.proposed - deadline)
                expires = None
        return margins


def test_lease_never_expires_early_despite_elections_pauses_and_drift() -> None:
    """The smallest margin is under 5 ms, which shows that the adversary comes close to the limit."""
    margins = [margin for seed in range(RUNS) for margin in Model(seed).margins()]
    assert len(margins) > RUNS
    assert 0 <= min(margins) < 0.005


@pytest.mark.parametrize(
    "flaw",
    [
        "renewals carry no lease time",
        "counted from the response",
        "no drift",
        "continues from its own last term",
        "cached time",
    ],
)
def test_model_finds_an_early_expiry_if_any_premise_is_violated(flaw: str) -> None:
    assert any(margin < 0 for seed in range(RUNS) for margin in Model(seed, flaw).margins())


def test_lease_time_advances_by_at_most_one_step_over_a_pause() -> None:
    """The clock reads 0 in any other term."""
    clock = LeaseClock()
    clock.start(3, 1_000, iter((10.0, 10.25, 70.0)).__next__)
    assert [clock.read(3), clock.read(3), clock.read(4)] == [1_250, 1_250 + STEP_MAX * 1000, 0]
