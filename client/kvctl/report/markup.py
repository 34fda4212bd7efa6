"""Builds HTML and SVG elements, escaping every string that is not already `Markup`.

Invariant: all data (keys, names, errors) passes through `tag` or `text`, which escape it and make control
characters visible. Only this package's own literals are wrapped in `Markup` directly.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from markupsafe import Markup, escape

from kvctl.cli.errors import printable

VOID = frozenset({"br", "col", "hr", "link", "meta"})
"""HTML elements that have no closing tag."""
SHAPES = frozenset({"circle", "line", "path", "rect"})
"""SVG elements that are written as self-closing tags."""


NOTHING = Markup("")


def text(value: str) -> Markup:
    """Escape `value`, unless it is already `Markup`."""
    return value if isinstance(value, Markup) else escape(printable(value, keep="\n\t"))


def join(parts: Iterable[str], between: str = "") -> Markup:
    """Join `parts` with the separator `between`, escaping any that are not `Markup`."""
    return text(between).join(text(part) for part in parts)


def tag(name: str, /, *children: str, **attributes: object) -> Markup:
    """Build an element.

    In attribute names, a trailing underscore is dropped (`class_`) and other underscores become hyphens
    (`data_tip`). A value of None or False omits the attribute, and True writes it without a value.
    """
    opening = f"<{name}{''.join(_attribute(key, value) for key, value in attributes.items())}"
    if name in SHAPES:
        return Markup(f"{opening}/>")
    if name in VOID:
        return Markup(f"{opening}>")
    return Markup(f"{opening}>{join(children)}</{name}>")


def _attribute(key: str, value: object) -> str:
    if value is None or value is False:
        return ""
    name = key.removesuffix("_").replace("_", "-")
    if value is True:
        return f" {name}"
    return f' {name}="{text(number(value) if isinstance(value, float) else str(value))}"'


def number(value: float) -> str:
    """Format a coordinate with at most two decimal places."""
    return f"{value:.2f}".rstrip("0").rstrip(".")


def percent(share: float) -> str:
    """Format a fraction as a percentage coordinate, which scales with the window without scaling text."""
    return f"{number(100 * share)}%"


def tip(title: str, lines: Iterable[Sequence[str]] = ()) -> str:
    """Encode a tooltip for the `data_tip` attribute. Each line is a colour class, a name and a value."""
    # `printable` escapes tabs and newlines, so data cannot contain the separators.
    rows = ["\t".join(printable(cell) for cell in line) for line in lines]
    return "\n".join([printable(title), *rows])
