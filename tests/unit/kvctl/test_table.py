"""Tests how tables are laid out for terminals and pipes."""

from __future__ import annotations

import re

import pytest
from rich.cells import cell_len

from kvctl.cli.table import ELLIPSIS, Table, layout

WHY = "it refuses connections; silent for 206 ms, phi 0.3; confirmed by n1"
EVENTS = Table(
    ["when", "node", "why", "incarnation"], [["2026-12-18T23:56:37.123Z", "n2", WHY, 12]], right="incarnation"
)


def test_table_without_terminal_is_not_wrapped_or_truncated() -> None:
    """Each row is one line, with at least two spaces between cells."""
    lines, was_cut = layout(EVENTS)
    assert re.split("  +", lines[1]) == ["2026-12-18T23:56:37.123Z", "n2", WHY, "12"]
    assert (len(lines), was_cut) == (2, False)


def test_prose_wraps_within_its_column_on_narrow_terminal() -> None:
    lines, was_cut = layout(EVENTS, 72)
    assert max(map(cell_len, lines)) <= 72
    assert " ".join(line[32:60].strip() for line in lines[1:]) == WHY
    assert (lines[1].startswith("2026-12-18T23:56:37.123Z  n2  "), was_cut) == (True, False)


def test_long_title_wraps_only_on_terminal() -> None:
    table = Table(["node"], [["n1"]], title=f"As they say: {WHY}")
    assert layout(table).lines[0] == table.title
    lines, _ = layout(table, 50)
    assert (" ".join(lines[:2]), max(map(len, lines)) <= 50) == (table.title, True)


def test_data_is_truncated_to_one_line_on_narrow_terminal() -> None:
    """Wide characters count as two cells."""
    table = Table(
        ["key", "value", "revision"],
        [["k", "漢字 " * 500, 7], ["l" * 500, "v", 8]],
        right="revision",
        data="key value",
    )
    lines, was_cut = layout(table, 80)
    assert [cell_len(line) for line in lines] == [80, 80, 80]
    assert (lines[1].count(ELLIPSIS), lines[2].count(ELLIPSIS), was_cut) == (1, 1, True)
    assert lines[2].endswith(" 8")


def test_wide_output_shows_all_columns_untruncated() -> None:
    table = Table(["node", "last heard", "uid"], [["n1", "1 ms", "a" * 90]], wide="last heard uid")
    assert layout(table, 80).lines == ["NODE", "n1"]
    assert layout(table, 80, is_wide=True).lines[1] == f"n1    1 ms        {'a' * 90}"


def test_long_value_does_not_widen_the_other_rows() -> None:
    lines, _ = layout(Table(["value", "revision"], [["v" * 100_000, 1], ["w", 2]]))
    assert len(lines[2]) < 100


@pytest.mark.parametrize("width", [0, 1, 40])
def test_numeric_columns_continue_in_blocks_below(width: int) -> None:
    """Numbers are never truncated, and each block repeats the first column."""
    headers = ["metric", *(f"n{number}" for number in range(1, 10))]
    table = Table(
        headers, [["memory", *["64.4 MiB"] * 9]], right=" ".join(headers[1:]), names=" ".join(headers[1:])
    )
    lines, was_cut = layout(table, width)
    assert max(map(len, lines)) <= 40
    assert [line.split()[0] for line in lines if line] == ["METRIC", "memory"] * 3
    assert (" ".join(lines).count("64.4 MiB"), was_cut) == (9, False)


def test_truncated_keys_stay_distinguishable() -> None:
    """Values are truncated before keys, and keys keep their ends."""
    rows = [[f"a/rather/long/prefix/of/keys/for/tests/{number:08}", "v" * 500, 1] for number in (1, 2)]
    lines, _ = layout(Table(["key", "value", "revision"], rows, right="revision", data="key value"), 60)
    assert [line.split()[0][-8:] for line in lines[1:]] == ["00000001", "00000002"]
