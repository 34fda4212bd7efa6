"""Helpers for the tests of the Celery, LangGraph and py-key-value adapters."""

from __future__ import annotations

import hashlib
import multiprocessing
from collections.abc import Callable
from typing import Any

import pytest

_LONG = "x" * 5_000
AWKWARD_IDENTIFIERS = [
    *("", "a", "a0", "a/", "a/b", "a%2Fb", "a::b", "a b", "a\0", "é", "\ud800"),
    *("{a}", "a}", "a}/", "{}"),
    *(_LONG, _LONG + "y", "#" + hashlib.sha256(_LONG.encode()).hexdigest()),
]
"""Identifiers that are prefixes of each other, or imitate a separator, an escape, a hash tag or a hash."""


def patient(url: str) -> str:
    """Return `url` with a timeout that outlasts an election on a busy machine."""
    return f"{url}{'&' if '?' in url else '?'}timeout=60"


def in_forked_child(function: Callable[[], object]) -> None:
    """Call a function in a forked child, and check that it returns."""
    child = multiprocessing.get_context("fork").Process(target=function)
    child.start()
    try:
        child.join()
        assert child.exitcode == 0
    finally:
        child.kill()


def after_call(
    monkeypatch: pytest.MonkeyPatch, owner: type, name: str, number: int, action: Callable[[], object]
) -> None:
    """Run `action` once, after a blocking method has returned for the `number`th time."""
    method = getattr(owner, name)
    calls = 0

    def counting(*arguments: Any, **options: Any) -> Any:
        nonlocal calls
        result = method(*arguments, **options)
        calls += 1
        if calls == number:
            action()
        return result

    monkeypatch.setattr(owner, name, counting)
