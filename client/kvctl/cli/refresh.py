"""Implements --watch, which repeats a command and refreshes its output in place."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Annotated

import typer

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.options import Results
from kvctl.cli.output import Result

INTERVAL_S = 2.0

EveryOption = Annotated[
    float | None,
    typer.Option("--every", min=0.1, metavar="SECONDS", help="Refresh interval of --watch (default: 2)."),
]


def refresh_periodically(fetch: Callable[[], Result], every_s: float | None) -> Results:
    """Yield the result of `fetch` periodically until interrupted.

    An unavailable cluster is shown as a result, and does not end the loop.
    """
    while True:
        try:
            result = fetch()
        except CliError as failure:
            if failure.code is not ExitCode.UNAVAILABLE:
                raise
            result = Result({"error": failure.message}, [failure.message])
        yield replace(result, refreshes=True)
        time.sleep(every_s or INTERVAL_S)
