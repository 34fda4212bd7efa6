"""Tests the JSON Lines format of `kvctl export` and `kvctl import`."""

from __future__ import annotations

import io

import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvctl.formats.jsonl import LINE_SIZE_BYTES_MAX, InvalidLine, Lines, decode_line, encode_line


@given(st.binary(), st.one_of(st.binary(), st.text().map(str.encode)))
def test_any_key_and_value_round_trip(key: bytes, value: bytes) -> None:
    """The encoding is always a single line of ASCII."""
    line = encode_line(key, value)
    assert decode_line(line) == (key, value, None)
    assert decode_line(encode_line(key, value, 1.5)).ttl == 1.5
    assert (line.isascii(), line.count(b"\n"), line[-1:]) == (True, 1, b"\n")


@pytest.mark.parametrize(
    ("line", "item"),
    [
        (b'{"key": "a", "value": "b"}', (b"a", b"b")),
        (b'\xef\xbb\xbf{"value_base64":"/w==","key":"\xc3\xa4"}\r\n', ("ä".encode(), b"\xff")),
        (
            b'{"key": "a", "json": {"name": "\\u00e4", "ages": [1, 2.5, null]}}',
            (b"a", '{"name":"ä","ages":[1,2.5,null]}'.encode()),
        ),
        (b'{"key": "a", "json": "text"}', (b"a", b'"text"')),
    ],
)
def test_lines_written_by_other_programs_are_decoded(line: bytes, item: tuple[bytes, bytes]) -> None:
    """Field order and whitespace do not matter, and the value may be a JSON document."""
    assert decode_line(line) == (*item, None)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        (b"key,value", "is not JSON: expecting value, at character 1"),
        (b'{"key": "a", "value": "\xff"}', "is not UTF-8"),
        (b'["a", "b"]', "is not a JSON object"),
        (b'{"key": "a"}', "exactly one of value, value_base64, json, but has none"),
        (
            b'{"key": "a", "value": "b", "json": 1}',
            "must have exactly one of value, value_base64, json, but has value and json",
        ),
        (b'{"value": "b"}', "exactly one of key, key_base64, but has none"),
        (
            b'{"key": "a", "value": "b", "lease": 5}',
            "has the unknown field lease",
        ),
        (b'{"key": "a", "value": 5}', "has a value that is not a string"),
        (b'{"key": 5, "json": 5}', "has a key that is not a string"),
        (b'{"key": "a", "key": "b", "value": ""}', "duplicate field"),
        (b'{"key": "a", "value_base64": "/w"}', "has an invalid value_base64"),
        (b'{"key": "a", "value_base64": "/w==\\n"}', "has an invalid value_base64"),
        (b'{"key": "\\ud800", "value": ""}', "has a lone surrogate in key"),
        (b'{"key": "a", "json": "\\ud800"}', "has a lone surrogate in json"),
        (b'{"key": "a", "json": NaN}', "NaN is not JSON"),
        (b'{"key": "a", "json": 1e999}', "has an invalid json"),
        (b'{"key": "a", "json": ' + b"[" * 100_000 + b"]" * 100_000 + b"}", "cannot be parsed"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else "",
)
def test_invalid_or_ambiguous_line_is_rejected(line: bytes, message: str) -> None:
    with pytest.raises(InvalidLine) as wrong:
        decode_line(line)
    assert message in str(wrong.value)


def test_line_numbers_include_blank_and_skipped_lines() -> None:
    """The last line needs no newline."""
    lines = Lines(io.BytesIO(b'wrong\n\n{"key":"a","value":"1"}\n \r\n{"key":"b","value":"2"}'))
    lines.skip(1)
    assert list(lines) == [(b"a", b"1", None), (b"b", b"2", None)]
    assert [lines.line_of(position) for position in (0, 1)] == [3, 5]
    assert (lines.settled, lines.number) == (1, 5)


def test_overlong_line_is_rejected_without_reading_all_of_it() -> None:
    """Such a line can still be skipped."""
    endless = b'{"key":"a","value":"' + b" " * 2 * LINE_SIZE_BYTES_MAX
    file = io.BytesIO(endless + b'\n{"key":"b","value":"2"}')
    with pytest.raises(InvalidLine, match=r"is longer than 10.0 MiB"):
        next(iter(Lines(file)))
    assert file.tell() == LINE_SIZE_BYTES_MAX
    file.seek(0)
    lines = Lines(file)
    lines.skip(1)
    assert list(lines) == [(b"b", b"2", None)]
