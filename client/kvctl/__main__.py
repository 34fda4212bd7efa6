"""Entry point of `kvctl` and `python -m kvctl`."""

from __future__ import annotations

import gc
import sys

from kvctl.cli.errors import not_installed

ALLOCATIONS_BEFORE_FIRST_COLLECTION = 100_000
"""Slightly more than the number of objects that the imports of a command with the SDK create."""


def postpone_first_collection() -> None:
    """Keep the garbage collector from running during the imports, which create almost no garbage.

    Commands import modules while they run, so the first collection itself restores the usual thresholds.
    """
    thresholds = gc.get_threshold()

    def restore(phase: str, info: dict[str, int]) -> None:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(restore)

    gc.callbacks.append(restore)
    gc.set_threshold(ALLOCATIONS_BEFORE_FIRST_COLLECTION)


def main() -> None:
    """Run kvctl, or explain how to install the `cli` extra if one of its dependencies is missing."""
    postpone_first_collection()
    try:
        from kvctl.app import main as run
    except ModuleNotFoundError as error:
        failure = not_installed(error)
        if failure is None:
            raise
        failure.print(as_json=False)
        sys.exit(int(failure.code))
    try:
        run()
    finally:
        gc.freeze()  # Otherwise the interpreter spends its exit on collecting the imported modules.


if __name__ == "__main__":
    main()
