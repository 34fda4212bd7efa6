"""Runs directed tests with a mutant. Unlike a seed, such a test does not depend on the random schedule.

`python -m tests.sim.mutants.directed NAME TEST...` exits with status 0 if one of the tests kills the mutant.
It stops at the first failure, and prints the id of that test in its last line.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from .catalog import find
from .mutant import ROOT, ImportHook
from .verdict import PROGRAMMING_ERROR

FILE = ROOT / "tests" / "seeds" / "directed.txt"


def load() -> dict[str, str]:
    """Return the pytest ids of the directed tests by mutant name."""
    lines = FILE.read_text().splitlines()
    return dict(line.split(maxsplit=1) for line in lines if line and not line.startswith("#"))


def save(name: str, test: str) -> None:
    """Make `test` the directed test of the named mutant."""
    comments = [line for line in FILE.read_text().splitlines() if line.startswith("#")]
    entries = [" ".join(entry) for entry in sorted((load() | {name: test}).items())]
    FILE.write_text("\n".join([*comments, *entries, ""]))


def run(name: str, test: str) -> subprocess.CompletedProcess[str]:
    """Run a test, file or directory with the mutant in a new process."""
    command = [sys.executable, "-m", __name__, name, test]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def kills(name: str, test: str) -> bool:
    """Run the test with the mutant in a new process, print the result, and return True for a kill."""
    process = run(name, test)
    if process.returncode == 0:
        print(f"{name} killed by {test}", flush=True)
        return True
    print(process.stdout[-2000:], process.stderr[-2000:])
    print(f"FAILED: {test} does not kill {name}; repair it, or name another in {FILE.relative_to(ROOT)}")
    return False


class _Verdict:
    """A pytest plugin that records whether the body of a test failed, other than by a programming error."""

    killed_by = ""

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record the result of one phase of a test."""
        if report.when == "call" and report.failed and not PROGRAMMING_ERROR.search(report.longreprtext):
            self.killed_by = report.nodeid


def main(name: str, *tests: str) -> int:
    """Run the tests with the named mutant, and return the exit status."""
    hook = ImportHook(find(name))
    verdict = _Verdict()
    # If a build has left kvnode.egg-info, pytest would rewrite the product's modules and bypass the hook.
    pytest.main(["-qx", "--tb=short", "--assert=plain", "-p", "no:cacheprovider", *tests], plugins=[verdict])
    print(verdict.killed_by)
    return 0 if verdict.killed_by and hook.loaded else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
