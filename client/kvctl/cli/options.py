"""The options that all commands share, and the `command` decorator that registers a command.

The common options are accepted both before and after the command's name. The decorator also prints the
command's results and turns its errors into exit codes.
"""

from __future__ import annotations

import errno
import functools
import inspect
import os
import re
import traceback
from collections.abc import Callable, Generator, Iterable
from contextlib import closing
from dataclasses import dataclass, replace
from enum import StrEnum
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, get_type_hints
from urllib.parse import quote

import typer

from kvctl.cli.errors import CliError, ExitCode, not_installed, usage
from kvctl.cli.output import Encoding, Output, Result, note, show, wide_output
from kvctl.cli.parser import Command, Group
from kvctl.cli.stdio import STANDARD_OUTPUT, discard_output
from kvctl.playground.current import last_playground, playground_endpoints

if TYPE_CHECKING:
    from kvclient.uri import ClusterUri
    from kvcommon.credentials import Credentials
    from kvctl.remote.admin import Admin

DEFAULT_ENDPOINT = "127.0.0.1:7401"
URL_VARIABLES = ("KVCTL_ENDPOINTS", "KVCLIENT_URL")
TIMEOUT_S = 5.0
PAUSE_MS = 300
OPTIONS = "Common options"
KEYS = "Keys"
CLUSTER = "Cluster"
SECURITY = "Security"
PLAYGROUND = "Playground"
"""The titles of the panels in `kvctl --help-all`."""

app = typer.Typer()
"""The top-level commands and groups of the modules imported so far. `kvctl.app` builds them on demand."""


def command_group(name: str, panel: str, help_text: str, cls: type[Group] = Group) -> typer.Typer:
    """Create a group of commands, such as `kvctl lease`, that the help lists in `panel`."""
    group = typer.Typer(cls=cls, no_args_is_help=True, help=help_text)
    app.add_typer(group, name=name, rich_help_panel=panel)
    return group


_common_option = functools.partial(typer.Option, rich_help_panel=OPTIONS)


def timeout_option(help_text: str) -> Any:
    """Declare --timeout, with a help text that says what the timeout applies to."""
    return _common_option("--timeout", "-t", min=0.001, metavar="SECONDS", help=help_text)


def _not_empty(endpoints: str | None) -> str | None:
    """Reject `-e "$UNSET"`, which would otherwise select another cluster."""
    if endpoints is not None and not endpoints.strip():
        raise typer.BadParameter("it is empty; write HOST:PORT, or omit the option.")
    return endpoints


EndpointsOption = Annotated[
    str | None,
    _common_option(
        "--endpoints",
        "-e",
        metavar="URL",
        callback=_not_empty,
        help="The cluster, as HOST:PORT,... or kv://HOST:PORT,.../NAMESPACE. Default: KVCTL_ENDPOINTS, "
        "KVCLIENT_URL, the playground started last, or 127.0.0.1:7401.",
    ),
]


def _use_credentials(directory: Path | None) -> Path | None:
    """Export the directory to the environment, where all channels and child processes read it."""
    if directory is not None:
        os.environ["KVCLIENT_CREDENTIALS"] = str(directory.absolute())
    return directory


CredentialsOption = Annotated[
    Path | None,
    _common_option(
        "--credentials",
        metavar="DIR",
        callback=_use_credentials,
        help="Directory with ca.crt and a certificate or token. Default: the URL's, or KVCLIENT_CREDENTIALS.",
    ),
]
DirOption = Annotated[
    Path | None, _common_option("--dir", "-d", metavar="DIR", help="Use the playground in this directory.")
]
OutputOption = Annotated[
    Output | None,
    _common_option(
        "--output", "-o", help="Output format: table (default), wide (all columns, not truncated) or json."
    ),
]
TimeoutOption = Annotated[float | None, timeout_option("Timeout for the whole command (default: 5).")]
OperationTimeout = Annotated[float | None, timeout_option("Timeout for each operation (default: 5).")]
"""The --timeout option of commands whose total duration is unbounded."""
HexOption = Annotated[bool, _common_option("--hex", help="Keys and values are hexadecimal.")]
Base64Option = Annotated[bool, _common_option("--base64", help="Keys and values are base64.")]


Results = Generator[Result]
"""The return type of a command that yields several results over time."""


class Transport(StrEnum):
    """The gRPC implementation that --transport selects."""

    KVWIRE = "kvwire"
    GRPCIO = "grpcio"


