"""Runs groups of tests, and prints one summary. Without arguments, it runs the groups of `make test`."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Sequence

from tools.ci.catalog import FAST, NEVER_RUN, REMAINING
from tools.ci.group import Group, changed_files, for_commit, turn_of, with_needs
from tools.ci.results import Results
from tools.ci.runner import Runner
from tools.wheels import BUILD, ROOT

GROUPS = (*FAST, *REMAINING)
EXTEND_UNTIL_S = 45 * 60
"""No complete optional group begins after this time. The longest takes 25 minutes, and CI allows 90."""


def main() -> int:
    """Run the groups that the command line selects, and return the exit code."""
    options = _parse_arguments()
    complete: list[Group] = []
    if options.remaining == "commit":
        selected, complete = for_commit(
            REMAINING, changed_files(ROOT, os.environ.get("CI_BASE")), turn_of(ROOT)
        )
    elif options.remaining == "all":
        selected = list(REMAINING)
    else:
        selected = with_needs(GROUPS, options.groups) or list(FAST)
    results = Results(BUILD / "test-results")
    # This variable would pass the arguments of the calling make to every make that a group starts.
    os.environ.pop("MAKEFLAGS", None)
    runner = Runner(ROOT, results)
    asyncio.run(_run_until_interrupted(runner, selected, complete))
    selected = [runner.extended.get(group.name, group) for group in selected]
    reported = [*FAST, *selected] if options.remaining else selected
    failed = [group for group in reported if results.outcomes(group)["failed"]]
    for group in failed:
        if output := results.log_tail(group):
            print(f"\n---- The end of {results.log_path(group).relative_to(ROOT)}\n{output}")
    location = f"The logs and the JUnit XML files are in {results.directory.relative_to(ROOT)}."
    print(f"\n{results.summary(reported, [*omissions(reported), location])}")
    return 1 if failed else 0


def omissions(reported: Sequence[Group]) -> list[str]:
    """Return the sentences that name what a run has left out."""
    names = {group.name for group in reported}
    if absent := [group.name for group in GROUPS if group.name not in names]:
        return [f"Not run: {', '.join(absent)}. `make test-all` runs them."]
    if reduced := [group.name for group in reported if group.command == group.smoke]:
        return [f"Not run beyond a smoke test: {', '.join(reduced)}. `make test-all` runs them.", NEVER_RUN]
    return [NEVER_RUN]


def _parse_arguments() -> argparse.Namespace:
    names = [group.name for group in GROUPS]
    parser = argparse.ArgumentParser(prog="python -m tools.ci", description=__doc__)
    choice = parser.add_mutually_exclusive_group()
    choice.add_argument("groups", nargs="*", default=[], help=f"run these completely: {', '.join(names)}")
    choice.add_argument(
        "--remaining",
        choices=("commit", "all"),
        help="continue after `make test`, with the other tests that this commit needs, or with all of them",
    )
    options = parser.parse_args()
    if unknown := [name for name in options.groups if name not in names]:
        parser.error(f"there is no group {unknown[0]}; the groups are {', '.join(names)}")
    return options


async def _run_until_interrupted(runner: Runner, groups: Sequence[Group], complete: Sequence[Group]) -> None:
    async def run() -> None:
        await runner.run(groups)
        await runner.extend(complete, EXTEND_UNTIL_S)

    task = asyncio.create_task(run())
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signum == signal.SIGINT or signal.getsignal(signum) != signal.SIG_IGN:  # This honors nohup.
            asyncio.get_running_loop().add_signal_handler(signum, task.cancel)
    try:
        await task
    except asyncio.CancelledError:
        print("The run was interrupted. Groups that had not ended count as failed.")


if __name__ == "__main__":
    sys.exit(main())
