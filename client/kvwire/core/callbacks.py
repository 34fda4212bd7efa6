"""Placeholders for callbacks that are not set, or that a closed connection has dropped."""

from __future__ import annotations

from typing import NoReturn


def noop(*_: object) -> None:
    """Do nothing."""


def released(*_: object) -> NoReturn:
    """Raise an error. This replaces the callbacks that only the parser uses, after `Connection.release`."""
    raise RuntimeError("the connection is closed")
