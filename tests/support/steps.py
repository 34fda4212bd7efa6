"""Measures the work of a function as a count, which does not depend on the speed of the machine."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any


def count_steps(work: Callable[[], object]) -> int:
    """Call `work` and return how many lines, calls and returns it executed, excluding compiled code."""
    steps = 0

    def trace(*_: object) -> Any:
        nonlocal steps
        steps += 1
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    finally:
        sys.settrace(previous)
    return steps
