"""Tests that the report's markup helpers escape all data."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st
from markupsafe import Markup

from kvctl.cli.errors import printable
from kvctl.report.markup import join, number, percent, tag, text, tip
from tests.support.reports import ParsedPage


@given(st.text(), st.text())
def test_tag_escapes_any_text(content: str, attribute: str) -> None:
    """The text parses back unchanged, except that control characters are made visible."""
    parsed = ParsedPage(tag("p", content, title=attribute))
    assert [element.name for element in parsed.elements] == ["p"]
    assert parsed.elements[0].text == printable(content, keep="\n\t")
    assert parsed.elements[0].attributes == {"title": printable(attribute, keep="\n\t")}


def test_tag_does_not_escape_markup() -> None:
    assert tag("p", tag("b", "<i>"), "&") == "<p><b>&lt;i&gt;</b>&amp;</p>"
    assert join([Markup("<b>"), "<b>"], " & ") == "<b> &amp; &lt;b&gt;"
    assert text(Markup("<hr>")) == "<hr>"


def test_tag_converts_keyword_arguments_to_attributes() -> None:
    """A trailing underscore is dropped and others become hyphens. None and False omit the attribute."""
    made = tag("div", class_="a", data_tip="b", hidden=True, id=None, open=False, tabindex=0)
    assert made == '<div class="a" data-tip="b" hidden tabindex="0"></div>'


def test_void_elements_have_no_end_tag() -> None:
    assert tag("meta", charset="utf-8") == '<meta charset="utf-8">'
    assert tag("rect", x="1") == '<rect x="1"/>'


def test_numbers_have_at_most_two_decimals() -> None:
    """Short coordinates keep the page small."""
    assert [number(one) for one in (0, 1, 1.5, 1 / 3, 1e-9, 120)] == ["0", "1", "1.5", "0.33", "0", "120"]
    assert tag("rect", x=1 / 3) == '<rect x="0.33"/>'
    assert percent(0.12345) == "12.35%"


def test_tip_escapes_separators_in_cells() -> None:
    assert tip("a\nb", [("s-fsync", "x\ty", "1 ms")]) == "a\\nb\ns-fsync\tx\\ty\t1 ms"
