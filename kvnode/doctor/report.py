"""Formats the doctor's findings as a table or as JSON.

Findings can contain text from other hosts, so control characters are escaped before they reach a terminal.
"""

from __future__ import annotations

import json
import os
import shutil
import textwrap
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TextIO

from kvnode.doctor.finding import Finding, Severity

_COLOURS = {Severity.OK: "32", Severity.WARNING: "33", Severity.PROBLEM: "31", Severity.SKIPPED: "2"}
WIDTH_MIN = 60


def show(findings: Sequence[Finding], title: str, output: TextIO) -> None:
    """Print the findings as a table with a summary line. On a terminal, wrap and colour it."""
    is_terminal = output.isatty()
    width = max(WIDTH_MIN, shutil.get_terminal_size().columns) if is_terminal else 0
    print("\n".join(lines(findings, title, width, is_terminal and "NO_COLOR" not in os.environ)), file=output)


def lines(
    findings: Sequence[Finding], title: str, width: int = 0, is_coloured: bool = False
) -> Iterator[str]:
    """Yield the lines of the table. A `width` of 0 disables wrapping."""
    names = max(len(finding.name) for finding in findings)
    severities = max(len(severity) for severity in Severity)
    indent = " " * (severities + 2 + names + 2)
    for finding in findings:
        severity = finding.severity.ljust(severities)
        if is_coloured:
            severity = f"\x1b[{_COLOURS[finding.severity]}m{severity}\x1b[0m"
        first, *more = _wrapped(finding.found, width - len(indent) if width else 0)
        yield f"{severity}  {finding.name.ljust(names)}  {first}"
        yield from (indent + line for line in more)
        advice = f"→ {finding.advice}" if finding.advice else ""
        yield from (indent + line for line in _wrapped(advice, width - len(indent) if width else 0) if line)
    yield ""
    yield summary(findings, title)


def summary(findings: Sequence[Finding], title: str) -> str:
    """Return the summary line, such as "n1: 1 problem, 2 warnings, 12 ok"."""
    counts = Counter(finding.severity for finding in findings)
    words = {Severity.PROBLEM: ("problem", "problems"), Severity.WARNING: ("warning", "warnings")}
    parts = [f"{counts[severity]} {forms[counts[severity] != 1]}" for severity, forms in words.items()]
    parts.append(f"{counts[Severity.OK]} ok")
    if counts[Severity.SKIPPED]:
        parts.append(f"{counts[Severity.SKIPPED]} skipped")
    return f"{title}: {', '.join(parts)}"


def as_json(findings: Sequence[Finding], **about: str) -> str:
    """Return a JSON object with the fields in `about`, the counts, and all findings in order."""
    counts = Counter(finding.severity for finding in findings)
    totals = {"problems": counts[Severity.PROBLEM], "warnings": counts[Severity.WARNING]}
    return json.dumps({**about, **totals, "findings": [finding._asdict() for finding in findings]}, indent=2)


def _wrapped(text: str, width: int) -> list[str]:
    text = printable(text)
    return textwrap.wrap(text, max(20, width), break_on_hyphens=False) or [""] if width else [text]


def printable(text: str) -> str:
    """Replace control characters with escape sequences."""
    return "".join(char if char.isprintable() else char.encode("unicode_escape").decode() for char in text)
