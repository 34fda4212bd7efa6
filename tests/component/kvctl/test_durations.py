"""Tests that every duration of kvctl can be written with units."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from kvctl.cli.parser import Duration
from kvctl.cli.time_args import parse_duration_ms, parse_time_ms
from tests.support.kvctl_runner import PROGRAM, Run

DURATION_NAME = re.compile(
    r"\b(timeout|ttl|wait|every|for|delay|jitter|offset|duration|interval|warmup|staleness|age|grace|period"
    r"|since|until|ms|s|seconds|minutes|hours|days)\b"
)
TEXT_PARSERS = {
    "DURATION": lambda text: parse_duration_ms("", text),
    "TIME": lambda text: 60_000 - parse_time_ms("", text, now_s=60),
}
"""The parsers that commands apply to the options with these metavars, which reject a bare number."""


def parameters(command: Any = PROGRAM, path: str = "kvctl") -> Iterator[tuple[str, Any]]:
    for parameter in command.params:
        yield f"{path} {parameter.opts[0]}", parameter
    for name, below in getattr(command, "commands", {}).items():
        yield from parameters(below, f"{path} {name}")


def convert(name: str, text: str) -> float:
    converted: float = dict(parameters())[f"kvctl {name}"].type.convert(text, None, None)
    return converted


def accepts_30_s(parameter: Any) -> bool:
    if parameter.metavar in TEXT_PARSERS:
        return bool(TEXT_PARSERS[parameter.metavar]("30s") == 30_000)
    try:
        return not isinstance(parameter.type.convert("30s", None, None), str)
    except typer.BadParameter as error:
        return isinstance(parameter.type, Duration) and "not in the range" in error.message


def test_every_parameter_whose_name_suggests_a_duration_understands_30s() -> None:
    durations = {
        name: parameter
        for name, parameter in parameters()
        if DURATION_NAME.search(parameter.opts[0]) and not getattr(parameter, "is_flag", False)
    }
    assert {"kvctl --timeout", "kvctl expire ttl", "kvctl export --pause-ms"} <= durations.keys()
    assert [name for name, parameter in durations.items() if not accepts_30_s(parameter)] == []


@pytest.mark.parametrize(
    ("name", "text", "number"),
    [
        ("put --ttl", "30", 30),
        ("put --ttl", "500ms", 0.5),
        ("put --ttl", "5m", 300),
        ("put --ttl", "1h30m", 5400),
        ("put --ttl", "1d", 86_400),
        ("bench --warmup", ".5 s", 0.5),
        ("fault link --delay", "30", 30),
        ("fault link --delay", "1.1s", 1100),
        ("fault clock --offset", "-2s", -2000),
        ("backup verify --max-age", "26", 26),
        ("backup verify --max-age", "90m", 1.5),
        ("token new --days", "7", 7),
        ("token new --days", "12h", 0.5),
    ],
)
def test_duration_is_converted_to_the_unit_of_a_bare_number(name: str, text: str, number: float) -> None:
    assert convert(name, text) == number


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("put k v --ttl soon", "'soon' is not a number of seconds or a duration such as 30s"),
        ("put k v --ttl 10s5", "'10s5' is not a number of seconds"),
        ("put k v --ttl -1s", "-1s is not in the range x>=0.1 seconds"),
        ("export --pause-ms 2s", "2s is not in the range 1<=x<=1000 milliseconds"),
        ("fault disk n1 --delay 0.5ms", "0.5ms is not a whole number of milliseconds"),
        ("fault clock n1 --offset inf", "inf is not a whole number of milliseconds"),
    ],
)
def test_invalid_duration_is_explained_with_the_unit(run: Run, arguments: str, message: str) -> None:
    result = run(*arguments.split())
    assert result.code == 2
    assert message in result.err
