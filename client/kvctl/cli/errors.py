"""Exit codes, and the translation of errors into messages and hints for the user.

Scripts rely on the exit codes, so they must not change. Errors are printed to standard error, as a single
JSON object with `-o json`.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from kvcommon.member_names import node_of
from kvctl.cli.stdio import styled, wrapped

if TYPE_CHECKING:
    import grpc


class ExitCode(IntEnum):
    """The exit status of a command."""

    OK = 0
    """The command succeeded. This includes deleting a key that does not exist."""
    NOT_FOUND = 1
    """The key, write or transaction does not exist."""
    USAGE = 2
    """The arguments are invalid, or the cluster rejected the request as invalid."""
    COMPARE_FAILED = 3
    """The key has a different revision, a sum would be out of bounds, or a comparison is false in a
    transaction without `else`. Nothing was written. `kvctl etcd check` uses this code for warnings.
    """
    UNAVAILABLE = 4
    """No node is reachable, the node has not joined a cluster yet, the shard has no leader, or the timeout
    expired. Nothing was written.
    """
    OUTCOME_UNKNOWN = 5
    """The write may or may not have taken effect. Read the key before you write again."""
    REFUSED = 6
    """The request was rejected because of overload, lack of space, a conflict, an impossible membership
    change or missing permissions. Nothing was written.
    """
    INTERNAL = 7
    """A bug in the node or in kvctl, or corrupt data."""
    PLAYGROUND = 8
    """A playground node exited or could not be started, or a check of the demo failed."""
    OUTPUT = 9
    """The output could not be written. Writes to the cluster may have taken effect."""
    LOCK_BUSY = 75
    """Another client holds the lock, so the command was not run.

    This is EX_TEMPFAIL, which is unlikely to collide with the command's own exit codes.
    """
    LOCK_LOST = 76
    """The lock was lost, so the command was terminated and may be incomplete."""
    NOT_EXECUTABLE = 126
    """The command of `kvctl lock` cannot be executed. A shell uses the same code."""
    COMMAND_NOT_FOUND = 127
    """The command of `kvctl lock` does not exist. A shell uses the same code."""
    INTERRUPTED = 130
    """The command was interrupted by Ctrl-C. After SIGTERM the code is 143, and after SIGHUP it is 129."""


CODES_BY_REASON = {
    "INVALID_ARGUMENT": ExitCode.USAGE,
    "COMPARE_FAILED": ExitCode.COMPARE_FAILED,
    "NOT_A_NUMBER": ExitCode.USAGE,
    "NOT_LEADER": ExitCode.UNAVAILABLE,
    "WRONG_SHARD": ExitCode.UNAVAILABLE,
    "NO_LEADER": ExitCode.UNAVAILABLE,
    "UNAVAILABLE": ExitCode.UNAVAILABLE,
    "NOT_A_MEMBER": ExitCode.UNAVAILABLE,
    "STALE_DATA_DIR": ExitCode.REFUSED,
    "CONNECT_FAILED": ExitCode.UNAVAILABLE,
    "CONNECTION_LOST": ExitCode.UNAVAILABLE,
    "DEADLINE_EXCEEDED": ExitCode.UNAVAILABLE,
    "OUTCOME_UNKNOWN": ExitCode.OUTCOME_UNKNOWN,
    "CONFLICT": ExitCode.REFUSED,
    "SESSION_EXPIRED": ExitCode.REFUSED,
    "SESSION_LOST": ExitCode.REFUSED,
    "CHANGE_REFUSED": ExitCode.REFUSED,
    "OVERLOADED": ExitCode.REFUSED,
    "NO_SPACE": ExitCode.REFUSED,
    "COMPACTED": ExitCode.REFUSED,
    "LEASE_ENDED": ExitCode.REFUSED,
    "KEYSPACE_ERROR": ExitCode.REFUSED,
    "UNSUPPORTED": ExitCode.REFUSED,
    "LOCK_TIMEOUT": ExitCode.LOCK_BUSY,
    "LOCK_LOST": ExitCode.LOCK_LOST,
    "PERMISSION_DENIED": ExitCode.REFUSED,
    "UNAUTHENTICATED": ExitCode.REFUSED,
    "WRONG_CLUSTER": ExitCode.REFUSED,
    "CORRUPT": ExitCode.INTERNAL,
    "INTERNAL": ExitCode.INTERNAL,
}
"""The exit code for each `ErrorInfo.reason`."""

REASONS_BY_STATUS = {
    "INVALID_ARGUMENT": "INVALID_ARGUMENT",
    "OUT_OF_RANGE": "INVALID_ARGUMENT",
    "UNAVAILABLE": "UNAVAILABLE",
    "DEADLINE_EXCEEDED": "DEADLINE_EXCEEDED",
    "CANCELLED": "UNAVAILABLE",
    "RESOURCE_EXHAUSTED": "OVERLOADED",
    "ABORTED": "CONFLICT",
    "FAILED_PRECONDITION": "NOT_LEADER",
    "DATA_LOSS": "CORRUPT",
    "UNIMPLEMENTED": "UNIMPLEMENTED",
    "PERMISSION_DENIED": "PERMISSION_DENIED",
    "UNAUTHENTICATED": "UNAUTHENTICATED",
}
"""The reason for each gRPC status. Used for errors from gRPC itself, which carry no ErrorInfo."""

HINTS = {
    "COMPARE_FAILED": "read the key again and retry with its current revision",
    "NOT_A_NUMBER": "the value must be a decimal integer; check it with kvctl get KEY",
    "NO_LEADER": "retry in a few seconds, after the election; if the error persists, "
    "check with kvctl status that a majority of the nodes is up",
    "NOT_LEADER": "try again; kvctl topology shows the current leaders",
    "UNAVAILABLE": "check that the nodes are up with kvctl status (playground: kvctl cluster status), "
    "or start a playground with kvctl cluster up",
    "DEADLINE_EXCEEDED": "try a longer --timeout, "
    "and check with kvctl status that a majority of the nodes is up",
    "OUTCOME_UNKNOWN": "the write may or may not have taken effect: read the key before you write again",
    "OVERLOADED": "try again later, with fewer concurrent requests",
    "NO_SPACE": "free space on the nodes, or give them more disk space or quota; writes resume automatically",
    "CONFLICT": "try again",
    "SESSION_EXPIRED": "try again",
    "SESSION_LOST": "remove the --session file to start a new session",
    "CORRUPT": "see the node's log; the other replicas should have intact data",
    "NOT_A_MEMBER": "run kvctl node list against an active member to see which nodes are waiting to "
    "join, and why",
    "UNIMPLEMENTED": "check that this is the address of a kvnode, and that it is not older than kvctl",
    "UNAUTHENTICATED": "set --credentials DIR or KVCLIENT_CREDENTIALS to a directory with ca.crt and a "
    "certificate or token",
    "PERMISSION_DENIED": "kvctl whoami shows your permissions",
    "INTERNAL": "see the node's log",
}
"""The advice to print for each reason."""


_GRPC_PREFIX = re.compile(r"failed to connect to all addresses; last error: \w+: \S+: ")
"""Matches the start of gRPC's connection errors, which only repeats the address."""
UNREACHABLE_SEPARATOR = " is unreachable: "
"""Separates the address from the cause in the message of a connection error."""
NO_ANSWER = "no answer"

