"""Finds an existing test that kills each named mutant, and saves it in tests/seeds/directed.txt."""

from __future__ import annotations

import argparse
import subprocess
import sys
from collections.abc import Sequence

from . import directed
from .catalog import find
from .mutant import ROOT, Mutant


def likely_places(mutant: Mutant) -> list[str]:
    """Return the paths of the tests that are closest to the mutant's modules, with the fastest first."""
    packages = [module.removeprefix("kvnode.").split(".")[:-1] for module in mutant.modules()]
    places = [
        *(f"tests/unit/{'/'.join(package)}" for package in packages if package),
        "tests/golden/test_scripts.py",
        *(f"tests/sim/directed/{package[0]}" for package in packages if package),
    ]
    return [place for place in dict.fromkeys(places) if (ROOT / place).exists()]


def killing_test(name: str, places: Sequence[str]) -> str:
    """Return the id of a test that fails alone with the mutant and passes without it, or ""."""
    for place in places:
        print(f"{name}: trying {place}", flush=True)
        process = directed.run(name, place)
        if process.returncode == 0:
            test = process.stdout.splitlines()[-1]
            unchanged = subprocess.run([sys.executable, "-m", "pytest", "-qq", test], cwd=ROOT, check=False)
            if unchanged.returncode == 0 and (test == place or directed.run(name, test).returncode == 0):
                return test
    return ""


def main(words: Sequence[str]) -> int:
    """Search for each mutant of the command line, and return 1 if one of them has no test."""
    parser = argparse.ArgumentParser(prog="python -m tests.sim.mutants.search", description=__doc__)
    parser.add_argument("names", nargs="+", metavar="NAME")
    parser.add_argument("--in", dest="places", nargs="+", metavar="PATH", help="try these tests instead")
    arguments = parser.parse_args(words)
    try:
        mutants = [find(name) for name in arguments.names]
    except KeyError as error:
        parser.error(error.args[0])
    status = 0
    for mutant in mutants:
        if test := killing_test(mutant.name, arguments.places or likely_places(mutant)):
            directed.save(mutant.name, test)
            print(f"{mutant.name}: saved {test}")
        else:
            print(f"{mutant.name}: no test kills it; name other tests with --in, or write one")
            status = 1
    return status


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
