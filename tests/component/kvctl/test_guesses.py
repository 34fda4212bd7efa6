"""Tests what happens to command lines that follow the habits of etcdctl, consul and redis-cli."""

from __future__ import annotations

import io
import re
import shlex
import sys
from typing import Any

import pytest
import typer

from kvctl.cli.guesses import COMMAND_HINTS, OPTION_HINTS
from kvnode.process.command import build_parser
from tests.component.kvctl.admin_cluster import AdminCluster
from tests.support.kvctl_runner import PROGRAM, Run, Screen
from tests.support.source_files import ROOT

TABLE = re.findall(
    r"^\| `etcdctl (.*?)` \| `(.*?)` \|", (ROOT / "docs/translation.md").read_text(), re.MULTILINE
)
GUESSES = {
    "get a --prefix": "kvctl range PREFIX`",
    "get --prefix a": "kvctl range PREFIX`",
    "get '' --prefix --keys-only": "kvctl range PREFIX --keys-only",
    "get a --prefix --count-only": "kvctl range PREFIX --count",
    "get a --prefix -w json": "-o json",
    "get a c": "kvctl range --start KEY --end KEY",
    "get a --rev=4": "--at",
    "get a --consistency=s": "--consistency eventual",
    "get a --print-value-only": "`kvctl get KEY` prints only the value",
    "get a -w json": "-o json",
    "--write-out=json get a": "-o json",
    "status -w table": "-o json",
    "--cacert ca.pem get a": "--credentials DIR",
    "--user root:secret get a": "KVCLIENT_TOKEN",
    "get a --command-timeout=3s": "--timeout",
    "put a 1 --lease=1f": "--ttl 30s",
    "del a --prefix": "kvctl del --prefix PREFIX",
    "watch a --prefix": "kvctl watch PREFIX",
    "watch a c": "--exact",
    "lease grant 30": "--ttl 30s",
    "lease revoke 694d5765fc71500b": "decimal",
    "lock nightly": "kvctl lock NAME -- COMMAND",
    "elect leader ada": "kvctl lock NAME -- COMMAND",
    "member list": "kvctl node list",
    "-e db:7401 member add n4": "kvctl node add",
    "endpoint health": "kvctl health",
    "endpoint status --cluster": "kvctl status",
    "alarm list": "kvctl health",
    "snapshot save x.db": "kvctl backup save",
    "snapshot restore x.db": "kvnode restore",
    "restore x.db": "kvnode restore",
    "defrag": "kvctl node compact",
    "compaction 7": "--history-age",
    "user add ada": "kvctl user set",
    "version": "kvctl --version",
    "kv get a": "kvctl get KEY",
    "kv get -recurse a": "kvctl range PREFIX",
    "get -recurse a": "kvctl range PREFIX",
    "kv delete -recurse a": "kvctl del --prefix",
    "put -cas -modify-index=7 a 1": "kvctl cas",
    "members": "kvctl node list",
    "operator raft list-peers": "kvctl node list",
    "-h db set a 1": "-e HOST:7401",
    "-p 7401 ping": "-e HOST:7401",
    "set a 1 EX 30": "--ttl 30s",
    "SETNX a 1": "--absent",
    "GET a": "kvctl get",
    "keys 'a*'": "kvctl range PREFIX",
    "ttl a": "kvctl get KEY -o json",
    "decr a": "kvctl incr KEY -1",
    "flushall": "kvctl del --prefix",
    "cluster info": "kvctl status",
}


@pytest.fixture(autouse=True)
def _restore_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("KVCLIENT_CREDENTIALS", "")  # Parsing --credentials sets the variable.


