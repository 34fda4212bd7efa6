"""Runs groups of tests, and prints one summary. Without arguments, it runs the groups of `make test`."""

from __future__ import annotations

import argparse
import asyncio
import os
import signal
import sys
from collections.abc import Sequence

from tools.ci.catalog import FAST, NEVER_RUN, REMAINING
from tools.ci.group import Group, changed_files, for_turn, is_affected, turn_of, with_needs
from tools.ci.results import Results
from tools.ci.runner import Runner
from tools.wheels import BUILD, ROOT

GROUPS = (*FAST, *REMAINING)


def main() -> int:
    """Run the groups that the command line selects, and return the exit code."""
    options = _parse_arguments()
    if options.remaining == "commit":
        selected = for_turn(REMAINING, turn_of(ROOT))
    elif options.remaining == "all":
        selected = list(REMAINING)
    else:
        selected = with_needs(GROUPS, options.groups) or list(FAST)
    results = Results(BUILD / "test-results")
    # This variable would pass the arguments of the calling make to every make that a group starts.
    os.environ.pop("MAKEFLAGS", None)
    asyncio.run(_run_until_interrupted(Runner(ROOT, results), selected))
    reported = [*FAST, *selected] if options.remaining else selected
    failed = [group for group in reported if results.outcomes(group)["failed"]]
    for group in failed:
        if output := results.log_tail(group):
            print(f"\n---- The end of {results.log_path(group).relative_to(ROOT)}\n{output}")
    location = f"The logs and the JUnit XML files are in {results.directory.relative_to(ROOT)}."
    changed = changed_files(ROOT, os.environ.get("CI_BASE")) if options.remaining == "commit" else []
    print(f"\n{results.summary(reported, [*omissions(reported, changed), location])}")
    return 1 if failed else 0


def omissions(reported: Sequence[Group], changed: Sequence[str] | None) -> list[str]:
    """Return the sentences that name what a run has left out. `changed` is None if it is unknown."""
    names = {group.name for group in reported}
    if absent := [group.name for group in GROUPS if group.name not in names]:
        return [f"Not run: {', '.join(absent)}. `make test-all` runs them."]
    notes = []
    complete = {group.command for group in GROUPS}
    reduced = [group for group in reported if group.command not in complete]
    if reduced:
        listed = ", ".join(group.name for group in reduced)
        notes.append(f"Not run completely: {listed}. `make test-all` runs them.")
    if affected := " ".join(group.name for group in reduced if is_affected(group, changed)):
        reason = "Git cannot list the changes" if changed is None else "Some of their own files have changed"
        notes.append(f'{reason}, so run `make test ONLY="{affected}"`.')
    return [*notes, NEVER_RUN]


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


async def _run_until_interrupted(runner: Runner, groups: Sequence[Group]) -> None:
    task = asyncio.create_task(runner.run(groups))
    for signum in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if signum == signal.SIGINT or signal.getsignal(signum) != signal.SIG_IGN:  # This honors nohup.
            asyncio.get_running_loop().add_signal_handler(signum, task.cancel)
    try:
        await task
    except asyncio.CancelledError:
        print("The run was interrupted. Groups that had not ended count as failed.")


if __name__ == "__main__":
    sys.exit(main())