_CONTROL = re.compile("[\\x00-\\x1f\\x7f-\\x9f\\u2028\\u2029\\u202a-\\u202e\\u2066-\\u2069]")
"""Matches C0, DEL and C1 controls, line separators and bidirectional overrides, which can disguise output."""
_ESCAPES = {"\n": "\\n", "\t": "\\t", "\r": "\\r"}


def printable(text: str, keep: str = "") -> str:
    """Escape control characters, except those in `keep`, so that the text is safe for a terminal."""

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        if character in keep:
            return character
        number = ord(character)
        return _ESCAPES.get(character) or (f"\\x{number:02x}" if number < 0x100 else f"\\u{number:04x}")

    return _CONTROL.sub(escape, text)


@dataclass
class CliError(Exception):
    """An error to report to the user, with its exit code and an optional hint."""

    code: ExitCode
    reason: str
    message: str
    hint: str = ""
    metadata: Mapping[str, str] = field(default_factory=dict)
    log_tail: str = ""

    def __post_init__(self) -> None:
        if self.reason in ("USAGE", "PLAYGROUND"):  # These errors quote arguments, which may be URLs.
            from kvcommon.addresses import redact_message

            self.message = redact_message(self.message)
            self.hint = redact_message(self.hint)

    @property
    def is_denial(self) -> bool:
        """True if the node responded but denied access."""
        return self.reason in ("PERMISSION_DENIED", "UNAUTHENTICATED")

    @property
    def label(self) -> str:
        """The short text that a table shows in place of the node's response."""
        from kvcommon.errors import TLS_ADVICE

        if self.is_denial:
            return "access denied"
        return "TLS failed" if TLS_ADVICE in self.metadata else NO_ANSWER

    def print(self, as_json: bool) -> None:
        """Print the error to standard error."""
        if as_json:
            error = {"reason": self.reason, "message": self.message, "exit_code": int(self.code)}
            if self.hint:
                error["hint"] = self.hint
            if self.metadata:
                error["metadata"] = dict(self.metadata)
            if self.log_tail:
                error["log_tail"] = self.log_tail
            print(json.dumps({"error": error}), file=sys.stderr)
            return
        message = wrapped(f"error: {printable(self.message)}", sys.stderr).removeprefix("error:")
        print(styled("error:", "red", sys.stderr) + message, file=sys.stderr)
        if self.log_tail:
            print("\n".join(f"  | {printable(line)}" for line in self.log_tail.split("\n")), file=sys.stderr)
        if self.hint:
            print(wrapped(f"hint: {printable(self.hint)}", sys.stderr), file=sys.stderr)


