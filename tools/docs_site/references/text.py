"""Formats text from the code as Markdown."""

from __future__ import annotations

import ast
import html
import inspect
import itertools
import re
from collections.abc import Iterable, Sequence
from typing import Any

_TOKEN = re.compile(r"`[^`]+`|(?<![\w-])--[a-z][\w.-]*\w|[<>&*\[\]{}\\]|__")


def prose(text: str) -> str:
    """Escape plain text for Markdown. Text in backticks, and options such as --wait, become code."""

    def replace(match: re.Match[str]) -> str:
        token = match[0]
        if token.startswith("`"):
            return token
        if token.startswith("--"):
            return f"`{token}`"
        return html.escape(token) if token in "<>&" else "".join(f"\\{character}" for character in token)

    return _TOKEN.sub(replace, text)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table whose cells are Markdown, or an empty string if there are no rows."""
    lines = [" | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in row) for row in rows]
    if not lines:
        return ""
    return "\n".join(
        f"| {line} |" for line in (" | ".join(header), " | ".join("---" for _ in header), *lines)
    )


def blocks(*parts: str) -> str:
    """Join the parts that are not empty with blank lines."""
    return "\n\n".join(filter(None, parts))


def attribute_docstrings(owner: Any) -> dict[str, str]:
    """Return the docstrings that follow the assignments in a class or module, which Python does not keep."""
    tree = ast.parse(inspect.getsource(owner))
    body = tree.body[0].body if inspect.isclass(owner) else tree.body
    found = {}
    for statement, following in itertools.pairwise(body):
        match statement, following:
            case (
                ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)),
                ast.Expr(ast.Constant(str(docstring))),
            ):
                found[name] = inspect.cleandoc(docstring)
    return found
