"""Entry point of `kvctl` and `python -m kvctl`."""

from __future__ import annotations

import sys

from kvctl.cli.errors import not_installed


def main() -> None:
    """Run kvctl, or explain how to install the `cli` extra if one of its dependencies is missing."""
    try:
        from kvctl.app import main as run
    except ModuleNotFoundError as error:
        failure = not_installed(error)
        if failure is None:
            raise
        failure.print(as_json=False)
        sys.exit(int(failure.code))
    run()


if __name__ == "__main__":
    main()
