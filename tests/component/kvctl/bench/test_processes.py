"""Tests of how the load generator reports a worker process that has failed."""

from __future__ import annotations

from multiprocessing import Pipe

import pytest

from kvctl.bench.processes import _receive
from kvctl.cli.errors import CliError


def test_worker_that_closes_its_pipe_is_reported_as_dead() -> None:
    """The kernel closes the pipe of a worker that it kills, for example for lack of memory."""
    mine, theirs = Pipe()
    theirs.close()
    with mine, pytest.raises(CliError) as caught:
        _receive(mine)
    assert caught.value.reason == "GENERATOR_DIED"
