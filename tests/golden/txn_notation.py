"""Parses and formats the transaction notation of the golden scripts.

In `if a0=1 b1!=2 c0@3 d1@0 then a0=2 -b1 else a0 c*`, `=` and `!=` compare values and `@` compares a
revision, where 0 means that the key is missing. In a branch, `a0=2` is a put, `-b1` a delete, `a0` a get and
`c*` a range. Without `if`, all words are operations of the then branch.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from kvapi.v1 import kv_pb2, replication_pb2, two_phase_commit_pb2
from kvnode.codec.messages import TxnResponse
from kvnode.errors import KvnodeError
from kvnode.protocol.eventual.write import write_of
from kvnode.protocol.two_phase_commit.attempt import Aborted, Outcome
from kvnode.protocol.two_phase_commit.messages import txn_of
from kvnode.shard.apply_result import ApplyResult, Decision
from kvnode.shard.client_sessions import TxnResult, WriteResult
from kvnode.shard.transaction_table import AlreadyResolved, Locked, TxnOutcome, Vote
from kvnode.types import Txn
from tests.golden.notation import format_write
from tests.support.messages import to_generated, to_library

Operation = kv_pb2.BatchOperation
Compare = kv_pb2.Compare
STATES = two_phase_commit_pb2.TransactionState


def name_of(txn: Txn) -> str:
    """Return the transaction's name in the script."""
    return txn.id.rstrip(b"\0").decode()


# ---- parsing ---------------------------------------------------------------------------------------------


def request(words: Sequence[str]) -> kv_pb2.TxnRequest:
    """Parse a transaction request."""
    sections: dict[str, list[str]] = {"if": [], "then": [], "else": []}
    section = "then"
    for word in words:
        if word in sections:
            section = word
        else:
            sections[section].append(word)
    return kv_pb2.TxnRequest(
        compare=map(compare, sections["if"]),
        then=map(operation, sections["then"]),
        otherwise=map(operation, sections["else"]),
    )


def compare(word: str) -> Compare:
    """Parse a compare: `a0=1`, `a0!=1` or `a0@3`."""
    if "@" in word:
        key, _, revision = word.partition("@")
        return Compare(key=key.encode(), revision=int(revision))
    key, _, value = word.partition("=")
    operator = kv_pb2.COMPARE_OPERATOR_NOT_EQUAL if key.endswith("!") else kv_pb2.COMPARE_OPERATOR_EQUAL
    return Compare(key=key.rstrip("!").encode(), operator=operator, value=value.encode())


def operation(word: str) -> Operation:
    """Parse an operation: `a0=1`, `-a0`, `a0` or `a*`."""
    key, is_put, value = word.partition("=")
    if is_put:
        return Operation(put=kv_pb2.PutRequest(key=key.encode(), value=value.encode()))
    if key.startswith("-"):
        return Operation(delete=kv_pb2.DeleteRequest(key=key[1:].encode()))
    if key.endswith("*"):
        return Operation(range=kv_pb2.RangeRequest(prefix=key[:-1].encode()))
    return Operation(get=kv_pb2.GetRequest(key=key.encode()))


# ---- formatting ------------------------------------------------------------------------------------------


def format_part(part: two_phase_commit_pb2.TransactionPart) -> str:
    """Format one shard's part of a transaction."""
    then = " ".join(map(format_operation, part.then))
    if not part.compare and not part.otherwise:
        return then
    compares = " ".join(map(format_compare, part.compare))
    words = ("if", compares), ("then", then), ("else", " ".join(map(format_operation, part.otherwise)))
    return " ".join(f"{name} {what}" for name, what in words if what)


def format_compare(message: Compare) -> str:
    """Format a compare in the notation that `compare` parses."""
    if message.HasField("revision"):
        return f"{message.key.decode()}@{message.revision}"
    operator = "!=" if message.operator == kv_pb2.COMPARE_OPERATOR_NOT_EQUAL else "="
    return f"{message.key.decode()}{operator}{message.value.decode()}"


