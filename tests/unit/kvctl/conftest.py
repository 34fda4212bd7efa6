"""Provides the `run` fixture to the unit tests of kvctl."""

from tests.support.kvctl_runner import run

__all__ = ["run"]