@dataclass
class Context:
    """The common options of one command invocation."""

    endpoints_option: str | None = None
    directory: Path | None = None
    output: Output = Output.TABLE
    timeout_option_s: float | None = None
    encoding: Encoding = Encoding.TEXT
    credentials: Path | None = None

    @property
    def as_json(self) -> bool:
        """True if results and errors are printed as JSON."""
        return self.output is Output.JSON

    @property
    def timeout_s(self) -> float:
        """The timeout of the command in seconds: --timeout, or else that of the URL."""
        if self.timeout_option_s:
            return self.timeout_option_s
        return self._settings.timeout if self.url_source and "timeout=" in self.url else TIMEOUT_S

    @property
    def url_source(self) -> str:
        """The option or the variable that names the cluster, or "" for a playground or the default."""
        if self.endpoints_option:
            return "--endpoints"
        variables = () if self.directory else URL_VARIABLES
        return next((name for name in variables if os.environ.get(name, "").strip()), "")

    @property
    def playground(self) -> Path | None:
        """The directory of the selected playground, or None if the command does not target one."""
        return None if self.url_source else self.directory or last_playground()

    @property
    def url(self) -> str:
        """The URL of the cluster, for the SDK.

        The sources are, in order: --endpoints, --dir, the `URL_VARIABLES`, the playground started last, and
        `DEFAULT_ENDPOINT`. Only the first of them counts, so a namespace never applies to another cluster.
        """
        if source := self.url_source:
            text = (self.endpoints_option or os.environ[source]).strip(", \t\r\n")
        else:
            playground = self.playground
            text = ",".join(playground_endpoints(playground)) if playground else DEFAULT_ENDPOINT
        if self.credentials and "credentials=" in text:  # The last value of a setting applies.
            text += f"&credentials={quote(os.fsencode(self.credentials.absolute()))}"
        return text if "://" in text else f"kv://{text}"

    @property
    def uri(self) -> ClusterUri:
        """The parsed `url`. Its credentials apply to all channels that are opened afterwards."""
        uri = self._parse(None)
        _use_credentials(uri.credentials.directory)
        return uri

    @property
    def endpoints(self) -> list[str]:
        """The addresses to connect to."""
        return list(self.uri.endpoints)

    @functools.cached_property
    def namespace(self) -> bytes:
        """The prefix that the URL gives to all keys."""
        return self._settings.namespace if self.url_source else b""

    @property
    def namespace_text(self) -> str:
        """The namespace and its source, for messages."""
        return f"the namespace '{Encoding.TEXT.encode(self.namespace)}' of {self.url_source}"

    @property
    def differs_from_application(self) -> bool:
        """True if KVCLIENT_URL is set, and names another namespace or none of the `endpoints`."""
        url = os.environ.get("KVCLIENT_URL", "").strip()
        if not url or self.url_source == "KVCLIENT_URL":
            return False
        application = Context(url)
        return not application.names_any(self._settings.endpoints) or application.namespace != self.namespace

    def names_any(self, endpoints: Iterable[str]) -> bool:
        """Return True if `url` is valid and contains one of the addresses."""
        try:
            return not set(self._settings.endpoints).isdisjoint(endpoints)
        except CliError:
            return False

    @property
    def _settings(self) -> ClusterUri:
        """The parsed `url` without credentials, which a command that reads only files does not need."""
        from kvcommon.credentials import NO_CREDENTIALS

        return self._parse(NO_CREDENTIALS)

    def _parse(self, credentials: Credentials | None) -> ClusterUri:
        from kvclient.errors import InvalidArgument
        from kvclient.uri import parse_uri

        try:
            return parse_uri(self.url, credentials)
        except InvalidArgument as error:
            if not self.url_source or error.metadata.get("field") == "credentials":
                raise usage(error.message) from None
            message, _, right = error.message.removeprefix("uri: ").partition("; write ")
            raise usage(f"{self.url_source}: {message}", right and f"write {right}") from None

    def without_namespace(self) -> Context:
        """Return these options for the whole cluster."""
        if not self.namespace:
            return self
        return replace(self, endpoints_option=re.sub(r"^(kv://[^/?]*)[^?]*", r"\1", self.url))

    def ignore_namespace(self, reason: str) -> None:
        """Tell the user that the command is not limited to the namespace, if there is one."""
        if self.namespace:
            note(f"{self.namespace_text} does not apply, because {reason}")

    def reject_namespace(self, reason: str) -> None:
        """Raise a usage error if there is a namespace. This is for changes that would reach beyond it."""
        if self.namespace:
            hint = f"to act on the whole cluster, pass --endpoints {self.without_namespace().url}"
            raise usage(f"{self.namespace_text} cannot be used, because {reason}", hint)

    def admin(self) -> Admin:
        """Return an admin client for the cluster, to be used as a context manager."""
        from kvctl.remote.admin import Admin  # gRPC is slow to import, and --help does not need it.

        return Admin(self.endpoints, self.timeout_s)


def parse_endpoints(text: str, source: str) -> list[str]:
    """Parse the "host:port,host:port" of new nodes or of etcd. Errors name `source` as the origin."""
    from kvcommon.addresses import InvalidAddress, host_and_port, reject_password

    endpoints = [part.strip() for part in text.split(",") if part.strip()]
    try:
        reject_password(text)
        endpoints = [host_and_port(part) for part in endpoints]
    except InvalidAddress as error:
        raise usage(f"{source}: {error.reason}", error.instead) from None
    if not endpoints:
        raise usage(f"{source} contains no endpoint", "write HOST:PORT")
    return endpoints


