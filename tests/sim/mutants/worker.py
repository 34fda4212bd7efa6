"""A worker process that runs seeds with one mutant.

Start it with `python -m tests.sim.mutants.worker NAME`, where the name `-` selects the unchanged product. It
reads lines of the form "scenario seed" from standard input and answers each with a line of JSON. It imports
the product only after the mutant's hook is installed.
"""

from __future__ import annotations

import gc
import json
import sys

from .catalog import find
from .mutant import ImportHook

VIOLATIONS_MAX = 20
MESSAGE_MAX = 1500


def main(name: str) -> None:
    """Run the requested seeds until standard input ends."""
    hook = None if name == "-" else ImportHook(find(name))
    from tests.sim.simulation import simulate

    if hook is not None:
        hook.check()
    # Collect garbage as rarely as tests/conftest.py does, to save CPU time.
    gc.freeze()
    gc.set_threshold(100_000, 20, 50)
    for line in sys.stdin:
        scenario, seed = line.split()
        result = simulate(seed, scenario, tail=0)
        found = [
            (violation.rule, violation.message[:MESSAGE_MAX])
            for violation in result.violations[:VIOLATIONS_MAX]
        ]
        print(json.dumps({"violations": found, "real_s": result.real_s}), flush=True)


if __name__ == "__main__":
    main(sys.argv[1])