def usage(message: str, hint: str = "") -> CliError:
    """Return a usage error, which has exit code 2."""
    return CliError(ExitCode.USAGE, "USAGE", message, hint)


def not_found(message: str, hint: str = "") -> CliError:
    """Return the error for something that does not exist, which has exit code 1."""
    return CliError(ExitCode.NOT_FOUND, "NOT_FOUND", message, hint)


def successes[Node, Response](responses: Mapping[Node, Response | CliError]) -> dict[Node, Response]:
    """Return the responses of the nodes whose call did not fail."""
    return {node: response for node, response in responses.items() if not isinstance(response, CliError)}


def check_name(what: str, name: str, known: Iterable[str]) -> None:
    """Raise a usage error if `name` is neither empty nor in `known`.

    Filtering by a mistyped name would give an empty result, which looks like good news.
    """
    names = sorted(set(known))
    if name and name not in names and not (what == "node" and name in map(node_of, names)):
        raise usage(f"there is no {what} {name}", f"the {what}s are {', '.join(names)}")


def not_installed(error: ModuleNotFoundError) -> CliError | None:
    """Return an error that explains how to install the `cli` extra, or None if our own module is missing."""
    package = (error.name or "").partition(".")[0]
    if not package or package.startswith("kv"):
        return None
    if package == "hdrh":  # The package is a dependency only on the platforms for which it has wheels.
        return usage(
            "kvctl bench --hdr needs the package hdrhistogram, which is not installed",
            "with a C compiler, run: pip install hdrhistogram",
        )
    advice = 'in a clone of the kvnode repository, run: pip install "./client[cli]"'
    return usage(f"kvctl needs {package}, which is not installed; {advice}")


def error_for_reason(reason: str, message: str, metadata: Mapping[str, str] | None = None) -> CliError:
    """Return the error for an `ErrorInfo.reason`, with the matching exit code and hint."""
    from kvcommon.errors import TLS_ADVICE

    metadata = metadata or {}
    code = CODES_BY_REASON.get(reason, ExitCode.INTERNAL)
    hint = HINTS.get(reason) or (HINTS["UNAVAILABLE"] if code is ExitCode.UNAVAILABLE else "")
    if (
        reason == "INVALID_ARGUMENT"
        and metadata.get("field") in ("change", "operation")
        and "missing" in message
    ):
        # kvctl always sets these oneofs. They look empty to a node that does not know the chosen field.
        hint = HINTS["UNIMPLEMENTED"]
    return CliError(code, reason, message, metadata.get(TLS_ADVICE, hint), metadata)


def from_rpc_error(error: grpc.RpcError, address: str, channel: object = None) -> CliError:
    """Convert a failed RPC to a `CliError`. `channel` is the channel to the node at `address`."""
    from google.rpc import error_details_pb2, status_pb2

    from kvcommon.auth_channel import credentials_of
    from kvcommon.errors import TLS_ADVICE
    from kvcommon.tls_errors import explain_tls_failure

    call: Any = error  # grpcio's errors also implement the call interface.
    reason = REASONS_BY_STATUS.get(call.code().name, "INTERNAL")
    message = call.details() or reason
    metadata = {"node": address}
    for name, value in call.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            for detail in status_pb2.Status.FromString(value).details:
                info = error_details_pb2.ErrorInfo()
                if detail.Unpack(info) and info.domain == "kvnode":
                    return error_for_reason(info.reason, message, dict(info.metadata) | metadata)
    if _GRPC_PREFIX.match(message) and (problem := explain_tls_failure(message, credentials_of(channel))):
        message = f"{address}{UNREACHABLE_SEPARATOR}{problem.cause}"
        metadata[TLS_ADVICE] = problem.advice
    elif reason == "UNAVAILABLE":
        refused = "connection refused" in message.lower()
        cause = "connection refused" if refused else _GRPC_PREFIX.sub("", message)
        message = f"{address}{UNREACHABLE_SEPARATOR}{cause}"
    elif reason == "DEADLINE_EXCEEDED":
        message = f"{address} did not respond before the timeout"
    return error_for_reason(reason, message, metadata)
