"""The `kvctl txn` commands, which run, list, show and resolve transactions.

`kvctl.formats.txn_file` parses transaction files, and `kvctl.txn_report` merges the replicas' reports.
"""

from __future__ import annotations

import operator
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.completion import ShardOption
from kvctl.cli.errors import CliError, ExitCode, not_found
from kvctl.cli.format import count_text, duration_text, hlc_time, message_json
from kvctl.cli.format_kv import item_json, items_json, served_json, served_text
from kvctl.cli.format_status import failure_notes
from kvctl.cli.options import KEYS, Context, LimitOption, command, command_group
from kvctl.cli.output import Notice, Part, Result, note
from kvctl.cli.parser import Group
from kvctl.cli.stdio import read_input
from kvctl.cli.table import Table
from kvctl.formats.txn_file import Comparison, Operation, parse_transaction
from kvctl.remote.store import open_client

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvclient import TxnResult
    from kvctl.activity.transactions import ClusterReports
    from kvctl.remote.admin import Admin
    from kvctl.txn_report import ReplicaTxnStatus

COMPARATORS: dict[str, Callable[[Any, Any], Any]] = {
    "=": operator.eq,
    "!=": operator.ne,
    "<": operator.lt,
    ">": operator.gt,
}
HAS_FULL_KEYS = "this command shows the transactions of the whole cluster, with their full keys"
IdArgument = Annotated[
    str, typer.Argument(metavar="ID", help="Transaction id, as shown by kvctl txn list or kvctl txn run.")
]


class TxnGroup(Group):
    """The `kvctl txn` group, which accepts `kvctl txn FILE` as short for `kvctl txn run FILE`."""

    def resolve_command(self, ctx: Any, args: list[str]) -> Any:
        """Insert `run` if the first argument is a file rather than a command."""
        if args[0] not in self.commands and (args[0] == "-" or os.path.isfile(args[0])):
            args = ["run", *args]
        return super().resolve_command(ctx, args)


group = command_group("txn", KEYS, "Run transactions, and inspect or resolve those in flight.", cls=TxnGroup)


# Running a transaction.


@command(group, "run", takes_bytes=True)
def run(
    context: Context,
    file: Annotated[str, typer.Argument(metavar="FILE", help="Transaction file; - reads standard input.")],
) -> Result:
    """Run a transaction from a file.

    Each line starts with if, then or else. If all if lines hold, the then lines are executed, and otherwise
    the else lines. Exits with code 3 if a comparison or bound fails and there is no else line.

    Comparisons: if value KEY = VALUE, if number KEY = NUMBER, if revision KEY = NUMBER (each also with !=, <
    or >), if exists KEY, if absent KEY.

    Operations: put KEY VALUE, get KEY, delete KEY, increment KEY BY min NUMBER max NUMBER, range PREFIX limit
    NUMBER keys-only. BY, min, max, limit and keys-only are optional.
    """
    data = read_input() if file == "-" else Path(file).read_bytes()
    transaction = parse_transaction(data.decode("utf-8-sig", "surrogateescape"), context.encoding)
    with open_client(context) as client:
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
            ExitCode.COMPARE_FAILED,
            "COMPARE_FAILED",
            "a comparison or bound failed and there is no else branch; nothing was written",
            "check the current values with kvctl get KEY -o json, or add a line such as: else get KEY",
        )
    fields = {
        "branch": "then" if result.succeeded else "else",
        "succeeded": result.succeeded,
        "results": [_outcome_json(context, *pair) for pair in zip(operations, result.results, strict=True)],
        "transaction_id": result.transaction_id,
        "served": [served_json(served) for served in result.served],
    }
    return Result(fields, _result_parts(context, operations, result))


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
    return kvclient.Range(prefix=operation.key, limit=operation.limit or 0, keys_only=operation.keys_only)


def _result_parts(context: Context, operations: Sequence[Operation], result: TxnResult) -> list[Part]:
    """Format the branch that was taken and one line per operation, with the keys of a range indented."""
    from kvclient import RangePage

    parts: list[Part] = ["then" if result.succeeded else "else"]
    shorten = context.encoding.shorten
    labels = [f"{operation.verb} {shorten(operation.key)}" for operation in operations]
    width = max(map(len, labels), default=0)
    for operation, label, outcome in zip(operations, labels, result.results, strict=True):
        parts.append(f"{label.ljust(width)}  {_outcome_text(context, operation, outcome)}")
        for item in outcome.items if isinstance(outcome, RangePage) else ():
            value = "" if operation.keys_only else f"  {shorten(item.value)}"
            parts.append(f"  {shorten(item.key)}{value}  revision {item.revision}")
    name = f"transaction {result.transaction_id}; " if result.transaction_id else ""
    return [*parts, Notice(name + "; ".join(map(served_text, result.served)), terminal_only=True)]


