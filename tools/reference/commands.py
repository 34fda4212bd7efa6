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
from tools.reference.text import blocks, code, definitions, paragraphs, prose, wrap


def kvctl() -> str:
    """Return the common options, and then all commands by subject, including those that the help hides."""
    root = typer.main.get_command(program)
    common = [_entry(root, parameter) for parameter in root.params if not parameter.hidden]
    panels: dict[str, list[str]] = {}
    for command, aliases in _subcommands(root):
        title = command.rich_help_panel if isinstance(command.rich_help_panel, str) else "Other commands"
        panels.setdefault(title, []).extend(_kvctl_command("kvctl", command, aliases, common))
    return blocks(
        "## Common options",
        definitions(common),
        *(blocks(f"## {title}", *commands) for title, commands in panels.items()),
    )


def _subcommands(group: Any) -> Iterator[tuple[Any, list[str]]]:
    """Yield each command of a group with its aliases, which are the hidden commands with the same help."""
    by_help: dict[str, list[Any]] = {}
    for command in getattr(group, "commands", {}).values():
        by_help.setdefault(command.help, []).append(command)
    for commands in by_help.values():
        command, *aliases = sorted(commands, key=lambda command: command.hidden)
        yield command, [alias.name for alias in aliases]


def _kvctl_command(
    prefix: str, command: Any, aliases: list[str], common: list[tuple[str, str]]
) -> Iterator[str]:
    """Yield the section of a command, and those of its subcommands."""
    name = f"{prefix} {command.name}"
    usage = re.sub("[{}]", "", " ".join(command.collect_usage_pieces(typer.Context(command))))
    # A command's own options come first. A common option is repeated only if its meaning differs here.
    parameters = sorted(command.params, key=lambda parameter: parameter.rich_help_panel == OPTIONS)
    entries = [_entry(command, parameter) for parameter in parameters if not parameter.hidden]
    yield blocks(
        f"### {name}",
        code(f"{name} {usage}"),
        paragraphs(command.help),
        wrap("Aliases: " + ", ".join(f"`{prefix} {alias}`" for alias in aliases)) if aliases else "",
        definitions(entry for entry in entries if entry not in common),
    )
    for child, child_aliases in _subcommands(command):
        yield from _kvctl_command(name, child, child_aliases, common)


def _entry(command: Any, parameter: Any) -> tuple[str, str]:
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
    return blocks(*_kvnode_commands("kvnode", build_parser()))


def _kvnode_commands(prefix: str, parent: argparse.ArgumentParser) -> Iterator[str]:
    # argparse has no public interface for inspecting a parser. Its own formatter depends on the terminal and
    # on the version of Python.
    for subcommands in parent._actions:
        if isinstance(subcommands, argparse._SubParsersAction):
            for choice in subcommands._choices_actions:
                name = f"{prefix} {choice.dest}"
                parser = subcommands.choices[choice.dest]
                actions = [action for action in parser._actions if action.dest != "help"]
                usage = ["[OPTIONS]"] if any(not action.required for action in actions) else []
                usage += [_syntax(action) for action in actions if action.required]
                yield blocks(
                    f"## {name}",
                    code(" ".join([name, *usage])),
                    wrap(_sentence(choice.help)),
                    definitions(
                        (f"`{_syntax(action)}`", _sentence(action.help))
                        for action in actions
                        if not isinstance(action, argparse._SubParsersAction)
                    ),
                )
                yield from _kvnode_commands(name, parser)


def _syntax(action: argparse.Action) -> str:
    value = action.metavar or "|".join(action.choices or ())
    return f"{', '.join(action.option_strings)} {value}".strip()


def _sentence(text: str) -> str:
    return prose(f"{text[0].upper()}{text[1:]}.")
