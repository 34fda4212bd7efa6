"""Converts GitHub's Markdown, in which the pages are written, to the dialect of Python-Markdown.

A CommonMark parser finds the blocks, and only the lines that the two dialects read differently are changed.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from markdown_it import MarkdownIt

GITHUB = MarkdownIt("commonmark").enable("table")
_MARKER = re.compile(r" *([-*+]|\d+[.)]) +")
_CODE_SPAN = r"(?P<ticks>`+).+?(?P=ticks)"
_CODE_SPAN_OR_LINK = re.compile(rf"{_CODE_SPAN}|\]\((?P<target>[^)\s]+)", re.DOTALL)
_NEED_BLANK_LINE = ("bullet_list_open", "ordered_list_open", "table_open")


def convert(text: str, rewrite_link: Callable[[str], str]) -> str:
    """Return the text for Python-Markdown, with the target of each link replaced by `rewrite_link`."""
    lines = text.split("\n")
    indents = [0] * len(lines)
    blank_before: set[int] = set()
    link_lines: set[tuple[int, int]] = set()
    for token in GITHUB.parse(text):
        if token.map is None:
            continue
        start, end = token.map
        if token.type == "fence":
            # The words after the language are instructions for the tests, such as "exit=8".
            lines[start] = re.sub(r"(```+\S+) .*", r"\1", lines[start])
        elif token.type == "list_item_open" and (marker := _MARKER.match(lines[start])):
            # Python-Markdown needs four spaces for each level, whatever the width of the marker.
            for number in range(start + 1, end):
                indents[number] += 4 - len(marker[0].lstrip())
            if "" in lines[start:end]:
                blank_before.add(end)
        elif token.type in _NEED_BLANK_LINE and token.level == 0:
            blank_before.add(start)
        elif token.type == "tr_open":
            # GitHub needs a backslash before a pipe even in code, and Python-Markdown would show it.
            lines[start] = re.sub(_CODE_SPAN, lambda code: code[0].replace(r"\|", "|"), lines[start])
        elif token.type == "inline":
            link_lines.add((start, end))

    def replace(match: re.Match[str]) -> str:
        return f"]({rewrite_link(match['target'])}" if match["target"] else match[0]

    for start, end in sorted(link_lines):
        lines[start:end] = _CODE_SPAN_OR_LINK.sub(replace, "\n".join(lines[start:end])).split("\n")
    converted = []
    for number, line in enumerate(lines):
        if number in blank_before and number > 0 and line and lines[number - 1]:
            converted.append("")
        converted.append(line and " " * indents[number] + line)
    return "\n".join(converted)
