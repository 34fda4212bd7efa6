"""`kvctl txn run | list | show | resolve`: transactions, as applications run them and as operators see them.

Owns how they look. The file's format is `kvctl.formats.txn_file`, what the nodes' answers mean together is `kvctl.txn_report`.
"""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple

import typer
from typer.core import TyperGroup

from kvctl.cli.completion import complete_shard
from kvctl.cli.errors import CliError, ExitCode
from kvctl.cli.format import as_plain, count_text, duration_text, hlc_time
from kvctl.cli.format_kv import item_json, items_json, served_json, served_text
from kvctl.cli.format_status import failure_notes
from kvctl.cli.options import KEYS, Context, LimitOption, app, command
from kvctl.cli.output import Notice, Part, Result, note
from kvctl.cli.stdio import read_input
from kvctl.cli.table import Table
from kvctl.formats.txn_file import Comparison, Operation, parse_transaction
from kvctl.remote.store import open_client

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvclient import TxnResult
    from kvctl.remote.admin import Admin
    from kvctl.txn_report import ReplicaTxnStatus

COMPARATORS: dict[str, Callable[[Any, Any], Any]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}
IdArgument = Annotated[
    str, typer.Argument(metavar="ID", help="As txn list shows it, and the answer of a transaction.")
]


class TxnGroup(TyperGroup):
    """`kvctl txn FILE` is `kvctl txn run FILE`."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """A word that is not a command may be a file."""
        if args[0] not in self.commands and (args[0] == "-" or os.path.isfile(args[0])):
            args = ["run", *args]
        return super().resolve_command(ctx, args)


group = typer.Typer(
    cls=TxnGroup, no_args_is_help=True, help="Transactions: run one, look after those under way."
)
app.add_typer(group, name="txn", rich_help_panel=KEYS)


# Running one.


@command(group, "run", takes_bytes=True)
def run(
    call: Context,
    file: Annotated[str, typer.Argument(metavar="FILE", help="The transaction; - reads standard input.")],
) -> Result:
    """Run a transaction: if all comparisons hold then some operations, else others.

    Its lines: if value KEY = VALUE; if number KEY = NUMBER; if revision KEY = NUMBER (all three also with != < >); if exists
    KEY; if absent KEY; then and else, each with put KEY VALUE, get KEY, delete KEY, increment KEY BY min NUMBER max NUMBER, or
    range PREFIX limit NUMBER keys-only (options as you like). Exit code 3: a comparison or a bound does not hold, and there is
    no else.
    """
    data = read_input() if file == "-" else Path(file).read_bytes()
    transaction = parse_transaction(data.decode("utf-8-sig", "surrogateescape"), call.encoding)
    with open_client(call) as client:
        result = (
            client.txn()
            .if_(*map(_compare, transaction.comparisons))
            .then(*map(_operation, transaction.then))
            .else_(*map(_operation, transaction.otherwise))
            .commit()
        )
    operations = transaction.then if result.succeeded else transaction.otherwise
    if not result.succeeded and not operations:
        raise CliError(
            ExitCode.COMPARE_FAILED, "COMPARE_FAILED",
            "a comparison or a bound does not hold, and there is no else: nothing was done",
            "see what the keys hold now: kvctl get KEY -o json, or a line such as: else get KEY",
        )  # fmt: skip
    plain = {
        "branch": "then" if result.succeeded else "else",
        "succeeded": result.succeeded,
        "results": [_outcome_json(call, *one) for one in zip(operations, result.results, strict=True)],
        "transaction_id": result.transaction_id,
        "served": [served_json(served) for served in result.served],
    }
    return Result(plain, _result_parts(call, operations, result))


def _compare(comparison: Comparison) -> Any:
    import kvclient

    key = kvclient.Key(comparison.key)
    if comparison.subject == "exists":
        return key.exists()
    if comparison.subject == "absent":
        return key.absent()
    return COMPARATORS[comparison.operator](getattr(key, comparison.subject), comparison.operand)


def _operation(operation: Operation) -> Any:
    import kvclient

    if operation.verb == "put":
        return kvclient.Put(operation.key, operation.value, ttl=operation.ttl, keep_ttl=operation.keep_ttl)
    if operation.verb == "get":
        return kvclient.Get(operation.key)
    if operation.verb == "delete":
        return kvclient.Delete(operation.key)
    if operation.verb == "increment":
        return kvclient.Increment(
            operation.key,
            operation.by,
            min=operation.low,
            max=operation.high,
            ttl=operation.ttl,
            keep_ttl=operation.keep_ttl,
        )
    limit = {} if operation.limit is None else {"limit": operation.limit}
    return kvclient.Range(prefix=operation.key, keys_only=operation.keys_only, **limit)


def _result_parts(call: Context, operations: Sequence[Operation], result: TxnResult) -> list[Part]:
    """The branch, and a line for each operation; the keys of a range follow it, indented."""
    from kvclient import RangePage

    parts: list[Part] = ["then" if result.succeeded else "else"]
    shorten = call.encoding.shorten
    labels = [f"{operation.verb} {shorten(operation.key)}" for operation in operations]
    width = max(map(len, labels), default=0)
    for operation, label, outcome in zip(operations, labels, result.results, strict=True):
        parts.append(f"{label.ljust(width)}  {_outcome_text(call, operation, outcome)}")
        for item in outcome.items if isinstance(outcome, RangePage) else ():
            value = "" if operation.keys_only else f"  {shorten(item.value)}"
            parts.append(f"  {shorten(item.key)}{value}  revision {item.revision}")
    name = f"transaction {result.transaction_id}; " if result.transaction_id else ""
    return [*parts, Notice(name + "; ".join(map(served_text, result.served)), aside=True)]


def _outcome_text(call: Context, operation: Operation, outcome: Any) -> str:
    if operation.verb == "put":
        return f"ok  revision {outcome.revision}"
    if operation.verb == "delete":
        return f"deleted  revision {outcome.revision}" if outcome.found else "did not exist"
    if operation.verb == "increment":
        return (
            f"{outcome.value}  {'out of bounds' if outcome.out_of_bounds else f'revision {outcome.revision}'}"
        )
    if operation.verb == "get":
        return (
            "does not exist"
            if outcome is None
            else f"{call.encoding.shorten(outcome.value)}  revision {outcome.revision}"
        )
    return count_text(len(outcome.items), "key") + (", and there are more" if outcome.next_page_token else "")


def _outcome_json(call: Context, operation: Operation, outcome: Any) -> dict[str, Any]:
    key = call.encoding.json_field("prefix" if operation.verb == "range" else "key", operation.key)
    plain: dict[str, Any] = {"operation": operation.verb, **key}
    if operation.verb == "put":
        return {**plain, "revision": outcome.revision}
    if operation.verb == "delete":
        return {**plain, "found": outcome.found, "revision": outcome.revision}
    if operation.verb == "increment":
        return {
            **plain,
            "number": outcome.value,
            "out_of_bounds": outcome.out_of_bounds,
            "revision": outcome.revision,
        }
    if operation.verb == "get":
        return {
            **plain,
            "found": outcome is not None,
            **({} if outcome is None else item_json(call, operation.key, outcome)),
        }
    items = items_json(call, outcome.items, keys_only=operation.keys_only)
    return {**plain, "items": items, "more": bool(outcome.next_page_token)}


# Looking after them.


class Known(NamedTuple):
    """What all nodes know of transactions."""

    sightings: list[ReplicaTxnStatus]
    leaders: dict[int, str]
    """Shard -> its leader; only those that answered."""
    addresses: dict[str, str]
    """Node -> "host:port"."""
    silent: list[str]
    """Nodes that did not answer."""
    hot_keys: list[cluster_pb2.HotKey]
    """The one that most wait for first."""


def _ask_all(admin: Admin, request: cluster_pb2.TransactionsRequest) -> Known:
    """Every node's answer. Raises Failure if there is none."""
    from kvctl.txn_report import ReplicaTxnStatus, in_order

    shape = admin.topology()
    answers = admin.every(
        lambda stub, timeout_s: stub.Transactions.future(request, timeout=timeout_s), shape.members
    )
    failures = {member.name: answer for member, answer in answers.items() if isinstance(answer, CliError)}
    if len(failures) == len(answers):
        raise next(iter(failures.values()))
    for explained in failure_notes(failures):
        note(explained.text)
    sightings = [
        ReplicaTxnStatus(member.name, info)
        for member, answer in answers.items()
        if not isinstance(answer, CliError)
        for info in answer.transactions
    ]
    leaders = {
        place.shard: place.leader for place in shape.shards if place.leader and place.leader not in failures
    }
    hot_keys = [
        hot for answer in answers.values() if not isinstance(answer, CliError) for hot in answer.hot_keys
    ]
    hot_keys.sort(key=lambda hot: -(hot.in_line + hot.for_locks))
    addresses = {member.name: member.address for member in answers}
    return Known(in_order(sightings), leaders, addresses, sorted(failures), hot_keys)


