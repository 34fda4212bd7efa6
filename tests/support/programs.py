"""Finds and runs third-party programs, such as grpcurl and h2load."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
import sys
from pathlib import Path
from typing import NamedTuple

import pytest


def program(name: str) -> str:
    """Return the path of a program, or skip the test if it is not installed."""
    beside = Path(sys.executable).with_name(name)
    found = str(beside) if beside.exists() else shutil.which(name)
    if found is None:
        pytest.skip(f"{name} is not installed")
    return found


def chromium() -> str:
    """Return the path of the system's Chromium, or skip the test if it or Playwright is missing."""
    pytest.importorskip("playwright", reason="Playwright is not installed: make test ONLY=extras")
    names = ("chromium", "chromium-browser", "google-chrome", "chrome")
    path = next(filter(None, map(shutil.which, names)), None)
    if path is None:
        pytest.skip("Chromium is not installed: apt-get install chromium")
    return path


class Done(NamedTuple):
    """The exit code and the output of a program."""

    code: int
    out: str
    errors: str


async def run(name: str, *arguments: object) -> Done:
    """Run a program until it exits, for at most 60 seconds."""
    process = await asyncio.create_subprocess_exec(
        program(name), *map(str, arguments), stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE
    )
    try:
        out, errors = await asyncio.wait_for(process.communicate(), 60)
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
    return Done(process.returncode or 0, out.decode("utf-8", "replace"), errors.decode("utf-8", "replace"))