def _outcome_text(context: Context, operation: Operation, outcome: Any) -> str:
    if operation.verb == "put":
        return f"ok  revision {outcome.revision}"
    if operation.verb == "delete":
        return f"deleted  revision {outcome.revision}" if outcome else "did not exist"
    if operation.verb == "increment":
        remark = "out of bounds" if outcome.out_of_bounds else f"revision {outcome.revision}"
        return f"{outcome.value}  {remark}"
    if operation.verb == "get":
        if outcome is None:
            return "does not exist"
        return f"{context.encoding.shorten(outcome.value)}  revision {outcome.revision}"
    return count_text(len(outcome.items), "key") + (", and there are more" if outcome.next_page_token else "")


def _outcome_json(context: Context, operation: Operation, outcome: Any) -> dict[str, Any]:
    key = context.encoding.json_field("prefix" if operation.verb == "range" else "key", operation.key)
    fields: dict[str, Any] = {"operation": operation.verb, **key}
    if operation.verb == "put":
        return {**fields, "revision": outcome.revision}
    if operation.verb == "delete":
        return {**fields, "found": outcome.found, "revision": outcome.revision}
    if operation.verb == "increment":
        return {
            **fields,
            "number": outcome.value,
            "out_of_bounds": outcome.out_of_bounds,
            "revision": outcome.revision,
        }
    if operation.verb == "get":
        item = {} if outcome is None else item_json(context, operation.key, outcome)
        return {**fields, "found": outcome is not None, **item}
    items = items_json(context, outcome.items, keys_only=operation.keys_only)
    return {**fields, "items": items, "more": bool(outcome.next_page_token)}


# Inspecting and resolving transactions.


def _collect(admin: Admin, request: cluster_pb2.TransactionsRequest) -> ClusterReports:
    """Collect the reports of all nodes, and explain the failures that are not mere silence."""
    from kvctl.activity.transactions import collect_reports

    collected = collect_reports(admin, request)
    for explained in failure_notes({node.name: node.error for node in collected.missing}):
        note(explained.text)
    return collected


def _collect_transaction(admin: Admin, transaction_id: str) -> ClusterReports:
    """Collect the reports on one transaction. Raise `CliError` if no node knows it."""
    from kvapi.v1 import cluster_pb2

    collected = _collect(admin, cluster_pb2.TransactionsRequest(transaction_id=transaction_id, ended=True))
    if not collected.reports:
        unreachable = f"; {', '.join(collected.unreachable)} did not respond" if collected.unreachable else ""
        raise not_found(
            f"unknown transaction {transaction_id}{unreachable}",
            "it never existed or finished long ago; kvctl txn list --ended shows the known transactions",
        )
    return collected


def _report_json(context: Context, report: ReplicaTxnStatus) -> dict[str, Any]:
    info = report.info
    fields = (("write_keys", "key"), ("read_keys", "key"), ("read_prefixes", "prefix"))
    keys = {
        field: [context.encoding.json_field(name, key) for key in getattr(info, field)]
        for field, name in fields
    }
    return {"node": report.node, **message_json(info), **keys}


def _age_text(info: cluster_pb2.TransactionInfo) -> str:
    return duration_text(info.age_ms / 1000) if info.age_ms else ""


def _unreachable_notices(unreachable: Sequence[str]) -> list[Notice]:
    notice = Notice(f"no response from {', '.join(unreachable)}; the result may be incomplete")
    return [notice] if unreachable else []


