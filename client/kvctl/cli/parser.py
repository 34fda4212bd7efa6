"""Adapts typer's parser: usage errors look like all other errors, -5 is an argument, and 30s a duration."""

from __future__ import annotations

import difflib
import itertools
import math
import os
import re
import sys
from collections.abc import Container, Sequence
from typing import Any

import typer
from typer._click.types import FloatRange, IntParamType
from typer.core import TyperCommand, TyperGroup, TyperOption

from kvcommon.times import duration_s_of
from kvctl.cli.errors import ExitCode, usage
from kvctl.cli.guesses import hint_for, misread_option

_NEGATIVE_NUMBER = re.compile(r"-\.?[0-9]")
"""Matches the start of a negative number. No option begins with a digit."""
_SIMILAR_NAMES = re.compile(r" (Did you mean|\(Possible options:) .*")
"""Matches typer's suggestions, which go by spelling and would contradict a hint that goes by meaning."""
UNITS = {
    "MS": ("milliseconds", 0.001),
    "SECONDS": ("seconds", 1),
    "HOURS": ("hours", 3600),
    "DAYS": ("days", 86_400),
}
"""The metavars that make a numeric parameter a duration, each with its unit's name and length in seconds."""


class Duration(FloatRange):
    """The type of a number in one of the `UNITS`, which may also be written with units, as in 1h30m."""

    def __init__(self, number: Any, metavar: str) -> None:
        super().__init__(getattr(number, "min", None), getattr(number, "max", None))
        self._is_whole = isinstance(number, IntParamType)
        self._unit, self._unit_s = UNITS[metavar]

    def convert(self, value: Any, param: Any, ctx: Any) -> float:
        text = str(value)
        if (seconds := duration_s_of(text.removeprefix("-"))) is not None:
            number = round(seconds / self._unit_s, 12) * (-1 if text.startswith("-") else 1)
        else:
            try:
                number = float(text)
            except ValueError:
                self.fail(f"{text!r} is not a number of {self._unit} or a duration such as 30s.", param, ctx)
        if (self.min is not None and number < self.min) or (self.max is not None and number > self.max):
            self.fail(f"{text} is not in the range {self._describe_range()} {self._unit}.", param, ctx)
        if self._is_whole and not (math.isfinite(number) and round(number, 6).is_integer()):
            self.fail(f"{text} is not a whole number of {self._unit}.", param, ctx)
        return round(number) if self._is_whole else number

    def _describe_range(self) -> str:
        return "" if self.min is None and self.max is None else super()._describe_range()


def _accept_durations(parameters: list[Any]) -> None:
    for parameter in parameters:
        if parameter.metavar in UNITS:
            parameter.type = Duration(parameter.type, parameter.metavar)


def _without_flag_types(parameters: list[Any]) -> list[Any]:
    """Give each flag an empty metavar, because the help would otherwise show `<bool>` as its value."""
    for parameter in parameters:
        if isinstance(parameter, TyperOption) and parameter.is_flag:
            parameter.metavar = ""
    return parameters


def _reject_nan(ctx: Any) -> None:
    """Raise a usage error if a parsed value is NaN, which passes typer's checks of `min` and `max`."""
    for parameter in ctx.command.params:
        value = ctx.params.get(parameter.name)
        if isinstance(value, float) and math.isnan(value):
            raise typer.BadParameter("nan is not a number.", ctx, parameter)


