"""`kvctl watch`: one line for each change of some keys, until somebody ends it."""

from __future__ import annotations

import itertools
import json
import signal
from collections.abc import Iterator
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.cli.errors import usage
from kvctl.cli.format_kv import item_json
from kvctl.cli.options import KEYS, Answers, Context, OperationTimeout, WriteConsistency, app, command
from kvctl.cli.output import Notice, Result, as_it_is, note
from kvctl.remote.store import open_client

if TYPE_CHECKING:
    from kvclient import Change, Resync, Watch

STALE_S = 5.0
"""From here on a person is told that silence does not mean that nothing changes."""


@command(app, "watch", takes_bytes=True, panel=KEYS, timeout=OperationTimeout)
def watch(
    call: Context,
    prefix: Annotated[str, typer.Argument(metavar="[PREFIX]", help="Only keys that begin with it.")] = "",
    exact: Annotated[bool, typer.Option("--exact", help="PREFIX is one key.")] = False,
    snapshot: Annotated[bool, typer.Option("--snapshot", "-s", help="What is there comes first.")] = False,
    previous: Annotated[
        bool, typer.Option("--previous", "-p", help="With what each key held before.")
    ] = False,
    superseded: Annotated[
        bool, typer.Option("--superseded", help="Also eventual writes that took no effect.")
    ] = False,
    explain: Annotated[bool, typer.Option("--explain", help="Where each change spent its time.")] = False,
    resume: Annotated[
        str, typer.Option("--resume", metavar="TOKEN", help="Go on behind a line of -o json.")
    ] = "",
    count: Annotated[
        int | None, typer.Option("--count", "-n", min=1, help="End after so many lines.")
    ] = None,
    consistency: Annotated[
        WriteConsistency, typer.Option("--consistency", "-c", help="eventual: tentative writes too.")
    ] = WriteConsistency.STRONG,
) -> Answers:
    """Follow keys: one line for each change, as it happens. Ctrl-C ends it.

    It goes on by itself when nodes fail, and misses nothing.
    """
    try:
        token = bytes.fromhex(resume)
    except ValueError:
        raise usage(
            f"--resume {resume!r} is not a token", 'copy "token" of the last line of kvctl watch -o json'
        ) from None
    options: dict[str, Any] = {
        "key" if exact else "prefix": call.encoding.decode(prefix, "PREFIX"),
        "resume_token": token,
    }
    options |= {
        "snapshot": snapshot,
        "with_previous": previous,
        "include_superseded": superseded,
        "consistency": consistency.value,
    }
    with open_client(call) as client, client.watch(**options) as changes:
        if not call.as_json:
            yield Result(parts=[Notice("watching; Ctrl-C ends it", aside=True)])
        for change in itertools.islice(_each(changes), count):
            line = (
                json.dumps(_data(call, change, changes.resume_token, explain))
                if call.as_json
                else _text(call, change, explain)
            )
            yield Result(parts=[as_it_is(line)])


def _each(changes: Watch) -> Iterator[Change | Resync]:
    """Until Ctrl-C, which never cuts a line in two; a second one is not so patient."""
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
                    "a shard has no majority, or cannot be reached; trying on"
                    if was_stale
                    else "up to date again"
                )
    finally:
        signal.signal(signal.SIGINT, before)


def _data(call: Context, change: Change | Resync, token: bytes, explain: bool) -> dict[str, Any]:
    from kvclient import Resync

    if isinstance(change, Resync):
        keys = [call.encoding.json_field("key", key) for key in sorted(change.keys)]
        return {"kind": "resync", "shard": change.shard, "keys": keys, "token": token.hex()}
    data = {"kind": change.kind, **item_json(call, change.key, change.kv), "cause": change.cause}
    data |= {"shard": change.shard, "place": change.revision, "more": change.txn_continues}
    data |= {
        name: value
        for name in ("transaction_id", "operation_id", "traceparent")
        if (value := getattr(change, name))
    }
    if change.reason:
        data["reason"] = change.reason.name
    if change.previous is not None:
        data["previous"] = item_json(call, change.key, change.previous)
    if explain:
        parts = {
            f"{part}_s": round(getattr(change.delay, part), 6)
            for part in ("total", "commit", "node", "consumer")
        }
        data["delay"] = {**parts, "commit_node": change.delay.commit_node, "served_by": change.node}
    return data | {"token": token.hex()}


def _text(call: Context, change: Change | Resync, explain: bool) -> str:
    """Kind, key, value and remarks, with tabs between them."""
    from kvclient import Resync

    if isinstance(change, Resync):
        return f"resync\t\t\tchanges of shard {change.shard} were missed: its new values are above, deletions are not"
    show = call.encoding.shorten
    remarks = [
        change.cause if change.cause in ("expired", "revoked") else "",
        "tentative" if change.kv.tentative else "",
        change.reason.name.lower().replace("_", " ") if change.reason else "",
        f"was {show(change.previous.value)}" if change.previous is not None else "",
        explanation(change) if explain and change.revision and change.cause != "snapshot" else "",
    ]
    fields = (
        change.kind,
        call.encoding.encode(change.key),
        show(change.value),
        "; ".join(filter(None, remarks)),
    )
    return "\t".join(fields).rstrip("\t")


def explanation(change: Change) -> str:
    """312.0 ms late: 290.0 until n2's disk had it (trace 6128609db15c), 4.0 on n1, 18.0 not read by the consumer."""
    delay = change.delay
    trace = f" (trace {change.traceparent[3:15]})" if change.traceparent else ""
    what = f"until {delay.commit_node}'s disk had it" if delay.commit_node else "until it was committed"
    commit = f"{delay.commit * 1e3:.1f} {what}" if delay.commit else "its commit is too long ago to tell"
    rest = f"{delay.node * 1e3:.1f} on {change.node}, {delay.consumer * 1e3:.1f} not read by the consumer"
    return f"{delay.total * 1e3:.1f} ms late: {commit}{trace}, {rest}"