def _ask_about(admin: Admin, transaction_id: str) -> Known:
    """What all nodes know of one transaction. Raises Failure if it is nothing."""
    from kvapi.v1 import cluster_pb2

    known = _ask_all(admin, cluster_pb2.TransactionsRequest(transaction_id=transaction_id, ended=True))
    if not known.sightings:
        silent = f"; {', '.join(known.silent)} did not answer" if known.silent else ""
        raise CliError(
            ExitCode.NOT_FOUND, "NOT_FOUND", f"unknown transaction {transaction_id}{silent}",
            "it never existed, or it ended long ago; kvctl txn list --ended shows those that are known",
        )  # fmt: skip
    return known


def _sighting_json(call: Context, sighting: ReplicaTxnStatus) -> dict[str, Any]:
    info = sighting.info
    fields = (("write_keys", "key"), ("read_keys", "key"), ("read_prefixes", "prefix"))
    keys = {
        field: [call.encoding.json_field(name, key) for key in getattr(info, field)] for field, name in fields
    }
    return {"node": sighting.node, **as_plain(info), **keys}


def _silence(silent: Sequence[str]) -> list[Notice]:
    return [Notice(f"no answer from {', '.join(silent)}: what only they know is missing")] if silent else []


@command(group, "list", takes_bytes=True)
def list_(
    call: Context,
    shard: Annotated[
        int | None, typer.Option("--shard", min=0, help="Only of this shard.", autocompletion=complete_shard)
    ] = None,
    ended: Annotated[
        bool, typer.Option("--ended", help="Also those that ended and are not forgotten.")
    ] = False,
    all_replicas: Annotated[
        bool, typer.Option("--all-replicas", help="Each replica's word; else that of each shard's leader.")
    ] = False,
    limit: LimitOption = 100,
) -> Result:
    """List transactions over several shards, those under way, the oldest first; and the keys that transactions wait for."""
    from kvapi.v1 import cluster_pb2
    from kvctl.txn_report import keys_text, one_per_shard, state_name

    with call.admin() as admin:
        known = _ask_all(admin, cluster_pb2.TransactionsRequest(shard=shard, ended=ended, limit=limit))
    sightings = known.sightings if all_replicas else one_per_shard(known.sightings, known.leaders)
    rows = []
    for node, info in sightings:
        row = [info.transaction_id, info.shard, *([node] if all_replicas else []), state_name(info.state)]
        row += [info.anchor if info.participants else ""]
        row += [
            ", ".join(map(str, info.participants)),
            duration_text(info.age_ms / 1000) if info.age_ms else "",
        ]
        row += [keys_text(call.encoding, [*info.write_keys, *info.read_keys], info.read_prefixes)]
        rows.append(row)
    headers = [
        "id",
        "shard",
        *(["node"] if all_replicas else []),
        "state",
        "anchor",
        "participants",
        "age",
        "keys",
    ]
    table = Table(headers, rows, right="shard anchor", wide="anchor participants keys")
    data = {
        "transactions": [_sighting_json(call, sighting) for sighting in sightings],
        "hot_keys": [{**as_plain(hot), **call.encoding.json_field("key", hot.key)} for hot in known.hot_keys],
        "no_answer": known.silent,
    }
    return Result(data, [table, *_hot_keys(call, known.hot_keys), *_silence(known.silent)])


