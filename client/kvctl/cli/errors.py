"""How a command fails: exit codes, and messages that say what happened, to what, and what to do.

Owns the exit codes, which scripts rely on, and the translation of every kind of error into one. Errors go to standard error;
with `-o json` as one JSON object.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum
from typing import TYPE_CHECKING, Any

from kvctl.cli.stdio import painted, wrapped

if TYPE_CHECKING:
    import grpc


class ExitCode(IntEnum):
    """What a command's exit status means."""

    OK = 0
    NOT_FOUND = 1
    """The key does not exist; the operation is unknown."""
    USAGE = 2
    """Wrong arguments, or a request that the cluster refuses as invalid."""
    COMPARE_FAILED = 3
    """The key's revision is another one, or a sum would be out of bounds. Nothing was written."""
    UNAVAILABLE = 4
    """No node answers, the shard has no leader, or the time is up. Nothing was written."""
    OUTCOME_UNKNOWN = 5
    """The write may or may not have taken effect: read before you write again."""
    REFUSED = 6
    """Overloaded, out of space, lost against another transaction, or not allowed. Nothing was written."""
    INTERNAL = 7
    """A defect, or corrupt data: of the node, or of kvctl."""
    PLAYGROUND = 8
    """A playground's daemon died or cannot be started, or a claim of the demo did not hold."""
    OUTPUT = 9
    """Standard output or an output file cannot take the data. Writes to the cluster may have happened."""
    LOCK_BUSY = 75
    """Somebody else holds the lock: the command was not run. (EX_TEMPFAIL; far from what commands answer themselves.)"""
    LOCK_LOST = 76
    """The lock was lost: the command was ended, and may be half done."""
    NOT_EXECUTABLE = 126
    """The command of `kvctl lock` cannot be executed. A shell uses the same code."""
    COMMAND_NOT_FOUND = 127
    """The command of `kvctl lock` does not exist. A shell uses the same code."""
    INTERRUPTED = 130
    """Ctrl-C. `kvctl.cli.interrupts` turns it into 143 after SIGTERM, and into 129 after SIGHUP."""


CODES_BY_REASON = {
    "INVALID_ARGUMENT": ExitCode.USAGE,
    "COMPARE_FAILED": ExitCode.COMPARE_FAILED,
    "NOT_A_NUMBER": ExitCode.USAGE,
    "NOT_LEADER": ExitCode.UNAVAILABLE,
    "WRONG_SHARD": ExitCode.UNAVAILABLE,
    "NO_LEADER": ExitCode.UNAVAILABLE,
    "UNAVAILABLE": ExitCode.UNAVAILABLE,
    "NOT_A_MEMBER": ExitCode.UNAVAILABLE,
    "OLD_COPY": ExitCode.REFUSED,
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
    "UNSUPPORTED": ExitCode.REFUSED,
    "LOCK_TIMEOUT": ExitCode.LOCK_BUSY,
    "LOCK_LOST": ExitCode.LOCK_LOST,
    "PERMISSION_DENIED": ExitCode.REFUSED,
    "UNAUTHENTICATED": ExitCode.REFUSED,
    "WRONG_CLUSTER": ExitCode.REFUSED,
    "CORRUPT": ExitCode.INTERNAL,
    "INTERNAL": ExitCode.INTERNAL,
}
"""`ErrorInfo.reason` -> exit code."""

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
"""gRPC status name -> reason, for errors that carry no ErrorInfo (they come from gRPC itself, not from a node)."""

HINTS = {
    "COMPARE_FAILED": "read the key again, and compare with the revision it has now",
    "NOT_A_NUMBER": "numbers are whole, in decimal digits; kvctl get KEY shows what it holds",
    "NO_LEADER": "an election takes a second or two: try again; if it lasts, see kvctl status (a majority must be up)",
    "NOT_LEADER": "try again; see kvctl topology",
    "UNAVAILABLE": "are the nodes up? See kvctl status, or kvctl cluster status for a playground; start one: kvctl cluster up",
    "DEADLINE_EXCEEDED": "try a longer --timeout; see kvctl status (a majority must be up for strong operations)",
    "OUTCOME_UNKNOWN": "it may or may not have taken effect: read the key before you write again",
    "OVERLOADED": "try again a little later, with fewer requests at once",
    "NO_SPACE": "delete keys, or give the nodes more disk space or a higher quota; writes resume by themselves",
    "CONFLICT": "try again",
    "SESSION_EXPIRED": "try again",
    "SESSION_LOST": "remove the file that --session names, and a new session begins",
    "CORRUPT": "see the node's log; its peers hold good copies",
    "NOT_A_MEMBER": "kvctl node list, asked of a node that serves, shows who waits and what for",
    "UNIMPLEMENTED": "is this the address of a kvnode? Its version may be older than kvctl's",
    "UNAUTHENTICATED": "--credentials DIR, or KVCLIENT_CREDENTIALS, names a directory with ca.crt and a certificate or a token",
    "PERMISSION_DENIED": "kvctl whoami shows what you may do",
    "INTERNAL": "see the node's log",
}
"""What to do, by reason."""