class Group(TyperGroup):
    """A group of commands whose help shows no type for flags."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        _accept_durations(self.params)

    def get_params(self, ctx: Any) -> list[Any]:
        return _without_flag_types(super().get_params(ctx))

    def invoke(self, ctx: Any) -> Any:
        _reject_nan(ctx)
        return super().invoke(ctx)


class Command(TyperCommand):
    """A command that accepts negative numbers as arguments, as in `kvctl incr stock -1 --min 0`."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        _accept_durations(self.params)

    def get_params(self, ctx: Any) -> list[Any]:
        return _without_flag_types(super().get_params(ctx))

    def invoke(self, ctx: Any) -> Any:
        _reject_nan(ctx)
        return super().invoke(ctx)

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        return super().parse_args(ctx, self.separate_arguments(args))

    def separate_arguments(self, args: list[str]) -> list[str]:
        """Move the positional arguments after `--` if one is a negative number or begins a command line."""
        takes_command = any((parameter.metavar or "").startswith("-- ") for parameter in self.params)
        options_with_value = {
            name
            for parameter in self.params
            if isinstance(parameter, TyperOption) and not parameter.is_flag
            for name in parameter.opts
        }
        options: list[str] = []
        positional: list[str] = []
        remaining = iter(args)
        for argument in remaining:
            if argument == "--":
                break
            if not argument.startswith("-") or argument == "-" or _NEGATIVE_NUMBER.match(argument):
                positional.append(argument)
                if takes_command and len(positional) > 1:  # The options that follow belong to that command.
                    return [*options, "--", *positional, *remaining]
                continue
            options.append(argument)
            if _needs_next_argument(argument, options_with_value):
                if (value := next(remaining, None)) is None:
                    return options  # The parser reports the missing value.
                options.append(value)
        if not any(map(_NEGATIVE_NUMBER.match, positional)):
            return args
        return [*options, "--", *positional, *remaining]


_COMMON_COMMANDS = ("check", "help", "info", "list", "ls", "restore", "show", "status")


class GroupWithDefault(Group):
    """A group whose first command runs if the first argument names no command, as in `kvctl backup PATH`."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        completed = self.with_command(args)
        word = args[0] if len(completed) > len(args) and args else ""
        guessed = difflib.get_close_matches(word, [*self.commands, *_COMMON_COMMANDS], cutoff=0.8)
        if guessed and word.isalpha() and not os.path.exists(word) and not ctx.resilient_parsing:
            hint = f"the commands are {', '.join(self.commands)}; write ./{word} if you mean a file"
            ctx.fail(f"{word} is not a command; {hint}")
        return super().parse_args(ctx, completed)

    def with_command(self, args: list[str]) -> list[str]:
        """Return the arguments with the command's name first, unless they ask for the group's help."""
        with_value = {
            name
            for command in self.commands.values()
            for parameter in command.params
            if isinstance(parameter, TyperOption) and not parameter.is_flag
            for name in parameter.opts
        }
        at = 0
        while at < len(args) and args[at].startswith("-") and args[at] not in ("-", "--"):
            at += 1 + _needs_next_argument(args[at], with_value)
        if at < len(args) and args[at] in self.commands:
            return [args[at], *args[:at], *args[at + 1 :]]
        return args if args in ([], ["--help"], ["-h"]) else [next(iter(self.commands)), *args]


def _needs_next_argument(option: str, options_with_value: Container[str]) -> bool:
    """Return True if the option's value is the next argument, as for `--limit` and `-rn`, but not `-n5`."""
    if option.startswith("--"):
        return option in options_with_value
    takes_value = [f"-{letter}" in options_with_value for letter in option[1:]]
    return takes_value[-1] and not any(takes_value[:-1])


class Program(Group):
    """The root command.

    It reports typer's usage errors as `CliError`, which redacts passwords in the quoted arguments and
    supports `-o json`.
    """

    def main(self, args: Sequence[str] | None = None, **extra: Any) -> Any:  # type: ignore[override]
        """Run the command line and exit the process."""
        arguments = list(sys.argv[1:] if args is None else args)
        try:
            if option := misread_option(arguments):
                raise typer.TyperException(f"No such option: {option}" + " HOST" * (option == "-h"))
            extra["standalone_mode"] = False
            sys.exit(super().main(arguments, **extra) or 0)
        except typer.Abort:
            sys.exit(int(ExitCode.INTERRUPTED))
        except typer.TyperException as error:
            # The message is empty if typer has printed the help instead.
            if message := error.format_message():
                context = getattr(error, "ctx", None)
                if hint := hint_for(arguments, message):
                    message = _SIMILAR_NAMES.sub("", message)
                else:
                    hint = f"see {context.command_path if context else 'kvctl'} --help"
                usage(message, hint).print(wants_json(arguments))
            sys.exit(int(ExitCode.USAGE))


def wants_json(arguments: Sequence[str]) -> bool:
    """Return True if the last -o option of a command line that could not be parsed is `json`."""
    output = ""
    for argument, following in itertools.pairwise([*arguments, ""]):
        if argument == "--":
            break
        if argument in ("-o", "--output"):
            output = following
        elif argument.startswith(("--output=", "-o")):
            output = argument.removeprefix("--output=").removeprefix("-o")
    return output == "json"
