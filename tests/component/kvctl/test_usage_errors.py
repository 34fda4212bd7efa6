"""Tests argument parsing and the format of usage errors, both as text and as JSON."""

from __future__ import annotations

import json
import re

import pytest

from kvctl.cli.parser import wants_json
from kvctl.playground.files import ETCD_PORTS, etcd_addresses_for, new_record
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import PROGRAM, Run, parse


def test_mistyped_choice_lists_the_valid_ones(run: Run) -> None:
    """The error has typer's message and points to the command's help."""
    result = run("get", "k", "-c", "eventuall")
    assert result.code == 2
    assert "'eventuall' is not one of 'strong', 'eventual'" in result.err
    assert "get --help" in result.err


@pytest.mark.parametrize(
    "arguments",
    [
        ("get", "k", "--foo", "-o", "json"),
        ("-o", "json", "nonsense"),
        ("range", "--limit", "abc", "--output=json"),
        ("put", "k", "-ojson"),
        ("cluster", "kill", "-o", "json"),
        ("-o", "json"),
    ],
)
def test_usage_error_is_json_if_json_is_requested(run: Run, arguments: tuple[str, ...]) -> None:
    """The format is the same whether the parser or the command detects the error."""
    result = run(*arguments)
    assert (result.code, result.out) == (2, "")
    error = json.loads(result.err)["error"]
    assert (error["reason"], error["exit_code"]) == ("USAGE", 2)
    assert error["message"]


@pytest.mark.parametrize(
    "arguments", [("-t", "nan", "status"), ("health", "--wait", "nan"), ("lease", "list", "-t", "NaN")]
)
def test_nan_is_not_accepted_as_a_number(run: Run, arguments: tuple[str, ...]) -> None:
    result = run(*arguments)
    assert result.code == 2
    assert "nan is not a number." in result.err


def test_no_arguments_show_the_help(run: Run) -> None:
    """The exit code is that of a usage error."""
    for arguments in ((), ("cluster",)):
        result = run(*arguments)
        assert result.code == 2
        assert "Usage:" in result.out


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ([], False),
        (["-o", "json"], True),
        (["-o", "json", "-o", "table"], False),
        (["put", "--", "-o", "json"], False),
    ],
)
def test_wants_json_follows_the_last_output_option(arguments: list[str], expected: bool) -> None:
    """After `--`, an option is a positional argument."""
    assert wants_json(arguments) is expected


def test_negative_number_is_a_value(run: Run, cluster: AdminCluster) -> None:
    """No option starts with a digit, so this is unambiguous. Options after the number are still parsed."""
    assert run("put", "t", "-5", "-c", "strong").code == 0
    assert run("get", "t").out == "-5\n"
    assert run("cas", "t", "-1.5e3", "--if-revision", "1").code == 0
    assert run("get", "t").out == "-1.5e3\n"
    assert "--acks" in run("put", "t", "-5", "--akcs", "1").err


@pytest.mark.parametrize("options", [("-rc", "strong"), ("-rcstrong",), ("-r", "--consistency=strong")])
def test_negative_number_follows_combined_short_options(
    run: Run, cluster: AdminCluster, options: tuple[str, ...]
) -> None:
    assert run("put", "-5", "v").code == 0
    assert run("get", *options, "-5").out == "v"


def test_missing_option_value_is_reported_after_a_negative_number(run: Run) -> None:
    result = run("incr", "stock", "-1", "--min")
    assert result.code == 2
    assert "'--min' requires an argument" in result.err


def test_value_that_looks_like_an_option_needs_a_double_dash(run: Run, cluster: AdminCluster) -> None:
    result = run("put", "t", "-x")
    assert result.code == 2
    assert "No such option" in result.err
    assert run("put", "--", "t", "-x").code == 0
    assert run("get", "t").out == "-x\n"


def test_command_aliases_work_but_are_hidden_from_help(run: Run, cluster: AdminCluster) -> None:
    assert run("set", "k", "v").code == 0
    assert run("ls").out == run("range").out
    assert [run(word, "k").code for word in ("rm", "delete", "del")] == [0, 0, 0]
    assert "delete" not in run("--help-all").out.split()


@pytest.mark.parametrize("arguments", [(), ("--help",), ("-h",)])
def test_help_fits_on_one_screen_and_says_how_to_list_all_commands(run: Run, arguments: tuple[str]) -> None:
    lines = run(*arguments).out.splitlines()
    assert len(lines) < 24  # The shell's prompt needs a line too.
    assert max(map(len, lines)) <= 80
    examples = [line.split("  ")[1].removeprefix("kvctl ") for line in lines if line.startswith("  ")]
    assert {"put KEY VALUE", "health", "--help-all"} <= set(examples)
    for example in examples:
        parse(PROGRAM, example.replace("COMMAND --help", "--help").split())


def test_complete_help_lists_every_command(run: Run) -> None:
    listed = set(re.findall(r"^│ ([a-z-]+)  ", run("--help-all").out, re.MULTILINE))
    assert listed >= {name for name, command in PROGRAM.commands.items() if not command.hidden}
    assert "quarantine" in listed


def test_unknown_command_names_the_nearest(run: Run) -> None:
    """The suggestion comes from typer."""
    result = run("topologie")
    assert result.code == 2
    assert "'topology'" in result.err


@pytest.mark.parametrize(
    ("command", "default"),
    [
        ("get", "5"),
        ("report", "20"),
        ("export", "30"),
        *((f"cluster {name}", "30") for name in ("up", "add", "start", "restart")),
        *((f"cluster {name}", "15") for name in ("stop", "down")),
        ("cluster remove", "300"),
        ("cluster status", "2"),
        *(
            (f"node {name}", "no limit")
            for name in ("add", "replace", "drain", "remove", "replication-factor")
        ),
    ],
)
def test_help_states_the_default_timeout_of_the_command(run: Run, command: str, default: str) -> None:
    words = run(*command.split(), "--help").out.replace("│", " ").split()
    assert f"(default: {default})" in " ".join(words).rpartition("--timeout")[2]


def test_help_of_cluster_up_names_the_etcd_ports(run: Run) -> None:
    record = new_record(3, 7401, 8)
    ports = [next(etcd_addresses_for(record, name)).rpartition(":")[2] for name in record.nodes]
    text = " ".join(run("cluster", "up", "--help").out.replace("│", " ").split())
    assert f"{ports[0]} to {ports[-1]}" in text
    assert f"{ETCD_PORTS[0]} to {ETCD_PORTS[-1]}" in text


@pytest.mark.parametrize("command", ["", "get", "node", "node add", "txn"])
def test_help_shows_no_type_for_flags(run: Run, command: str) -> None:
    assert "<bool>" not in run(*command.split(), "--help").out
