"""Tests for the doctor's text and JSON reports and its exit codes."""

from __future__ import annotations

import io
import json
import os
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from kvnode import types
from kvnode.doctor.dependencies import check_software, slow_libraries
from kvnode.doctor.finding import Finding, Severity, format_size, ok, problem, run_check, skipped, warning
from kvnode.doctor.report import as_json, lines, show
from kvnode.process.command import main

FINDINGS = [
    ok("configuration", "fine"),
    warning("clock", "nobody keeps it", "Start a time service"),
    problem("peer n2", "10.0.0.2:7401: no connection within 2 s", "See to the network"),
    skipped("log", "the node runs"),
]


def test_text_report_has_advice_below_each_finding_and_ends_with_a_summary() -> None:
    assert list(lines(FINDINGS, "n1")) == [
        "ok       configuration  fine",
        "warning  clock          nobody keeps it",
        "                        → Start a time service",
        "problem  peer n2        10.0.0.2:7401: no connection within 2 s",
        "                        → See to the network",
        "skipped  log            the node runs",
        "",
        "n1: 1 problem, 1 warning, 1 ok, 1 skipped",
    ]
    assert list(lines(FINDINGS[:1] * 2, "n1"))[-1] == "n1: 0 problems, 0 warnings, 2 ok"


def test_text_report_wraps_within_its_column() -> None:
    shown = list(lines([ok("a", "word " * 40)], "n1", width=60))
    assert all(len(line) <= 60 for line in shown)
    assert all(line.startswith(" " * 12 + "word") for line in shown[1:-2])


def test_report_escapes_control_characters() -> None:
    """A peer must not be able to send escape sequences to the terminal through its name."""
    text = "\n".join(lines([ok("peer n2", "node \x1b[31mred\n\u202e of")], "n1"))
    assert "\x1b" not in text
    assert "node \\x1b[31mred\\n\\u202e of" in text


def test_piped_report_has_no_colors_and_no_wrapping() -> None:
    output = io.StringIO()
    show([ok("a", "word " * 80)], "n1", output)
    assert "\x1b" not in output.getvalue()
    assert len(output.getvalue().splitlines()) == 3


def test_json_report_has_counts_and_ordered_findings() -> None:
    report = json.loads(as_json(FINDINGS, node="n1"))
    assert (report["node"], report["problems"], report["warnings"]) == ("n1", 1, 1)
    assert report["findings"][1] == {
        "name": "clock",
        "severity": "warning",
        "found": "nobody keeps it",
        "advice": "Start a time service",
    }


@pytest.mark.parametrize(
    ("size", "text"),
    [
        (0, "0 bytes"),
        (1023, "1023 bytes"),
        (1024, "1 KiB"),
        (1536, "1.5 KiB"),
        (200.5 * 1024, "200 KiB"),
        (2**50, "1024 TiB"),
    ],
)
def test_sizes_are_formatted_with_binary_units(size: float, text: str) -> None:
    assert format_size(size) == text


def test_invalid_configuration_reports_every_error_and_exits_with_1(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "n1.toml"
    path.write_text("[node]\nname = 'n1'\n[cluster]\nsards = 8\n")
    assert main(["doctor", "--config", str(path)]) == 1
    printed = capsys.readouterr().out
    assert "problem  configuration  cluster.sards: unknown field" in printed
    assert "problem  configuration  node.data_dir: required" in printed
    assert printed.splitlines()[-1].endswith(": 3 problems, 0 warnings, 0 ok, 1 skipped")
    assert main(["doctor", "--config", str(path), "-o", "json"]) == 1
    assert json.loads(capsys.readouterr().out)["problems"] == 3


@pytest.mark.parametrize("output", ["table", "json"])
def test_closed_pipe_does_not_change_the_exit_code(tmp_path: Path, output: str) -> None:
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "w", encoding="utf-8") as pipe, redirect_stdout(pipe):
        assert main(["doctor", "--config", str(tmp_path / "missing.toml"), "-o", output]) == 1


@pytest.mark.parametrize("arguments", [["--user", "no-such-user"], ["-o", "yaml"], ["--what"]])
def test_invalid_arguments_exit_with_2(arguments: list[str]) -> None:
    with pytest.raises(SystemExit) as ended:
        main(["doctor", *arguments])
    assert ended.value.code == 2


def test_check_that_raises_is_reported_as_skipped() -> None:
    """An unexpected error in one check must not keep the other checks from running."""

    def fail(_: object) -> list[Finding]:
        raise OSError(5, "Input/output error")

    (found,) = run_check("disk space", fail, None)
    assert (found.name, found.severity) == ("disk space", Severity.SKIPPED)
    assert "Input/output error" in found.found


def test_pure_python_dependencies_are_reported_as_slow() -> None:
    assert slow_libraries("python", "python") == ["google-crc32c", "protobuf"]
    assert slow_libraries("c", "upb") == []
    (found,) = check_software("kvwire")
    assert found.severity in (Severity.OK, Severity.WARNING)
    assert "transport kvwire" in found.found
    assert ("(interpreted)" in found.found) == types.__file__.endswith(".py")


def test_severity_values_are_stable() -> None:
    """Scripts match on these values in the JSON report."""
    assert [finding.severity.value for finding in FINDINGS] == ["ok", "warning", "problem", "skipped"]
    assert Finding("a", Severity.OK, "b").advice == ""
