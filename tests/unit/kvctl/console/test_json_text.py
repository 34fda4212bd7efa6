"""Tests that the console's JSON formatter changes nothing but whitespace."""

from __future__ import annotations

import json

import pytest

from kvctl.console.json_text import indented, syntax_error


def test_layout_is_that_of_the_standard_library() -> None:
    document = {"b": [1, {}, [], {"c": None}], 'a "{[,:': "x \\", "": [[True]]}
    assert indented(json.dumps(document).replace("[]", "[ ]"), 1000) == json.dumps(document, indent=2)


def test_numbers_names_and_escapes_stay_as_written() -> None:
    text = '{"b":1.10,"a":1E400,"a":-0,"\\u00e9":' + "9" * 5000 + "}"
    assert not syntax_error(text.encode())
    assert "".join((indented(text, 10_000) or "").split()) == text


@pytest.mark.parametrize(
    ("value", "reason"),
    [
        (b'{"a": 1\n"b"', "line 2, column 1"),
        (b"[NaN]", "NaN"),
        (b'"\xff"', "UTF-8"),
        (b"[" * 100_000, "deeply"),
    ],
    ids=["comma", "constant", "binary", "deep"],
)
def test_syntax_error_names_the_flaw(value: bytes, reason: str) -> None:
    assert reason in syntax_error(value)
