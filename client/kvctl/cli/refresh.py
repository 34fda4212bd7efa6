"""--watch: the same answer again and again, in place on a terminal."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import Annotated

import typer

from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.options import Answers
from kvctl.cli.output import Result

INTERVAL_S = 2.0

EveryOption = Annotated[
    float | None,
    typer.Option("--every", min=0.1, metavar="SECONDS", help="The interval of --watch (default: 2)."),
]


def watched(look: Callable[[], Result], every_s: float | None) -> Answers:
    """What `look` returns, until somebody ends it. A cluster that does not answer is something to see, too."""
    while True:
        try:
            answer = look()
        except CliError as failure:
            if failure.code is not ExitCode.UNAVAILABLE:
                raise
            answer = Result({"error": failure.message}, [failure.message])
        yield replace(answer, refreshes=True)
        time.sleep(every_s or INTERVAL_S)