def merge(root: Context, options: dict[str, Any]) -> Context:
    """Merge the options after the command's name over those before it."""
    if options.get("hex_") and options.get("base64_"):
        raise usage("--hex and --base64 cannot be combined")
    encoding = Encoding.TEXT
    if options.get("hex_"):
        encoding = Encoding.HEX
    elif options.get("base64_"):
        encoding = Encoding.BASE64
    return Context(
        endpoints_option=options["endpoints"] or (None if options["directory"] else root.endpoints_option),
        directory=options["directory"] or root.directory,
        output=options.get("output") or root.output,
        timeout_option_s=options["timeout"] or root.timeout_option_s,
        encoding=encoding,
        credentials=options["credentials"] or root.credentials,
    )


_COMMON = {
    "endpoints": EndpointsOption,
    "credentials": CredentialsOption,
    "directory": DirOption,
    "output": OutputOption,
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
    """Return a decorator that registers a function as a command.

    The function's first parameter receives the `Context`, and typer parses the others. Its docstring is the
    help text. The common options are added unless the function has a parameter of the same name. Each
    `Result` that it returns or yields is printed, and an error exits with the matching code.

    Args:
        app: The group to add the command to.
        name: The command's name.
        *synonyms: Alternative names, which the help does not list.
        takes_bytes: Whether to add --hex and --base64.
        panel: The help panel that lists the command.
        timeout: The annotation of --timeout, for commands in which it has a different scope.
    """

    def register(function: Callable[..., Result | Results]) -> Callable[..., Result | Results]:
        hints = get_type_hints(function, include_extras=True)
        _, *own = inspect.signature(function).parameters.values()
        possible = _COMMON | {"timeout": timeout} | (_BYTES if takes_bytes else {})
        common = [option for option in possible if option not in hints]
        parameters = [_parameter(given.name, hints[given.name], given.default) for given in own]
        for option in common:
            parameters.append(_parameter(option, possible[option], False if option in _BYTES else None))
        parameters.append(_parameter("context", typer.Context))

        def run(**given: Any) -> None:
            context: Context = given.pop("context").obj
            options = {option: given.pop(option) for option in common}
            try:
                context = merge(context, options)
                wide_output.set(context.output is Output.WIDE)
                code = _show_all(function(context, **given), context.output)
            except BaseException as error:
                code = report_error(error, context.as_json or options.get("output") is Output.JSON)
            if code:
                raise SystemExit(int(code))

        run.__module__ = function.__module__
        run.__signature__ = inspect.Signature(parameters)  # type: ignore[attr-defined]
        run.__annotations__ = {parameter.name: parameter.annotation for parameter in parameters}
        paragraphs = inspect.cleandoc(function.__doc__ or "").split("\n\n")
        # Remove the docstring's line breaks, so that the help wraps at the terminal's width.
        help_text = "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)
        app.command(name, cls=Command, help=help_text, rich_help_panel=panel)(run)
        for synonym in synonyms:
            app.command(synonym, cls=Command, help=help_text, hidden=True)(run)
        return function

    return register


def _parameter(name: str, annotation: Any, default: Any = inspect.Parameter.empty) -> inspect.Parameter:
    return inspect.Parameter(name, inspect.Parameter.KEYWORD_ONLY, default=default, annotation=annotation)


def _show_all(results: Result | Results, output: Output) -> ExitCode:
    """Print a command's results as they arrive, and return the first non-zero exit code."""
    if isinstance(results, Result):
        show(results, output)
        return results.exit_code
    code = ExitCode.OK
    with closing(results):
        for result in results:
            show(result, output)
            code = code or result.exit_code
    return code


def report_error(error: BaseException, as_json: bool) -> ExitCode:
    """Print an error and return its exit code. Exceptions that request an exit are re-raised."""
    from kvctl.playground.files import PlaygroundError

    if isinstance(error, SystemExit | typer.Exit | typer.Abort):
        raise error

    if isinstance(error, KeyboardInterrupt):
        return ExitCode.INTERRUPTED
    if isinstance(error, OSError) and error.filename == STANDARD_OUTPUT:
        discard_output()
        reason = (error.strerror or str(error)).lower()
        error = CliError(ExitCode.OUTPUT, "OUTPUT", f"cannot write to standard output: {reason}")
    if isinstance(error, PlaygroundError):
        code = ExitCode.USAGE if error.usage else ExitCode.PLAYGROUND
        error = CliError(code, code.name, error.message, error.hint, log_tail=error.log_tail)
    # The error is about a file that the user named.
    if isinstance(error, OSError) and error.filename is not None:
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
    """The values of --consistency for writes."""

    STRONG = "strong"
    EVENTUAL = "eventual"


class ReadConsistency(StrEnum):
    """The values of --consistency for reads."""

    STRONG = "strong"
    EVENTUAL = "eventual"
    SESSION = "session"
    BOUNDED = "bounded"


LimitOption = Annotated[
    int, typer.Option("--limit", "-n", min=1, max=10_000, help="Maximum number of entries to show.")
]
PauseOption = Annotated[
    int,
    typer.Option(
        "--pause-ms", min=1, max=1_000, metavar="MS", help="Maximum time to pause commits for the snapshot."
    ),
]
