"""Remembers the most recently started playground, which later commands use by default."""

from __future__ import annotations

import errno
import json
import os
from contextlib import suppress
from pathlib import Path


def playground_endpoints(directory: Path) -> list[str]:
    """Return the addresses of a playground's nodes. Raise PlaygroundError if it cannot be loaded."""
    from kvctl.playground.files import PlaygroundFiles

    return [node.address for node in PlaygroundFiles(directory.resolve()).load().nodes.values()]


def state_directory() -> Path:
    """Return the XDG state directory in which kvctl keeps data between invocations.

    Raises:
        FileNotFoundError: There is no home directory. A container's user may have neither HOME nor an entry
            in /etc/passwd.
    """
    try:
        return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "kvctl"
    except RuntimeError:
        raise FileNotFoundError(errno.ENOENT, "no such directory", "the home directory") from None


def _marker_path() -> Path:
    return state_directory() / "last-playground.json"


def _remembered() -> Path | None:
    try:
        return Path(json.loads(_marker_path().read_text())["directory"])
    except OSError, ValueError, KeyError, TypeError:
        return None


def last_playground() -> Path | None:
    """Return the directory of the most recently started playground, or None if it no longer exists."""
    directory = _remembered()
    return directory if directory and os.path.isfile(directory / "cluster.json") else None


def remember_playground(directory: Path) -> bool:
    """Make a playground the default for later commands. Return False if that could not be saved."""
    try:
        state_directory().mkdir(parents=True, exist_ok=True)
        _marker_path().write_text(json.dumps({"directory": str(directory)}) + "\n")
    except OSError:
        return False
    return True


def forget_playground(directory: Path) -> None:
    """Clear the default playground if it is `directory`."""
    if _remembered() == directory:
        with suppress(OSError):
            _marker_path().unlink()


def directory_of(given: Path | None) -> Path:
    """Return `given` (--dir), or else the most recently started playground, or else the default directory.

    Raises:
        PlaygroundError: The default directory is needed, but there is no home directory.
    """
    from kvctl.playground.files import PlaygroundError

    try:
        return given or last_playground() or state_directory() / "playground"
    except FileNotFoundError:
        raise PlaygroundError(
            "cannot choose a directory for the playground: there is no home directory",
            hint="specify a directory with --dir DIR",
        ) from None
