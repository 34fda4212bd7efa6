"""Generates the references of `kvctl` and `kvnode` from their argument parsers."""

from __future__ import annotations

import argparse
import re
from collections.abc import Iterator
from typing import Any

import typer

from kvctl.app import program
from kvctl.cli.options import OPTIONS
from kvnode.process.command import build_parser
from tools.docs_site.references.text import blocks, prose, table

HEADER = ("Argument", "Description")


def kvctl() -> str:
    """Return the common options, and then the commands under the titles that `kvctl --help` uses."""
    root = typer.main.get_command(program)
    common = [_row(root, parameter) for parameter in root.params]
    panels: dict[str, list[str]] = {}
    for command in root.commands.values():
        if not command.hidden:
            panels.setdefault(command.rich_help_panel, []).extend(
                _kvctl_command("kvctl", root, command, common)
            )
    return blocks(
        "## Common options",
        table(HEADER, common),
        *(blocks(f"## {title}", *commands) for title, commands in panels.items()),
    )


def _kvctl_command(prefix: str, parent: Any, command: Any, common: list[tuple[str, str]]) -> Iterator[str]:
    """Yield the section of a command, and those of its subcommands."""
    name = f"{prefix} {command.name}"
    children = [child for child in getattr(command, "commands", {}).values() if not child.hidden]
    usage = re.sub("[{}]", "", " ".join(command.collect_usage_pieces(typer.Context(command))))
    aliases = [
        f"`{prefix} {other.name}`"
        for other in parent.commands.values()
        if other.hidden and other.help == command.help
    ]
    # A command's own options come first. A common option is repeated only if its meaning differs here.
    parameters = sorted(command.params, key=lambda parameter: parameter.rich_help_panel == OPTIONS)
    rows = [_row(command, parameter) for parameter in parameters if not parameter.hidden]
    yield blocks(
        f"### {name}",
        f"```text\n{name} {usage}\n```",
        prose(command.help),
        f"Aliases: {', '.join(aliases)}" if aliases else "",
        table(HEADER, [row for row in rows if row not in common]),
    )
    for child in children:
        yield from _kvctl_command(name, command, child, common)


def _row(command: Any, parameter: Any) -> tuple[str, str]:
    context = typer.Context(command)
    command.get_params(context)  # This removes the type from the flags, as in the help.
    syntax, description = parameter.get_help_record(context)
    description, _, details = description.partition("  [")
    syntax = re.sub(r"<(int|float)( range)?>", "N", syntax).strip()
    details = "; ".join(
        f"`{part}`" if re.search("[<>]", part) else prose(part) for part in details[:-1].split("; ")
    )
    return f"`{syntax}`", prose(description) + (f" ({details})" if details else "")


def kvnode() -> str:
    """Return a section for each command."""
    return blocks(*_kvnode_commands(build_parser()))


def _kvnode_commands(parent: argparse.ArgumentParser) -> Iterator[str]:
    # argparse has no public interface for inspecting a parser.
    for subcommands in parent._actions:
        if isinstance(subcommands, argparse._SubParsersAction):
            for choice in subcommands._choices_actions:
                parser = subcommands.choices[choice.dest]
                rows = [
                    (f"`{_syntax(action)}`", _sentence(action.help))
                    for action in parser._actions
                    if not isinstance(action, argparse._HelpAction | argparse._SubParsersAction)
                ]
                usage = re.sub(
                    r"(\[-[^]]*\] )+", "[OPTIONS] ", " ".join(parser.format_usage().split()[1:]) + " "
                )
                yield blocks(
                    f"## {parser.prog}",
                    f"```text\n{usage.strip()}\n```",
                    _sentence(choice.help),
                    table(HEADER, rows),
                )
                yield from _kvnode_commands(parser)


def _syntax(action: argparse.Action) -> str:
    value = action.metavar or "|".join(action.choices or ())
    return f"{', '.join(action.option_strings)} {value}".strip()


def _sentence(text: str) -> str:
    return prose(f"{text[0].upper()}{text[1:]}.")
