"""Runs groups in their lanes, and shows their progress."""

from __future__ import annotations

import asyncio
import os
import re
import signal
import subprocess
import time
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from tools.ci.group import Group
from tools.ci.results import Results, minutes

PROGRESS_INTERVAL_S = 60.0
GROUP_TIMEOUT_S = 3600.0
"""A group that takes longer is stopped, so that a hang does not hide the groups behind it."""
CLEANUP_TIMEOUT_S = 60.0
"""The time that interrupted tests get to stop their nodes."""


class Runner:
    """Runs each group once. A failure stops only the groups that need the failed one."""

    def __init__(self, root: Path, results: Results, timeout_s: float = GROUP_TIMEOUT_S) -> None:
        self._root = root
        self._results = results
        self._timeout_s = timeout_s
        self._began = time.monotonic()
        self._lanes: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._tasks: dict[str, asyncio.Task[bool]] = {}
        self._running: list[Group] = []

    async def run(self, groups: Sequence[Group]) -> None:
        """Run the groups and record their results. Cancellation interrupts the running commands."""
        async with asyncio.TaskGroup() as tasks:
            for group in groups:
                self._results.clear(group)
                self._tasks[group.name] = tasks.create_task(self._run_group(group))
            while (await asyncio.wait(self._tasks.values(), timeout=PROGRESS_INTERVAL_S))[1]:
                self._print(f"running: {', '.join(map(self._progress, self._running))}")

    async def _run_group(self, group: Group) -> bool:
        async with self._lanes[group.lane]:
            failed = [name for name in group.needs if not await asyncio.shield(self._tasks[name])]
            began = time.monotonic()
            error = f"it needs {failed[0]}, which failed" if failed else await self._execute(group)
            seconds = time.monotonic() - began
        self._results.record(group, seconds, error)
        self._print(
            f"{group.name} FAILED: {error}" if error else f"{group.name} passed in {minutes(seconds)}"
        )
        return not error

    async def _execute(self, group: Group) -> str:
        """Run a group's command, and return why it failed, or "" if it succeeded."""
        self._print(f"{group.name} started")
        with self._results.log_path(group).open("w") as log:
            print(f"$ {group.command}", file=log, flush=True)
            process = await asyncio.create_subprocess_exec(
                *("bash", "-c", group.command),
                cwd=self._root,
                env={**os.environ, **group.variables, "JUNIT": str(self._results.report_path(group))},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )
        self._running.append(group)
        try:
            code = await asyncio.wait_for(process.wait(), self._timeout_s)
            return f"its exit code was {code}" if code else ""
        except TimeoutError:
            return f"it did not end within {self._timeout_s:.0f} s"
        finally:
            self._running.remove(group)
            if process.returncode is None:
                await _stop(process)

    def _progress(self, group: Group) -> str:
        return " ".join([group.name, *re.findall(r"\[ *(\d+%)\]", self._results.log_tail(group))[-1:]])

    def _print(self, text: str) -> None:
        print(f"[{minutes(time.monotonic() - self._began):>5}] {text}", flush=True)


async def _stop(process: asyncio.subprocess.Process) -> None:
    """Interrupt a command as Ctrl-C would, so that its fixtures clean up, and kill it if it does not end."""
    for signum in (signal.SIGINT, signal.SIGKILL):
        with suppress(ProcessLookupError, TimeoutError):
            os.killpg(process.pid, signum)
            await asyncio.wait_for(process.wait(), CLEANUP_TIMEOUT_S)
            return