@command(group, "list", takes_bytes=True)
def list_(
    context: Context,
    shard: ShardOption = None,
    ended: Annotated[bool, typer.Option("--ended", help="Include recently finished transactions.")] = False,
    all_replicas: Annotated[
        bool, typer.Option("--all-replicas", help="Show every replica's state, not only the leader's.")
    ] = False,
    limit: LimitOption = 100,
) -> Result:
    """List the multi-shard transactions in flight, oldest first, and the keys that they wait for."""
    from kvapi.v1 import cluster_pb2
    from kvctl.txn_report import keys_text, one_per_shard, state_name

    context.ignore_namespace(HAS_FULL_KEYS)
    with context.admin() as admin:
        collected = _collect(admin, cluster_pb2.TransactionsRequest(shard=shard, ended=ended, limit=limit))
    reports = collected.reports if all_replicas else one_per_shard(collected.reports, collected.leaders)
    rows = []
    for node, info in reports:
        row = [info.transaction_id, info.shard, *([node] if all_replicas else []), state_name(info.state)]
        anchor = info.anchor if info.participants else ""
        keys = keys_text(context.encoding, [*info.write_keys, *info.read_keys], info.read_prefixes)
        rows.append([*row, anchor, ", ".join(map(str, info.participants)), _age_text(info), keys])
    node_header = ["node"] if all_replicas else []
    headers = ["id", "shard", *node_header, "state", "anchor", "participants", "age", "keys"]
    table = Table(headers, rows, right="shard anchor", wide="anchor participants keys")
    data = {
        "transactions": [_report_json(context, report) for report in reports],
        "hot_keys": [
            {**message_json(hot), **context.encoding.json_field("key", hot.key)} for hot in collected.hot_keys
        ],
        "no_answer": collected.unreachable,
    }
    return Result(
        data, [table, *_hot_keys(context, collected.hot_keys), *_unreachable_notices(collected.unreachable)]
    )


def _hot_keys(context: Context, hot_keys: Sequence[cluster_pb2.HotKey]) -> list[Table]:
    """Return a table of the contended keys, or no table if there are none."""
    rows = [
        [
            context.encoding.shorten(hot.key),
            hot.shard,
            hot.in_line,
            f"{hot.turn_ms} ms" if hot.turn_ms else "",
            hot.for_locks,
        ]
        for hot in hot_keys
    ]
    headers = ["key", "shard", "queued", "hold time", "lock waiters"]
    table = Table(headers, rows, title="Contended keys", right="shard hold time lock waiters")
    return [table] if rows else []


@command(group, "show", takes_bytes=True)
def show(context: Context, transaction_id: IdArgument) -> Result:
    """Show a transaction's state on every replica, and what it is waiting for.

    Exits with code 1 if no node knows the transaction.
    """
    from kvctl.txn_report import anchor_of, keys_text, merge_reports, start_hlc, state_name

    context.ignore_namespace(HAS_FULL_KEYS)
    with context.admin() as admin:
        collected = _collect_transaction(admin, transaction_id)
    status = merge_reports(collected.reports, collected.leaders)
    anchor = anchor_of(collected.reports)
    data = {
        "transaction_id": transaction_id,
        "started": hlc_time(start_hlc(transaction_id)),
        "anchor": anchor,
        "decision": status.decision or None,
        "waits_for": status.waits_for,
        "summary": status.summary,
        "replicas": [_report_json(context, report) for report in collected.reports],
        "no_answer": collected.unreachable,
    }
    rows = []
    for node, info in collected.reports:
        role = "leader" if info.leader else "follower"
        reads = keys_text(context.encoding, info.read_keys, info.read_prefixes)
        writes = keys_text(context.encoding, info.write_keys)
        row = [info.shard, node, role, state_name(info.state), info.index or "", _age_text(info)]
        rows.append([*row, writes, reads, info.waiting_eventual])
    decides = "" if anchor is None else f"; its anchor is shard {anchor}"
    sentences = f"{status.summary}\nStarted {hlc_time(start_hlc(transaction_id))}{decides}."
    headers = ["shard", "node", "role", "state", "vote", "age", "writes", "reads", "waiting"]
    table = Table(headers, rows, right="shard vote waiting")
    return Result(data, [sentences, table, *_unreachable_notices(collected.unreachable)])


@command(group, "resolve")
def resolve(context: Context, transaction_id: IdArgument) -> Result:
    """Finish an in-flight transaction with the outcome that its anchor shard has recorded.

    If the transaction is still undecided, it commits if all its shards have voted, and aborts otherwise.
    """
    from kvapi.v1 import cluster_pb2
    from kvctl.txn_report import state_name

    request = cluster_pb2.ResolveTransactionRequest(transaction_id=transaction_id)
    with context.admin() as admin:
        collected = _collect_transaction(admin, transaction_id)
        # The reports are sorted so that the anchor's leader is tried first.
        admin.endpoints = list(dict.fromkeys(collected.addresses[node] for node, _ in collected.reports))
        _, response = admin.any(lambda stub, timeout_s: stub.ResolveTransaction(request, timeout=timeout_s))
    outcome = state_name(response.state).lower()
    return Result({"transaction_id": transaction_id, "outcome": outcome}, [outcome])
