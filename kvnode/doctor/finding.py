"""The result of a doctor check: a severity, what was found, and advice."""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import StrEnum
from typing import NamedTuple


class Severity(StrEnum):
    """The severity of a finding."""

    OK = "ok"
    WARNING = "warning"
    """The node works, but is slower or less safe than it could be."""
    PROBLEM = "problem"
    """The node cannot start, cannot reach its peers, or will fail."""
    SKIPPED = "skipped"
    """The check could not run. The finding gives the reason."""


class Finding(NamedTuple):
    """The result of one check. `found` describes the state, and `advice` says what to do or is empty."""

    name: str
    severity: Severity
    found: str
    advice: str = ""


def ok(name: str, found: str, advice: str = "") -> Finding:
    """Return a finding that needs no action."""
    return Finding(name, Severity.OK, found, advice)


def warning(name: str, found: str, advice: str) -> Finding:
    """Return a finding that needs attention although the node works."""
    return Finding(name, Severity.WARNING, found, advice)


def problem(name: str, found: str, advice: str) -> Finding:
    """Return a finding that keeps the node from working."""
    return Finding(name, Severity.PROBLEM, found, advice)


def problem_from_error(name: str, message: str, separator: str = "[.;] ") -> Finding:
    """Return the problem for an error message, whose advice follows the first match of `separator`."""
    found, *advice = re.split(separator, message, maxsplit=1)
    return problem(name, found, "".join(part[:1].upper() + part[1:] for part in advice))


def skipped(name: str, found: str, advice: str = "") -> Finding:
    """Return a finding for a check that could not run, with the reason in `found`."""
    return Finding(name, Severity.SKIPPED, found, advice)


def run_check(name: str, run: Callable[..., list[Finding]], *arguments: object) -> list[Finding]:
    """Run a check, and report an unexpected exception as a skipped finding so that other checks still run."""
    try:
        return run(*arguments)
    except Exception as error:
        advice = "If this is a disk error, see the kernel log (`dmesg`)"
        return [skipped(name, f"the check failed: {error!r}", advice)]


def format_size(size_bytes: float) -> str:
    """Format a size for display, such as "64 MiB"."""
    units = ["bytes", "KiB", "MiB", "GiB", "TiB"]
    while size_bytes >= 1024 and len(units) > 1:
        size_bytes /= 1024
        del units[0]
    digits = 0 if size_bytes >= 100 or size_bytes == int(size_bytes) else 1
    return f"{size_bytes:.{digits}f} {units[0]}"
