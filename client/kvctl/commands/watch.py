"""The `kvctl watch` command, which prints one line for each change to the watched keys."""

from __future__ import annotations

import itertools
import json
import signal
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.errors import usage
from kvctl.cli.format_kv import item_json
from kvctl.cli.options import KEYS, Context, OperationTimeout, Results, WriteConsistency, app, command
from kvctl.cli.output import Notice, Result, note, verbatim
from kvctl.remote.store import open_client

if TYPE_CHECKING:
    from kvclient import Change, Resync, Watch

STALE_S = 5.0
"""The seconds without progress after which the user is warned that the watch is out of date."""


@command(app, "watch", takes_bytes=True, panel=KEYS, timeout=OperationTimeout)
def watch(
    context: Context,
    prefix: Annotated[str, typer.Argument(metavar="[PREFIX]", help="Watch only keys with this prefix.")] = "",
    exact: Annotated[bool, typer.Option("--exact", help="Watch only the key that equals PREFIX.")] = False,
    snapshot: Annotated[
        bool, typer.Option("--snapshot", "-s", help="Print the current values first.")
    ] = False,
    previous: Annotated[
        bool, typer.Option("--previous", "-p", help="Include each key's previous value.")
    ] = False,
    superseded: Annotated[
        bool, typer.Option("--superseded", help="Include eventual writes that had no effect.")
    ] = False,
    explain: Annotated[
        bool, typer.Option("--explain", help="Show a latency breakdown for each change.")
    ] = False,
    resume: Annotated[
        str,
        typer.Option(
            "--resume", metavar="TOKEN", help="Resume after the line of -o json that has this resume_token."
        ),
    ] = "",
    count: Annotated[
        int | None, typer.Option("--count", "-n", min=1, help="Exit after this many lines.")
    ] = None,
    consistency: Annotated[
        WriteConsistency, typer.Option("--consistency", "-c", help="With eventual, include tentative writes.")
    ] = WriteConsistency.STRONG,
) -> Results:
    """Print changes to keys as they happen, until Ctrl-C.

    If a node fails, the watch resumes automatically on another node.
    """
    try:
        token = bytes.fromhex(resume)
    except ValueError:
        raise usage(
            f"--resume {resume!r} is not a valid resume token",
            "copy resume_token from the last line of kvctl watch -o json",
        ) from None
    options: dict[str, Any] = {
        "key" if exact else "prefix": context.encoding.decode(prefix, "PREFIX"),
        "resume_token": token,
        "snapshot": snapshot,
        "with_previous": previous,
        "include_superseded": superseded,
        "consistency": consistency.value,
    }
    with open_client(context) as client, client.watch(**options) as changes:
        if not context.as_json:
            keys = f"the key '{prefix}'" if exact else f"all keys with the prefix '{prefix}'"
            yield Result(parts=[Notice(f"watching {keys}; press Ctrl-C to stop", terminal_only=True)])
        for change in itertools.islice(_until_interrupted(changes), count):
            if context.as_json:
                line = json.dumps(_change_json(context, change, changes.resume_token, explain))
            else:
                line = _change_text(context, change, explain)
            yield Result(parts=[verbatim(line)])


def _until_interrupted(changes: Watch) -> Iterator[Change | Resync]:
    """Yield changes until Ctrl-C. The first Ctrl-C lets the current line finish, and a second does not."""
    interrupted: list[int] = []

    def on_interrupt(number: int, _: object) -> None:
        interrupted.append(number)
        signal.signal(signal.SIGINT, signal.default_int_handler)

    before = signal.signal(signal.SIGINT, on_interrupt)
    was_stale = False
    try:
        while not interrupted:
            if (change := changes.next(wait_timeout=0.1)) is not None:
                yield change
            elif (changes.stale_for > STALE_S) != was_stale:
                was_stale = not was_stale
                note(
                    "a shard has no majority or is unreachable; retrying" if was_stale else "up to date again"
                )
    finally:
        signal.signal(signal.SIGINT, before)


def _change_json(context: Context, change: Change | Resync, token: bytes, explain: bool) -> dict[str, Any]:
    from kvclient import Resync

    if isinstance(change, Resync):
        keys = [context.encoding.json_field("key", key) for key in sorted(change.keys)]
        return {"kind": "resync", "shard": change.shard, "keys": keys, "resume_token": token.hex()}
    data = {"kind": change.kind, **item_json(context, change.key, change.kv), "cause": change.cause}
    data |= {"shard": change.shard, "shard_revision": change.revision, "txn_continues": change.txn_continues}
    for name in ("transaction_id", "operation_id", "traceparent"):
        if value := getattr(change, name):
            data[name] = value
    if change.reason:
        data["reason"] = change.reason.name
    if change.previous is not None:
        data["previous"] = item_json(context, change.key, change.previous)
    if explain:
        parts = {
            f"{part}_s": round(getattr(change.delay, part), 6)
            for part in ("total", "commit", "node", "consumer")
        }
        data["delay"] = {**parts, "commit_node": change.delay.commit_node, "served_by": change.node}
    return data | {"resume_token": token.hex()}


def _change_text(context: Context, change: Change | Resync, explain: bool) -> str:
    """Format a change as tab-separated kind, key, value and remarks."""
    from kvclient import Resync

    if isinstance(change, Resync):
        return (
            f"resync\t\t\tchanges in shard {change.shard} were missed: "
            "its current values are listed above, but deletions are not"
        )
    show = context.encoding.shorten
    remarks = [
        change.cause if change.cause in ("expired", "revoked") else "",
        "tentative" if change.kv.tentative else "",
        change.reason.name.lower().replace("_", " ") if change.reason else "",
        f"was {show(change.previous.value)}" if change.previous is not None else "",
        explanation(change) if explain and change.revision and change.cause != "snapshot" else "",
    ]
    key = context.encoding.encode(change.key)
    fields = (change.kind, key, show(change.value), "; ".join(filter(None, remarks)))
    return "\t".join(fields).rstrip("\t")


def explanation(change: Change) -> str:
    """Break a change's delivery latency down into commit, serving node and consumer."""
    delay = change.delay
    trace = f" (trace {change.traceparent[3:15]})" if change.traceparent else ""
    what = f"until durable on {delay.commit_node}" if delay.commit_node else "until it was committed"
    commit = f"{delay.commit * 1e3:.1f} {what}" if delay.commit else "commit time no longer known"
    rest = f"{delay.node * 1e3:.1f} on {change.node}, {delay.consumer * 1e3:.1f} waiting for the consumer"
    return f"{delay.total * 1e3:.1f} ms latency: {commit}{trace}, {rest}"