def parse(line: str) -> None:
    """Parse a command line with all its values, but do not run it. Raise the parser's errors."""
    program, *arguments = shlex.split(line.partition(" < ")[0])
    if "--help" in arguments or "--version" in arguments:
        return
    if program == "kvnode":
        build_parser().parse_args(arguments)
        return
    command: Any = PROGRAM
    context = command.make_context(program, arguments)
    while hasattr(command, "commands"):
        name, command, arguments = command.resolve_command(context, [*context._protected_args, *context.args])
        context = command.make_context(name, arguments, context)


@pytest.mark.parametrize("guess", GUESSES)
def test_wrong_guess_names_the_right_command_line(run: Run, guess: str) -> None:
    result = run(*shlex.split(guess))
    assert (result.code, result.out) == (2, "")
    assert GUESSES[guess] in result.err.partition("hint: ")[2]
    assert "Did you mean" not in result.err


@pytest.mark.parametrize(
    "line", ["get a -c bogus", "lock a --ttl 1 -- true", "ui --port x", "restore plan x", "get a --bogus"]
)
def test_mistake_in_a_command_of_kvctl_gets_no_foreign_hint(run: Run, line: str) -> None:
    assert re.search(r"hint: see .* --help\n$", run(*line.split()).err)


def test_command_lines_of_the_hints_and_the_table_parse() -> None:
    hints = " ".join([*COMMAND_HINTS.values(), *OPTION_HINTS.values()])
    assert len(TABLE) > 30
    for line in [*re.findall("`(.*?)`", hints), *(right for _, right in TABLE)]:
        parse(line)
    with pytest.raises(typer.BadParameter):
        parse("kvctl put a 1 --ttl soon")


@pytest.mark.parametrize("guess", [left for left, _ in TABLE])
def test_each_etcdctl_line_of_the_table_parses_or_gets_a_hint(run: Run, guess: str) -> None:
    try:
        parse(f"kvctl {guess}")
    except typer.TyperException:
        assert "`" in run(*shlex.split(guess)).err.partition("hint: ")[2]


def test_right_guesses_work(run: Run, cluster: AdminCluster) -> None:
    assert run(f"--endpoints={cluster.endpoints}", "set", "a", "1", "--ttl", "30s").code == 0
    assert run("get", "a", "-t", "1m").out == "1\n"
    assert run("del", "a").code == 0


def test_guess_that_parses_with_another_meaning_is_pointed_out(run: Run, cluster: AdminCluster) -> None:
    run("put", "ab", "1")
    assert "did you mean kvctl range a?" in run("ls", "a*").err
    assert "did you mean kvctl del --prefix a?" in run("del", "a*").err
    assert "did you mean kvctl del --prefix a?" in run("del", "--prefix", "a*", "--yes").err
    assert "not the range between them" in run("del", "a", "b").err


@pytest.mark.parametrize("separator", [[], ["--"]])
def test_options_of_a_locked_command_are_not_taken_for_the_lock(separator: list[str]) -> None:
    lock = PROGRAM.get_command(None, "lock")
    given = lock.make_context("lock", ["job", "-w", "1", *separator, "tail", "-n", "20", "--", "-f"]).params
    assert (given["wait"], given["limit"], list(given["argv"])) == (1, 1, ["tail", "-n", "20", "--", "-f"])


def test_put_without_a_value_stores_the_exact_bytes_of_a_pipe(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"hi\r\n")))
    assert "4 bytes from standard input, including a final newline" in run("put", "a").err
    assert run("get", "a", "-o", "json").json["value"] == "hi\r\n"


@pytest.mark.parametrize(("is_terminal", "reason"), [(True, "a terminal"), (False, "empty")])
def test_put_without_a_value_or_input_writes_nothing(
    run: Run, cluster: AdminCluster, monkeypatch: pytest.MonkeyPatch, is_terminal: bool, reason: str
) -> None:
    monkeypatch.setattr(sys, "stdin", Screen(is_terminal=is_terminal))
    result = run("put", "a")
    assert result.code == 2
    assert f"VALUE is missing, and standard input is {reason}" in result.err
    assert run("get", "a").code == 1
