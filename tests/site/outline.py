"""Reduces the HTML of a page to its structure and its text."""

from __future__ import annotations

import re
from html.parser import HTMLParser
from pathlib import Path

HEADINGS = ("h1", "h2", "h3", "h4", "h5", "h6")
STRUCTURE = (*HEADINGS, "ul", "ol", "li", "table", "tr", "td", "pre", "blockquote", "em", "strong")


class Outline(HTMLParser):
    """The words of a page between its structural tags."""

    def __init__(self, html: str) -> None:
        super().__init__()
        self._parts: list[str] = []
        self.feed(re.sub(r'<a class="headerlink".*?</a>', "", html))
        self.words = "".join(self._parts).split()

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        if tag in STRUCTURE:
            self._parts.append(f" <{tag}> ")
        elif tag in ("p", "br"):
            self.handle_data(" ")

    def handle_endtag(self, tag: str) -> None:
        if tag in STRUCTURE:
            self._parts.append(f" </{tag}> ")

    def handle_data(self, data: str) -> None:
        self._parts.append(data)


def outline_of(page: Path) -> Outline:
    """Return the outline of a page of the site, without the navigation around it."""
    html = page.read_text(encoding="utf-8")
    return Outline(html[html.index("<article") : html.rindex("</article>")])