_GRPC_PREFIX = re.compile(r"failed to connect to all addresses; last error: \w+: \S+: ")
"""It says again what was called."""
SILENT = " does not answer: "
"""Between an address and gRPC's word that nobody there took the call."""
NO_ANSWER = "no answer"

_CONTROL = re.compile("[\\x00-\\x1f\\x7f-\\x9f\\u2028\\u2029\\u202a-\\u202e\\u2066-\\u2069]")
"""C0, DEL and C1; separators of lines and the directions of text, which make a line look like another one."""
_ESCAPES = {"\n": "\\n", "\t": "\\t", "\r": "\\r"}


def printable(text: str, keep: str = "") -> str:
    """Text that cannot command a terminal: control characters, except those in `keep`, become escapes such as \\x1b."""

    def escape(match: re.Match[str]) -> str:
        character = match[0]
        if character in keep:
            return character
        number = ord(character)
        return _ESCAPES.get(character) or (f"\\x{number:02x}" if number < 0x100 else f"\\u{number:04x}")

    return _CONTROL.sub(escape, text)


@dataclass
class CliError(Exception):
    """A failure on its way to the user."""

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
        """Whether a node answered, and denied access to this caller."""
        return self.reason in ("PERMISSION_DENIED", "UNAUTHENTICATED")

    @property
    def label(self) -> str:
        """The text that a table shows in place of the node's answer."""
        from kvcommon.errors import TLS_ADVICE

        if self.is_denial:
            return "access denied"
        return "TLS failed" if TLS_ADVICE in self.metadata else NO_ANSWER

    def print(self, as_json: bool) -> None:
        """Write it to standard error."""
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
        print(painted("error:", "red", sys.stderr) + message, file=sys.stderr)
        if self.log_tail:
            print("\n".join(f"  | {printable(line)}" for line in self.log_tail.split("\n")), file=sys.stderr)
        if self.hint:
            print(wrapped(f"hint: {printable(self.hint)}", sys.stderr), file=sys.stderr)


def usage(message: str, hint: str = "") -> CliError:
    """Wrong arguments."""
    return CliError(ExitCode.USAGE, "USAGE", message, hint)


def check_name(what: str, name: str, known: Iterable[str]) -> None:
    """Refuse to filter by what does not exist: an empty answer would look like good news. No name: no filter."""
    if name and name not in (names := sorted(set(known))):
        raise usage(f"there is no {what} {name}", f"the {what}s are {', '.join(names)}")


def not_installed(error: ModuleNotFoundError) -> CliError | None:
    """A package is missing that is not ours, and so comes with the extra `cli`."""
    package = (error.name or "").partition(".")[0]
    if not package or package.startswith("kv"):
        return None
    advice = 'in a clone of the kvnode repository, run: pip install "./client[cli]"'
    return usage(f"kvctl needs {package}, which is not installed; {advice}")


def by_reason(reason: str, message: str, metadata: Mapping[str, str] | None = None) -> CliError:
    """A failure that a node reported."""
    from kvcommon.errors import TLS_ADVICE

    metadata = metadata or {}
    code = CODES_BY_REASON.get(reason, ExitCode.INTERNAL)
    hint = HINTS.get(reason) or (HINTS["UNAVAILABLE"] if code is ExitCode.UNAVAILABLE else "")
    return CliError(code, reason, message, metadata.get(TLS_ADVICE, hint), metadata)


def from_rpc_error(error: grpc.RpcError, address: str, channel: object = None) -> CliError:
    """Return the failure that a failed call means. `channel` carried the call to the node at `address`."""
    from google.rpc import error_details_pb2, status_pb2

    from kvcommon.auth_channel import credentials_of
    from kvcommon.errors import TLS_ADVICE
    from kvcommon.tls_errors import explain_tls_failure

    call: Any = error  # grpcio raises objects that are both the error and its call
    reason = REASONS_BY_STATUS.get(call.code().name, "INTERNAL")
    message = call.details() or reason
    metadata = {"node": address}
    for name, value in call.trailing_metadata() or ():
        if name == "grpc-status-details-bin":
            for detail in status_pb2.Status.FromString(value).details:
                info = error_details_pb2.ErrorInfo()
                if detail.Unpack(info) and info.domain == "kvnode":
                    return by_reason(info.reason, message, dict(info.metadata) | metadata)
    if _GRPC_PREFIX.match(message) and (problem := explain_tls_failure(message, credentials_of(channel))):
        message = f"{address}{SILENT}{problem.cause}"
        metadata[TLS_ADVICE] = problem.advice
    elif reason == "UNAVAILABLE":
        refused = "connection refused" in message.lower()
        message = f"{address}{SILENT}{'connection refused' if refused else _GRPC_PREFIX.sub('', message)}"
    elif reason == "DEADLINE_EXCEEDED":
        message = f"{address} did not answer in time"
    return by_reason(reason, message, metadata)
