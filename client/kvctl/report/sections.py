"""HTML building blocks shared by the report's sections."""

from __future__ import annotations

import re
from collections.abc import Iterable

from markupsafe import Markup

from kvctl.cli.format import time_text
from kvctl.report import palette
from kvctl.report.markup import tag


def section(id_: str, title: str, lead: str, *children: str) -> Markup:
    """Render a section with a heading and an optional lead paragraph. `id_` is its navigation anchor."""
    heading = f"{id_}-heading"
    return tag(
        "section",
        tag("h2", title, id=heading),
        tag("p", lead, class_="lead") if lead else "",
        *children,
        id=id_,
        aria_labelledby=heading,
    )


def missing(message: str) -> Markup:
    """Render a paragraph that explains why data is missing."""
    return tag("p", message, class_="none")


def footnote(*children: str) -> Markup:
    """Render a paragraph of small print."""
    return tag("p", *children, class_="remark")


def prose(sentence: str) -> str:
    """Insert non-breaking spaces between numbers and their units."""
    return re.sub(r"(\d) (ms|s|min|h|d|%)(?!\w)", "\\1\u00a0\\2", sentence)


def at(unix_ms: int) -> Markup:
    """Render a timestamp as a <time> element."""
    return tag("time", time_text(unix_ms), datetime=time_text(unix_ms))


def chip(class_: str) -> Markup:
    """Render a small colour sample for a legend or a table row."""
    return tag("span", class_=f"chip {class_}", aria_hidden="true")


def stage_legend(stages: Iterable[str]) -> Markup:
    """Render a legend of stage colours. An empty name stands for all other stages."""
    entries = (tag("li", chip(palette.stage_class(stage)), stage or "other stages") for stage in stages)
    return tag("ul", *entries, class_="legend")
