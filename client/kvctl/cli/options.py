"""What all commands share: the common options, where the cluster is, and how failures end.

`command` turns a function that takes a `Context` first into a typer command with the common options, so that they can stand
after the command's name; the same options before it count too.
"""

from __future__ import annotations

import errno
import functools
import inspect
import os
import traceback
from collections.abc import Callable, Generator
from contextlib import closing
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_type_hints

import typer

from kvctl.cli.errors import CliError, ExitCode, not_installed, usage
from kvctl.cli.output import Encoding, Output, Result, everything, show
from kvctl.cli.stdio import STANDARD_OUTPUT, discard_output
from kvctl.cli.usage_errors import Command, Program
from kvctl.playground.current import last_playground, playground_endpoints

if TYPE_CHECKING:
    from kvctl.remote.admin import Admin

DEFAULT_ENDPOINT = "127.0.0.1:7401"
TIMEOUT_S = 5.0
OPTIONS = "Common options"
KEYS = "Keys"
CLUSTER = "Cluster"
SECURITY = "Security"
PLAYGROUND = "Playground"
"""Where a command stands in `kvctl --help`."""
EPILOG = (
    "Exit codes: 0 ok, 1 not found, 2 usage, 3 compare failed, 4 unavailable or no leader, 5 outcome unknown, "
    "6 refused (overloaded, no space, conflict, not allowed), 7 internal error, 8 playground or demo failed, "
    "9 standard output full or closed, 75 lock busy, 76 lock lost."
)

app = typer.Typer(
    name="kvctl",
    cls=Program,
    no_args_is_help=True,
    epilog=EPILOG,
    context_settings={"help_option_names": ["--help", "-h"]},
    pretty_exceptions_enable=False,
)

EndpointsOption = Annotated[
    str | None,
    typer.Option(
        "--endpoints",
        "-e",
        metavar="HOST:PORT,...",
        help="Nodes to talk to. Else KVCTL_ENDPOINTS, the playground last started, 127.0.0.1:7401.",
        rich_help_panel=OPTIONS,
    ),
]


def _use_credentials(directory: Path | None) -> None:
    """By the environment, where all channels look, also those of the processes that a command starts."""
    if directory is not None:
        os.environ["KVCLIENT_CREDENTIALS"] = str(directory.absolute())


CredentialsOption = Annotated[
    Path | None,
    typer.Option(
        "--credentials",
        metavar="DIR",
        callback=_use_credentials,
        help="With ca.crt, and a certificate or a token. Else KVCLIENT_CREDENTIALS.",
        rich_help_panel=OPTIONS,
    ),
]
DirOption = Annotated[
    Path | None,
    typer.Option("--dir", "-d", metavar="DIR", help="The playground's directory.", rich_help_panel=OPTIONS),
]
OutputOption = Annotated[
    Output | None,
    typer.Option(
        "--output",
        "-o",
        help="table (default), wide: all columns, nothing cut; or json.",
        rich_help_panel=OPTIONS,
    ),
]
TimeoutOption = Annotated[
    float | None,
    typer.Option(
        "--timeout",
        "-t",
        min=0.001,
        metavar="SECONDS",
        help="For the whole command (default: 5).",
        rich_help_panel=OPTIONS,
    ),
]
OperationTimeout = Annotated[
    float | None,
    typer.Option(
        "--timeout",
        "-t",
        min=0.001,
        metavar="SECONDS",
        help="For each operation (default: 5).",
        rich_help_panel=OPTIONS,
    ),
]
"""Of commands that take as long as there is to do."""
HexOption = Annotated[
    bool, typer.Option("--hex", help="Keys and values are hexadecimal.", rich_help_panel=OPTIONS)
]
Base64Option = Annotated[
    bool, typer.Option("--base64", help="Keys and values are base64.", rich_help_panel=OPTIONS)
]


Answers = Generator[Result, None, None]
"""What a command returns that has one thing after the other to show."""


class Transport(StrEnum):
    """--transport: what carries gRPC."""

    KVWIRE = "kvwire"
    GRPCIO = "grpcio"


