"""Formats text from the code as Markdown that also reads well in a terminal."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable

WIDTH = 110
_TOKEN = re.compile(r"`[^`]+`|(?<![\w-])--[a-z][\w.-]*\w|<(?=[A-Za-z/])|\*(?! )|(?<! )\*|\\|__")
_UNBREAKABLE = re.compile(r"`[^`]+`| (?=[-+*#>=|]|\d+[.)](?: |$))")
"""Matches code, and a space before a word that would begin a list, a heading or a quote on a new line."""
_BLOCK = re.compile(
    r"(?P<list>(?:- .*\n(?: +.*\n)*)+)|(?P<code>(?: .*\n(?:\n+(?= ))?)+)|(?P<paragraph>(?:(?!- )\S.*\n)+)"
)


def prose(text: str) -> str:
    """Escape plain text for Markdown. Text in backticks, and options such as --wait, become code."""

    def replace(match: re.Match[str]) -> str:
        token = match[0]
        if token.startswith("`"):
            return token
        if token.startswith("--"):
            return f"`{token}`"
        return "&lt;" if token == "<" else "".join(f"\\{character}" for character in token)

    return _TOKEN.sub(replace, text)


def wrap(markdown: str, marker: str = "") -> str:
    """Return a paragraph in lines of `WIDTH` columns. With a `marker`, it is an item of a list."""
    text = _UNBREAKABLE.sub(lambda match: match[0].replace(" ", "\0"), " ".join(markdown.split()))
    lines = textwrap.fill(
        text,
        WIDTH,
        initial_indent=marker,
        subsequent_indent=" " * len(marker),
        break_long_words=False,
        break_on_hyphens=False,
    )
    return lines.replace("\0", " ")


def definitions(entries: Iterable[tuple[str, str]]) -> str:
    """Return a list of terms and their descriptions. Unlike the rows of a table, its items can be wrapped."""
    return "\n".join(wrap(f"{term}: {text}" if text.strip() else term, "- ") for term, text in entries)


def code(text: str, language: str = "text") -> str:
    """Return a code block."""
    return f"```{language}\n{textwrap.dedent(text).rstrip()}\n```"


def paragraphs(text: str) -> str:
    """Convert a docstring or a comment. Its indented lines are laid out by hand, so they become code."""
    parts = []
    for block in _BLOCK.finditer(text + "\n"):
        if block["list"]:
            parts.append("\n".join(wrap(prose(item), "- ") for item in re.split(r"(?m)^- ", block[0])[1:]))
        else:
            parts.append(code(block[0]) if block["code"] else wrap(prose(block[0])))
    return blocks(*parts)


def blocks(*parts: str) -> str:
    """Join the parts that are not empty with blank lines."""
    return "\n\n".join(filter(None, parts))


def link(heading: str, page: str = "") -> str:
    """Return a link to a heading, with the anchor that GitHub gives it."""
    anchor = re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")
    return f"[`{heading}`]({page}#{anchor})"
