"""Runs directed tests with a mutant. Unlike a seed, such a test does not depend on the random schedule.

`python -m tests.sim.mutants.directed NAME TEST...` exits with status 0 if one of the tests kills the mutant.
It stops at the first failure, so passing a directory finds a test for `tests/seeds/directed.txt`.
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


def kills(name: str, test: str) -> bool:
    """Run the test with the mutant in a new process, print the result, and return True for a kill."""
    command = [sys.executable, "-m", __name__, name, test]
    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    if process.returncode == 0:
        print(f"{name} killed by {test}", flush=True)
        return True
    print(process.stdout[-2000:], process.stderr[-2000:])
    print(f"FAILED: {test} does not kill {name}; repair it, or name another in {FILE.relative_to(ROOT)}")
    return False


class _Verdict:
    """A pytest plugin that records whether the body of a test failed, other than by a programming error."""

    is_killed = False

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Record the result of one phase of a test."""
        if report.when == "call" and report.failed and not PROGRAMMING_ERROR.search(report.longreprtext):
            self.is_killed = True


def main(name: str, *tests: str) -> int:
    """Run the tests with the named mutant, and return the exit status."""
    hook = ImportHook(find(name))
    verdict = _Verdict()
    # If a build has left kvnode.egg-info, pytest would rewrite the product's modules and bypass the hook.
    pytest.main(["-qx", "--tb=short", "--assert=plain", "-p", "no:cacheprovider", *tests], plugins=[verdict])
    return 0 if verdict.is_killed and hook.loaded else 1


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