@dataclass
class Context:
    """One command's common options."""

    endpoints_given: str | None = None
    directory: Path | None = None
    output: Output = Output.TABLE
    timeout_given_s: float | None = None
    encoding: Encoding = Encoding.TEXT

    @property
    def as_json(self) -> bool:
        """Whether answers and errors are JSON."""
        return self.output is Output.JSON

    @property
    def timeout_s(self) -> float:
        """Seconds for the whole command."""
        return self.timeout_given_s or TIMEOUT_S

    @property
    def endpoints(self) -> list[str]:
        """Where the cluster is: --endpoints, --dir, KVCTL_ENDPOINTS, the playground last started, 127.0.0.1:7401."""
        if self.endpoints_given:
            return parse_endpoints(self.endpoints_given, "--endpoints")
        if self.playground is not None:
            return playground_endpoints(self.playground)
        if from_environment := os.environ.get("KVCTL_ENDPOINTS"):
            return parse_endpoints(from_environment, "KVCTL_ENDPOINTS")
        return [DEFAULT_ENDPOINT]

    @property
    def playground(self) -> Path | None:
        """The playground's directory, if the cluster is one: that of --dir, or the last one where no endpoints are named."""
        if self.endpoints_given:
            return None
        return self.directory or (None if os.environ.get("KVCTL_ENDPOINTS") else last_playground())

    def admin(self) -> Admin:
        """A conversation with the cluster's nodes, for a `with`."""
        from kvctl.remote.admin import Admin  # gRPC is slow to import; --help does without

        return Admin(self.endpoints, self.timeout_s)


def parse_endpoints(text: str, source: str) -> list[str]:
    """ "host:port,host:port", also with kv:// in front. Raises a usage failure."""
    from kvcommon.addresses import InvalidAddress, host_and_port, reject_password

    endpoints = [part.strip() for part in text.removeprefix("kv://").split(",") if part.strip()]
    try:
        reject_password(text)
        endpoints = [host_and_port(part) for part in endpoints]
    except InvalidAddress as wrong:
        raise usage(f"{source}: {wrong.why}", wrong.instead) from None
    if not endpoints:
        raise usage(f"{source} names no endpoint", "for example --endpoints 127.0.0.1:7401,127.0.0.1:7402")
    return endpoints


def merge(before: Context | None, options: dict[str, Any]) -> Context:
    """The options after the command's name, over those before it."""
    if options.get("hex_") and options.get("base64_"):
        raise usage("--hex and --base64 cannot be combined")
    call = before or Context()
    encoding = (
        Encoding.HEX if options.get("hex_") else Encoding.BASE64 if options.get("base64_") else call.encoding
    )
    return Context(
        endpoints_given=options["endpoints"] or call.endpoints_given,
        directory=options["directory"] or call.directory,
        output=options.get("output") or call.output,
        timeout_given_s=options["timeout"] or call.timeout_given_s,
        encoding=encoding,
    )


_COMMON = {
    "endpoints": EndpointsOption,
    "credentials": CredentialsOption,
    "directory": DirOption,
    "output": OutputOption,
    "timeout": TimeoutOption,
}
_BYTES = {"hex_": HexOption, "base64_": Base64Option}


