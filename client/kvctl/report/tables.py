"""Renders HTML tables that scroll horizontally in narrow windows."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from markupsafe import Markup

from kvctl.report.markup import tag

NUMERIC = "num"


def table(
    headers: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    caption: str,
    numeric: str = "",
    class_: str = "",
) -> Markup:
    """Render a table.

    `numeric` lists the headers of right-aligned columns, separated by "|". `caption` is for screen readers.
    """
    right = set(numeric.split("|"))
    classes = [NUMERIC if header in right else None for header in headers]
    head = tag(
        "tr",
        *(
            tag("th", header, scope="col", class_=cell_class)
            for header, cell_class in zip(headers, classes, strict=True)
        ),
    )
    body = [
        tag(
            "tr", *(tag("td", cell, class_=cell_class) for cell, cell_class in zip(row, classes, strict=True))
        )
        for row in rows
    ]
    element = tag(
        "table",
        tag("caption", caption, class_="unseen"),
        tag("thead", head),
        tag("tbody", *body),
        class_=class_ or None,
    )
    return tag("div", element, class_="scroll", tabindex=0, role="region", aria_label=caption)
