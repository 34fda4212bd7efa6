"""Runs a seed without the invariant checker, so that compiled and interpreted nodes can be compared.

The wheels' classes cannot take the checker's hooks. `python -P -m tests.sim.trace_hash SCENARIO SEED`
prints whether the nodes are compiled, the number of steps, and the trace hash.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from tests.support.compilation import IS_COMPILED

from .invariant_checker import InvariantChecker
from .keyspace.model import KeyspaceHistory
from .keyspace.replicas import Replicas
from .simulation import simulate
from .workloads.keyspaces import KeyspaceWorkload


def _noop(*_: object) -> None:
    return None


@contextmanager
def checker_disabled() -> Iterator[None]:
    """Disable the invariant checker and all violation reports for the duration of the block."""
    with patch.object(InvariantChecker, "watch", _noop), patch("tests.sim.world.World.violate", _noop):
        yield


if __name__ == "__main__":
    # Without the checker, no history of a keyspace is recorded.
    with (
        checker_disabled(),
        patch.object(Replicas, "history", KeyspaceHistory(0, 0)),
        patch.object(KeyspaceWorkload, "check", _noop),
    ):
        result = simulate(sys.argv[2], sys.argv[1])
    assert not result.violations, result.violations
    print(IS_COMPILED, result.steps, result.trace_hash)