def command(
    app: typer.Typer,
    name: str,
    *synonyms: str,
    takes_bytes: bool = False,
    panel: str | None = None,
    timeout: Any = TimeoutOption,
) -> Callable[..., Any]:
    """Register a function as a command. Its first parameter gets the `Context`, the others are typer's; common options are
    added, except those that it has itself, with a meaning of its own; the answer that it returns, or each of several as it
    comes, is printed; failures end the process with their exit code.
    `timeout`: that option, where it is not for the whole command. Help does not list synonyms.
    """

    def register(function: Callable[..., Result | Answers]) -> Callable[..., Result | Answers]:
        hints = get_type_hints(function, include_extras=True)
        own = list(inspect.signature(function).parameters.values())[1:]
        possible = _COMMON | {"timeout": timeout} | (_BYTES if takes_bytes else {})
        common = {
            option: possible[option]
            for option in possible
            if option not in {parameter.name for parameter in own}
        }
        added = [
            inspect.Parameter(
                option,
                inspect.Parameter.KEYWORD_ONLY,
                default=False if option in _BYTES else None,
                annotation=annotation,
            )
            for option, annotation in common.items()
        ]
        context = inspect.Parameter("context", inspect.Parameter.KEYWORD_ONLY, annotation=typer.Context)

        @functools.wraps(function)
        def run(**given: Any) -> None:
            before: Context | None = given.pop("context").obj
            options = {option: given.pop(option) for option in common}
            call = before or Context()
            try:
                call = merge(before, options)
                everything.set(call.output is Output.WIDE)
                code = _show_all(function(call, **given), call.output)
            except BaseException as error:
                code = report(error, call.as_json or options.get("output") is Output.JSON)
            if code:
                raise SystemExit(int(code))

        parameters = [
            parameter.replace(kind=inspect.Parameter.KEYWORD_ONLY, annotation=hints[parameter.name])
            for parameter in own
        ]
        run.__signature__ = inspect.Signature([*parameters, *added, context])  # type: ignore[attr-defined]
        run.__annotations__ = {
            parameter.name: parameter.annotation for parameter in [*parameters, *added, context]
        }
        del run.__wrapped__
        paragraphs = inspect.cleandoc(function.__doc__ or "").split("\n\n")
        told = "\n\n".join(
            " ".join(paragraph.split()) for paragraph in paragraphs
        )  # the terminal has lines of its own
        app.command(name, cls=Command, help=told, rich_help_panel=panel)(run)
        for synonym in synonyms:
            app.command(synonym, cls=Command, help=told, hidden=True)(run)
        return function

    return register


def _show_all(answers: Result | Answers, output: Output) -> ExitCode:
    """Print what a command returns, as it comes. Returns the first exit code that is not 0."""
    if isinstance(answers, Result):
        show(answers, output)
        return answers.exit_code
    code = ExitCode.OK
    with closing(answers):
        for answer in answers:
            show(answer, output)
            code = code or answer.exit_code
    return code


def report(error: BaseException, as_json: bool) -> ExitCode:
    """Print what went wrong, and return the exit code. A wish to exit is raised again."""
    from kvctl.playground.files import PlaygroundError

    if isinstance(error, SystemExit | typer.Exit | typer.Abort):
        raise error

    if isinstance(error, KeyboardInterrupt):
        return ExitCode.INTERRUPTED
    if isinstance(error, OSError) and error.filename == STANDARD_OUTPUT:
        discard_output()
        why = (error.strerror or str(error)).lower()
        error = CliError(ExitCode.OUTPUT, "OUTPUT", f"the answer cannot be written to standard output: {why}")
    if isinstance(error, PlaygroundError):
        code = ExitCode.USAGE if error.usage else ExitCode.PLAYGROUND
        error = CliError(code, code.name, error.message, error.hint, log_tail=error.log_tail)
    if isinstance(error, OSError) and error.filename is not None:  # a file that the user named
        message = f"{error.filename}: {(error.strerror or str(error)).lower()}"
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
        error = CliError(ExitCode.OUTPUT, "OUTPUT", message) if is_full else usage(message)
    if isinstance(error, ModuleNotFoundError):
        error = not_installed(error) or error
    if not isinstance(error, CliError):
        trace = "".join(traceback.format_exception(error))
        error = CliError(
            ExitCode.INTERNAL, "DEFECT", f"kvctl failed: {error!r}", "please report this", log_tail=trace
        )
    error.print(as_json)
    return error.code


class WriteConsistency(StrEnum):
    """--consistency of writes."""

    STRONG = "strong"
    EVENTUAL = "eventual"


class ReadConsistency(StrEnum):
    """--consistency of reads."""

    STRONG = "strong"
    EVENTUAL = "eventual"
    SESSION = "session"
    BOUNDED = "bounded"


LimitOption = Annotated[
    int, typer.Option("--limit", "-n", min=1, max=10_000, help="Show at most this many, the latest first.")
]
