"""How command lines are read, and what is said of those that cannot be understood: the same form of error as everything else.

Owns the words for what the parser refuses, and that -5 is a number. Knows no command.
"""

from __future__ import annotations

import difflib
import itertools
import re
import sys
from collections.abc import Sequence
from typing import Any

import typer
from typer.core import TyperCommand, TyperGroup

from kvctl.cli.errors import ExitCode, usage

ParserError: type[Exception] = typer.BadParameter.__mro__[2]
"""The parser's base class of errors that end with a message: its own name differs between typer's versions."""
_NOT_ONE_OF = re.compile(r"'([^']*)' is not one of (.+?)\.?$")
_PARSER_WORDS = (
    ("Value error, ", ""),
    ("Input should be", "it should be"),
    (", unable to parse string as an integer", ""),
    (", unable to parse string as a number", ""),
)

_NUMBER = re.compile(r"-\.?[0-9].*", re.DOTALL)
"""No option begins with a digit."""
_NO_SUCH_COMMAND = re.compile(r"No such command '([^']*)'")
_POSSIBLE_OPTIONS = re.compile(r"\.? \(?(?:Possible options|Did you mean(?: one of)?):? '?([^,)?']*).*$")


class Command(TyperCommand):
    """A command to which -5 is an argument, not an option."""

    def make_parser(self, ctx: Any) -> Any:
        """The parser, which takes what begins with a dash and a digit as it is."""
        parser: Any = super().make_parser(ctx)
        take_option = parser._process_opts  # there is no public way; it is the same since click 7

        def take(argument: str, state: Any) -> None:
            if _NUMBER.fullmatch(argument):
                state.largs.append(argument)
            else:
                take_option(argument, state)

        parser._process_opts = take
        return parser


class Program(TyperGroup):
    """The root command, whose usage errors end as all errors of kvctl do."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """The command that is meant. Where there is none, the error names the nearest, also of a group's: cluster up."""
        try:
            return super().resolve_command(ctx, args)
        except ParserError as error:
            if match := _NO_SUCH_COMMAND.match(str(getattr(error, "message", ""))):
                near = self._nearest(match[1])
                ctx.fail(f"there is no command {match[1]}" + (f"; did you mean {near}?" if near else ""))
            raise

    def _nearest(self, name: str) -> str:
        groups = {
            group: list(getattr(command, "commands", ()))
            for group, command in self.commands.items()
            if not command.hidden
        }
        if inside := [f"{group} {name}" for group, names in groups.items() if name in names]:
            return " or ".join(inside)
        return next(iter(difflib.get_close_matches(name, self.commands, 1)), "")

    def main(self, args: Sequence[str] | None = None, **extra: Any) -> Any:  # type: ignore[override]
        """Run, and end the process with an exit code."""
        given = list(sys.argv[1:] if args is None else args)
        if not extra.pop("standalone_mode", True):
            return super().main(given, standalone_mode=False, **extra)
        try:
            code = super().main(given, standalone_mode=False, **extra)
        except typer.Abort:
            raise SystemExit(int(ExitCode.INTERRUPTED)) from None
        except ParserError as error:
            raise SystemExit(int(_report(error, wants_json(given)))) from None
        raise SystemExit(code if isinstance(code, int) else 0)


def wants_json(arguments: Sequence[str]) -> bool:
    """Whether a command line that could not be parsed asks for JSON: the last -o counts."""
    output = ""
    for argument, after in itertools.pairwise([*arguments, ""]):
        if argument == "--":
            break
        if argument in ("-o", "--output"):
            output = after
        elif argument.startswith("--output="):
            output = argument.removeprefix("--output=")
        elif argument.startswith("-o") and len(argument) > 2:
            output = argument[2:]
    return output == "json"


def friendly(message: str) -> str:
    """The parser's message in words for people, with the nearest choice where one was mistyped."""
    for parser_words, ours in _PARSER_WORDS:
        message = message.replace(parser_words, ours)
    if match := _NOT_ONE_OF.search(message):
        near = difflib.get_close_matches(match[1], re.findall(r"'([^']*)'", match[2]), 1)
        message = message.rstrip(".") + (f"; did you mean {near[0]}?" if near else "")
    message = _POSSIBLE_OPTIONS.sub(r"; did you mean \1?", message)
    return message[:1].lower() + message[1:].rstrip(".")


def _report(error: Any, as_json: bool) -> ExitCode:
    context: Any = getattr(error, "ctx", None)
    if type(error).__name__ == "NoArgsIsHelpError" and not as_json:
        print(context.get_help())
        return ExitCode.USAGE
    if type(error).__name__ == "NoArgsIsHelpError":
        message = f"{context.command_path} needs a command"
    else:
        message = friendly(error.format_message())
    hint = ""
    if context is not None:
        form = " ".join(context.get_usage().split()).removeprefix("Usage: ")
        hint = f"{form}; see {context.command_path} --help"
        if "no such option" in message and "did you mean" not in message:
            hint += "; a key or value that begins with a dash goes behind --"
    failure = usage(message, hint)
    failure.print(as_json)
    return failure.code
