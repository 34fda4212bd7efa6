"""Which playground was started last: the default of later commands."""

from __future__ import annotations

import errno
import json
import os
from pathlib import Path


def playground_endpoints(directory: Path) -> list[str]:
    """The addresses of a playground's nodes. Raises PlaygroundError."""
    from kvctl.playground.files import PlaygroundFiles

    return [node.address for node in PlaygroundFiles(directory.resolve()).load().nodes.values()]


def state_directory() -> Path:
    """Where kvctl remembers things between two calls (XDG base directories). Raises FileNotFoundError where nobody is at home:
    a container's user may have neither HOME nor an entry in passwd.
    """
    try:
        return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "kvctl"
    except RuntimeError:
        raise FileNotFoundError(errno.ENOENT, "no such directory", "the home directory") from None


def last_playground() -> Path | None:
    """The directory of the playground last started, if it still is one."""
    try:
        directory = Path(json.loads((state_directory() / "last-playground.json").read_text())["directory"])
    except (OSError, ValueError, KeyError, TypeError):
        return None
    return directory if os.path.isfile(directory / "cluster.json") else None


def remember_playground(directory: Path) -> bool:
    """Make a playground the default of later commands. Returns whether that was possible; it is a convenience."""
    try:
        state_directory().mkdir(parents=True, exist_ok=True)
        (state_directory() / "last-playground.json").write_text(
            json.dumps({"directory": str(directory)}) + "\n"
        )
    except OSError:
        return False
    return True


def forget_playground(directory: Path) -> None:
    """The playground is gone: it is nobody's default any more."""
    try:
        path = state_directory() / "last-playground.json"
        if json.loads(path.read_text())["directory"] == str(directory):
            path.unlink()
    except (OSError, ValueError, KeyError, TypeError):
        pass


def directory_of(given: Path | None) -> Path:
    """--dir, else the playground last started, else a directory of kvctl's own. Raises PlaygroundError where there is none."""
    from kvctl.playground.files import PlaygroundError

    try:
        return given or last_playground() or state_directory() / "playground"
    except FileNotFoundError:
        raise PlaygroundError(
            "there is no home directory for the playground", hint="name a directory: --dir DIR"
        ) from None
