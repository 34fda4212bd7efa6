"""Checks a stored history: `python -m tests.nemesis.check FILE`."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Sequence
from pathlib import Path

from .checker import check_history
from .record import History, load
from .summary import summary
from .workload import Failure

FAILURES_SHOWN_MAX = 5


def format_report(history: History, failures: Sequence[Failure], locations: str) -> str:
    """Return the final report of a run. `locations` says where its files are."""
    lines = [summary(history)]
    if not failures:
        return "\n".join([*lines, f"PASSED ({locations})"])
    lines.append(f"FAILED: {len(failures)} failures (seed {history.header.get('seed')})")
    for failure in failures[:FAILURES_SHOWN_MAX]:
        lines.append(str(failure)[:6000])
    if len(failures) > FAILURES_SHOWN_MAX:
        lines.append(f"... and {len(failures) - FAILURES_SHOWN_MAX} more")
    return "\n".join([*lines, locations])


def main(arguments: Sequence[str] | None = None) -> int:
    """Check the file. Return 0 if it passes, 1 if it fails, and 2 if it is not a valid history."""
    parser = argparse.ArgumentParser(prog="python -m tests.nemesis.check", description=__doc__)
    parser.add_argument("file", type=Path)
    path = parser.parse_args(arguments).file
    try:
        with path.open() as file:
            history = load(file)
    except (OSError, ValueError) as error:
        print(f"{path}: {error}", file=sys.stderr)
        return 2
    failures = check_history(history)
    print(format_report(history, failures, f"history: {path}"))
    return 1 if failures else 0


if __name__ == "__main__":
    sys.exit(main())
