"""Runs that nobody judges, for compiled nodes: their classes take none of the witness's hooks. What they do can be compared.

python -P -m tests.sim.trace_hash SCENARIO SEED    says whether the nodes are compiled, the steps, and the trace's hash
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from tests.support.compilation import IS_COMPILED

from .invariant_checker import InvariantChecker
from .simulation import simulate


def _nothing(*_: object) -> None:
    return None


@contextmanager
def unwitnessed() -> Iterator[None]:
    """For worlds that live within."""
    with patch.object(InvariantChecker, "watch", _nothing), patch("tests.sim.world.World.violate", _nothing):
        yield


if __name__ == "__main__":
    with unwitnessed():
        result = simulate(sys.argv[2], sys.argv[1])
    assert not result.violations, result.violations
    print(IS_COMPILED, result.steps, result.trace_hash)