def _hot_keys(call: Context, hot_keys: Sequence[cluster_pb2.HotKey]) -> list[Table]:
    """Who waits for which key; nothing where nobody waits."""
    rows = [
        [
            call.encoding.shorten(hot.key),
            hot.shard,
            hot.in_line,
            f"{hot.turn_ms} ms" if hot.turn_ms else "",
            hot.for_locks,
        ]
        for hot in hot_keys
    ]
    headers = ["key", "shard", "in line", "turn", "locks"]
    return (
        [Table(headers, rows, title="Keys that transactions wait for", right="shard turn locks")]
        if rows
        else []
    )


@command(group, "show", takes_bytes=True)
def show(call: Context, transaction_id: IdArgument) -> Result:
    """Show all that the nodes know of one transaction, and what it waits for. Exit code 1 if nobody knows it."""
    from kvctl.txn_report import anchor_of, keys_text, standing, started, state_name

    with call.admin() as admin:
        known = _ask_about(admin, transaction_id)
    stands = standing(known.sightings, known.leaders)
    anchor = anchor_of(known.sightings)
    data = {
        "transaction_id": transaction_id,
        "started": hlc_time(started(transaction_id)),
        "anchor": anchor,
        "decision": stands.decision or None,
        "waits_for": stands.waits_for,
        "summary": stands.sentence,
        "replicas": [_sighting_json(call, sighting) for sighting in known.sightings],
        "no_answer": known.silent,
    }
    rows = []
    for node, info in known.sightings:
        role = "leader" if info.leader else "follower"
        reads = keys_text(call.encoding, info.read_keys, info.read_prefixes)
        age = duration_text(info.age_ms / 1000) if info.age_ms else ""
        row = [
            info.shard,
            node,
            role,
            state_name(info.state),
            info.index or "",
            age,
            keys_text(call.encoding, info.write_keys),
        ]
        rows.append([*row, reads, info.waiting_eventual])
    decides = "" if anchor is None else f"; its anchor is shard {anchor}"
    sentences = f"{stands.sentence}\nStarted {hlc_time(started(transaction_id))}{decides}."
    headers = ["shard", "node", "role", "state", "vote", "age", "writes", "reads", "waiting"]
    return Result(
        data, [sentences, Table(headers, rows, right="shard vote waiting"), *_silence(known.silent)]
    )


@command(group, "resolve")
def resolve(call: Context, transaction_id: IdArgument) -> Result:
    """End a transaction that is under way as its anchor says: committed if that is decided, else aborted. It never guesses."""
    from kvapi.v1 import cluster_pb2
    from kvctl.txn_report import state_name

    request = cluster_pb2.ResolveTransactionRequest(transaction_id=transaction_id)
    with call.admin() as admin:
        known = _ask_about(admin, transaction_id)
        admin.endpoints = list(
            dict.fromkeys(known.addresses[node] for node, _ in known.sightings)
        )  # the anchor's leader first
        _, answer = admin.any(lambda stub, timeout_s: stub.ResolveTransaction(request, timeout=timeout_s))
    outcome = state_name(answer.state).lower()
    return Result({"transaction_id": transaction_id, "outcome": outcome}, [outcome])
