"""Assertions about the mirrors of the asyncio client and of the blocking client."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

import pytest

ACCESSORS: tuple[Callable[[Any], object], ...] = (
    lambda mirror: mirror["flag/a"],
    lambda mirror: mirror.get("flag/a"),
    lambda mirror: "flag/a" in mirror,
    lambda mirror: list(mirror.keys()),
    lambda mirror: mirror.items(),
    lambda mirror: mirror.values(),
    lambda mirror: mirror.copy(),
    lambda mirror: mirror == {},
    len,
    bool,
    list,
)


def assert_every_accessor_raises(mirror: Any, error: type[Exception], match: str) -> None:
    """Assert that every way of reading the mirror raises `error`, and that its staleness is infinite."""
    for accessor in ACCESSORS:
        with pytest.raises(error, match=match):
            accessor(mirror)
    assert mirror.stale_for == math.inf
