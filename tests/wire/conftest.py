"""Fixtures of the gRPC conformance suite. pairs.py explains how to use them.

A test runs on the virtual clock (clock.py) unless one of its parameters is grpcio or it uses the fixture
`real_clock`. On the real clock, a test must pass however long any step takes. A test that needs something to
happen before a timeout expires uses the fixture `virtual_clock`, and is then not parametrized with grpcio.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
import pytest_asyncio

from tests.wire.abuse import AttackHarness, attack_harness
from tests.wire.clock import VirtualClock
from tests.wire.pairs import GRPCIO, PAIRS, WIRES, Pair, Rig, names, opened


def pytest_generate_tests(metafunc: pytest.Metafunc) -> None:
    """Parametrize `pair` with each pairing, and `server_wire` and `client_wire` with each transport."""
    for argument, choices in (("pair", PAIRS), ("server_wire", WIRES), ("client_wire", WIRES)):
        if argument in metafunc.fixturenames:
            # The first choice is grpcio alone. It checks the test rather than kvwire, so it is marked slow.
            cases = [pytest.param(choices[0], marks=pytest.mark.slow), *choices[1:]]
            count = 1 if "virtual_clock" in metafunc.fixturenames else len(cases)
            metafunc.parametrize(argument, cases[-count:], ids=names(choices)[-count:])


@pytest_asyncio.fixture(autouse=True)
async def _clock(request: pytest.FixtureRequest) -> AsyncIterator[VirtualClock | None]:
    parameters = request.node.name.partition("[")[2]
    if GRPCIO in parameters or "real_clock" in request.fixturenames:
        yield None
        return
    clock = VirtualClock(asyncio.get_running_loop())
    with clock.installed():
        yield clock


@pytest.fixture
def virtual_clock(_clock: VirtualClock | None) -> VirtualClock:
    """Return the virtual clock, and restrict the test to kvwire."""
    assert _clock is not None, "grpcio and the fixture real_clock cannot run on the virtual clock"
    return _clock


@pytest.fixture
def real_clock() -> None:
    """Keep the real clock for a test that waits for another process or for grpcio's threads."""


@pytest_asyncio.fixture
async def rig(pair: Pair) -> AsyncIterator[Rig]:
    """Provide a rig for each pairing, and close its servers and channels after the test."""
    async with opened(pair) as made:
        yield made


@pytest_asyncio.fixture
async def harness(virtual_clock: VirtualClock) -> AsyncIterator[AttackHarness]:
    """Start a kvwire server for an attack."""
    async with attack_harness(virtual_clock) as made:
        yield made
