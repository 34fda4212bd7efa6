"""Decides whether a failed simulation kills a mutant.

Only a violated invariant counts. A harness failure or a programming error in the mutant invalidates the run.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

HARNESS = "the harness works"
PROGRAMMING_ERROR = re.compile(
    r"\b(Name|Attribute|Type|UnboundLocal|Import|ModuleNotFound|Syntax|Indentation)Error\b"
)
"""Matches the exceptions that a badly written mutant raises, which any test would detect."""

Violation = tuple[str, str]
"""The name of the violated rule, and the message."""


def killing_rule(violations: Sequence[Violation]) -> str:
    """Return the first violated rule, or an empty string if the run does not kill the mutant."""
    return "" if not violations or invalid_reason(violations) else violations[0][0]


def invalid_reason(violations: Sequence[Violation]) -> str:
    """Return the violation that invalidates the run, or an empty string if the run is valid."""
    for rule, message in violations:
        if rule == HARNESS or PROGRAMMING_ERROR.search(message):
            return f"{rule}: {message}"
    return ""