def format_operation(message: Operation) -> str:
    """Format an operation in the notation that `operation` parses."""
    which = message.WhichOneof("operation")
    if which == "put":
        return f"{message.put.key.decode()}={message.put.value.decode()}"
    if which == "range":
        return f"{message.range.prefix.decode()}*"
    return f"-{message.delete.key.decode()}" if which == "delete" else message.get.key.decode()


def format_results(results: Iterable[kv_pb2.BatchResult]) -> str:
    """Format the revisions of writes and the values of reads."""
    words = []
    for result in results:
        which = result.WhichOneof("result")
        if which == "get":
            words.append(repr(result.get.value.decode()) if result.get.found else "none")
        elif which == "range":
            words.append(
                "["
                + " ".join(f"{item.key.decode()}={item.value.decode()}" for item in result.range.items)
                + "]"
            )
        else:
            words.append(f"revision {getattr(result, which or '').revision}")
    return ", ".join(words) or "nothing"


def format_outcome(outcome: Outcome) -> str:
    """Format the result that a client receives."""
    if isinstance(outcome, Aborted):
        return "aborted, retryable"
    if isinstance(outcome, KvnodeError):
        return outcome.reason
    return f"done{' (else)' * (not outcome.succeeded)}: {format_results(to_library(outcome).results)}"


def format_txn_outcome(end: TxnOutcome) -> str:
    """Format a transaction's outcome."""
    return "COMMITTED" + " (else)" * (not end.succeeded) if end.committed else "ABORTED"


def format_command(command: replication_pb2.Command) -> str:
    """Format the command of a log entry."""
    which = command.WhichOneof("operation")
    client = _format_client(command)
    if which == "forget":
        return "forget " + " ".join(
            name_of(txn_of(to_generated(message))) for message in command.forget.transactions
        )
    if which == "sequence":
        return "sequence " + ", ".join(
            map(format_write, map(write_of, to_generated(command.sequence).writes))
        )
    if which == "transact":
        return f"transact {format_part(command.transact.part)}{client}"
    if which == "put":
        expected = f" if revision {command.put.if_revision}" if command.put.HasField("if_revision") else ""
        return f"put {command.put.key.decode()}={command.put.value.decode()}{expected}{client}"
    body = getattr(command, which or "")
    name = name_of(txn_of(to_generated(body.transaction)))
    if which == "prepare":
        return f"prepare {name} {format_part(body.part)}{_format_client(body)}"
    return f"{which} {name} {format_decision(body)}" + " unless voted" * command.resolve.unless_voted


def _format_client(command: replication_pb2.Command | replication_pb2.PrepareCommand) -> str:
    request_id = command.request
    return f" as {request_id.session.decode()}.{request_id.sequence}" if command.HasField("request") else ""


def format_decision(message: replication_pb2.DecideCommand | replication_pb2.ResolveCommand) -> str:
    """Format the decision that a decide or resolve requests."""
    return "commit" + " (else)" * (not message.succeeded) if message.commit else "abort"


def format_apply_result(result: ApplyResult) -> str:
    """Format the result of applying an entry."""
    if isinstance(result, Vote):
        return "yes" if result.matched else "yes, compare failed"
    if isinstance(result, AlreadyResolved):
        return f"no, already {format_txn_outcome(result.outcome)}"
    if isinstance(result, Locked):
        return "locked by " + " ".join(map(name_of, result.holders))
    if isinstance(result, Decision):
        return "forgotten" if result.forgotten else format_txn_outcome(result.outcome)
    if isinstance(result, WriteResult):
        return f"done, revision {result.revision}"
    if isinstance(result, KvnodeError):
        return result.reason
    if isinstance(result, TxnResult):
        return format_outcome(TxnResponse.decode(result.response))
    return "done"
