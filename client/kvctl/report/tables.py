"""Renders HTML tables that scroll horizontally in narrow windows."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from markupsafe import Markup

from kvctl.report.markup import tag


def table(
    headers: Sequence[str],
    rows: Iterable[Sequence[str]],
    *,
    caption: str,
    numeric: Collection[str] = (),
    class_: str = "",
) -> Markup:
    """Render a table.

    `numeric` lists the headers of right-aligned columns. `caption` is for screen readers.
    """
    classes = ["num" if header in numeric else None for header in headers]

    def row(element: str, cells: Sequence[str], **attributes: str) -> Markup:
        columns = zip(cells, classes, strict=True)
        return tag("tr", *(tag(element, cell, **attributes, class_=style) for cell, style in columns))

    head = tag("thead", row("th", headers, scope="col"))
    body = tag("tbody", *(row("td", cells) for cells in rows))
    element = tag("table", tag("caption", caption, class_="unseen"), head, body, class_=class_ or None)
    return tag("div", element, class_="scroll", tabindex=0, role="region", aria_label=caption)
