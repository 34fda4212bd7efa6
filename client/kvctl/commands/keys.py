"""`kvctl put | get | del | cas | incr | range | operation`: keys and values, through the SDK's blocking client.

Owns how results look. Values go to standard output alone; what else there is to say of them, to people at a terminal.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvctl.atomic_write import atomic_write
from kvctl.cli.errors import CliError, ExitCode, usage
from kvctl.cli.format import count_text, duration_text, hlc_time, size_text
from kvctl.cli.format_kv import item_json, items_json, served_json, served_text
from kvctl.cli.options import KEYS, Answers, Context, ReadConsistency, WriteConsistency, app, command
from kvctl.cli.output import Notice, Part, Result, as_it_is, note
from kvctl.cli.progress import pace
from kvctl.cli.stdio import read_input
from kvctl.cli.table import Table
from kvctl.remote.delete_prefix import delete_all, keys_text
from kvctl.remote.store import open_client

if TYPE_CHECKING:
    from kvclient import Client, KeyValue, Session

PAGE_LIMIT = 100
PAGE_LIMIT_MAX = 1_000
SETTLE_POLL_S = 0.05


KeyArgument = Annotated[
    str, typer.Argument(metavar="KEY", help="1 to 400 bytes; a {tag} inside decides the shard.")
]
ValueArgument = Annotated[
    str, typer.Argument(metavar="VALUE", help="At most 1 MiB; - reads standard input, as it is.")
]
WriteLevel = Annotated[WriteConsistency, typer.Option("--consistency", "-c", help="What the write demands.")]
ReadLevel = Annotated[ReadConsistency, typer.Option("--consistency", "-c", help="What the read demands.")]
AcksOption = Annotated[
    int | None,
    typer.Option(
        "--acks", min=1, help="Eventual only: replicas that hold the write before the answer (default: 1)."
    ),
]
RevisionOption = Annotated[
    int | None,
    typer.Option(
        "--if-revision", min=0, help="Only if the key has this revision; 0: only if it does not exist."
    ),
]
StalenessOption = Annotated[
    float | None,
    typer.Option(
        "--max-staleness", min=0.001, metavar="SECONDS", help="Bounded only: the greatest staleness."
    ),
]
TtlOption = Annotated[
    float | None, typer.Option("--ttl", min=0.1, metavar="SECONDS", help="The key is deleted after so long.")
]
KeepTtlOption = Annotated[
    bool | None,
    typer.Option(
        "--keep-ttl/--no-keep-ttl",
        help="Keep the key's TTL or lease; --ttl then applies only if it has none. "
        "Default: keep in incr, and with --if-revision unless --ttl is given.",
    ),
]
SessionOption = Annotated[
    Path | None,
    typer.Option(
        "--session",
        metavar="FILE",
        help="Carry a session from call to call: its token is read from here and kept.",
    ),
]


@contextmanager
def _session(client: Client, path: Path | None) -> Iterator[Client | Session]:
    """The client itself, or a session of it that goes on where the file left off."""
    if path is None:
        yield client
        return
    session = client.session(path.read_bytes() if path.exists() else b"")
    yield session
    with atomic_write(path) as file:
        file.write(session.token)


def _value(call: Context, text: str) -> bytes:
    return read_input() if text == "-" else call.encoding.decode(text, "VALUE")


def _written(call: Context, key: bytes, result: Any, **more: Any) -> Result:
    """The outcome of a put, a delete or an increment."""
    if result.operation_id:
        text = f"accepted  operation {result.operation_id}  acks {result.acks}"
    elif "number" in more:
        text = str(more["number"])
    elif more.get("found") is False:
        text = "did not exist"
    else:
        text = f"{'deleted' if 'found' in more else 'ok'}  revision {result.revision}"
    data = {
        **call.encoding.json_field("key", key),
        **more,
        "revision": result.revision,
        "operation_id": result.operation_id,
        "acks": result.acks,
        "served": served_json(result.served),
    }
    return Result(data, [text, Notice(served_text(result.served), aside=True)])


@command(app, "put", "set", takes_bytes=True, panel=KEYS)
def put(
    call: Context,
    key: KeyArgument,
    value: ValueArgument,
    ttl: TtlOption = None,
    keep_ttl: KeepTtlOption = None,
    consistency: WriteLevel = WriteConsistency.STRONG,
    acks: AcksOption = None,
    if_revision: RevisionOption = None,
    session: SessionOption = None,
) -> Result:
    """Write a key."""
    name = call.encoding.decode(key, "KEY")
    data = _value(call, value)
    with open_client(call) as client, _session(client, session) as target:
        result = target.put(
            name,
            data,
            ttl=ttl,
            keep_ttl=keep_ttl,
            consistency=consistency.value,
            acks=acks,
            if_revision=if_revision,
        )
    return _written(call, name, result)


@command(app, "get", takes_bytes=True, panel=KEYS)
def get(
    call: Context,
    key: KeyArgument,
    consistency: ReadLevel = ReadConsistency.STRONG,
    max_staleness: StalenessOption = None,
    session: SessionOption = None,
    raw: Annotated[
        bool, typer.Option("--raw", "-r", help="The value's bytes and nothing else, no newline either.")
    ] = False,
) -> Result:
    """Read a key: its value on standard output. Exit code 1 if it does not exist."""
    name = call.encoding.decode(key, "KEY")
    with open_client(call) as client, _session(client, session) as target:
        answer = target.get_result(name, consistency=consistency.value, max_staleness=max_staleness)
    found = answer.value
    served = served_text(answer.served)
    key_json = call.encoding.json_field("key", name)
    served_data = served_json(answer.served)
    if found is None:
        if call.as_json:
            return Result({**key_json, "found": False, "served": served_data}, exit_code=ExitCode.NOT_FOUND)
        raise CliError(
            ExitCode.NOT_FOUND, "NOT_FOUND", f"key '{call.encoding.encode(name)}' does not exist ({served})"
        )
    tentative = "TENTATIVE: may still be superseded; " if found.tentative else ""
    left = (
        ""
        if found.ttl_remaining is None
        else f", {duration_text(found.ttl_remaining)} left" + f" of lease {found.lease}" * bool(found.lease)
    )
    remark = f"{tentative}revision {found.revision}, version {found.version}{left}; {served}"
    return Result(
        {**key_json, "found": True, **item_json(call, name, found), "served": served_data},
        [found.value if raw else call.encoding.alone(found.value), Notice(remark, aside=True)],
    )


@command(app, "del", "delete", "rm", takes_bytes=True, panel=KEYS)
def delete(
    call: Context,
    key: Annotated[
        str, typer.Argument(metavar="[KEY]", help="The key; or give --prefix.", show_default=False)
    ] = "",
    prefix: Annotated[
        str | None, typer.Option("--prefix", help="Delete all keys that begin with it.")
    ] = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="With --prefix: do not ask. Scripts need it.")
    ] = False,
    consistency: WriteLevel = WriteConsistency.STRONG,
    acks: AcksOption = None,
    if_revision: RevisionOption = None,
    session: SessionOption = None,
) -> Result:
    """Delete a key, or all keys with a prefix. Deleting a key that does not exist succeeds.

    With --prefix it first shows which keys would go, and asks. --timeout is for each request then.
    """
    if prefix is not None:
        if key or acks or if_revision is not None or session or consistency is not WriteConsistency.STRONG:
            raise usage("--prefix goes only with --yes", "for example kvctl del --prefix user/")
        return _delete_all(call, call.encoding.decode(prefix, "--prefix"), yes)
    if not key:
        raise usage("give a KEY or --prefix", "kvctl del KEY; kvctl del --prefix PREFIX")
    name = call.encoding.decode(key, "KEY")
    with open_client(call) as client, _session(client, session) as target:
        result = target.delete(name, consistency=consistency.value, acks=acks, if_revision=if_revision)
    return _written(call, name, result, found=result.found)


def _delete_all(call: Context, prefix: bytes, yes: bool) -> Result:
    """Delete all keys with a prefix, if that is what the caller means."""
    if yes and not prefix:
        raise usage(
            "--prefix is empty, which means every key, and --yes would not ask",
            "say it at a terminal, without --yes",
        )
    plain = call.encoding.json_field("prefix", prefix)
    shown = call.encoding.encode(prefix)
    with open_client(call) as client:
        count = client.count(prefix=prefix)
        if count and not yes:
            which = f"{count_text(count, 'key')} with the prefix '{shown}': {keys_text(client, prefix, count, call.encoding)}"
            if not (sys.stdin and sys.stdin.isatty()):
                raise usage(f"this would delete {which}", "nothing was deleted; to do it: --yes")
            note(which)
            if not typer.confirm("Delete them?", err=True):
                return Result({**plain, "deleted": 0}, ["nothing was deleted"])
        with pace("Deleting", "key", call.as_json) as done:
            for deleted in delete_all(client, prefix):
                done.reach(deleted, count)
    return Result(
        {**plain, "deleted": done.number}, [f"deleted  {done}" if done.number else "there were none"]
    )


@command(app, "cas", takes_bytes=True, panel=KEYS)
def cas(
    call: Context,
    key: KeyArgument,
    value: ValueArgument,
    if_revision: RevisionOption = None,
    absent: Annotated[bool, typer.Option("--absent", help="Only if the key does not exist.")] = False,
    ttl: TtlOption = None,
    keep_ttl: KeepTtlOption = None,
) -> Result:
    """Compare and set: write a key only if its revision is the expected one. Exit code 3 if it is not."""
    if absent is (if_revision is not None):
        raise usage(
            "give exactly one of --if-revision and --absent", "kvctl get KEY -o json shows the revision"
        )
    name = call.encoding.decode(key, "KEY")
    data = _value(call, value)
    try:
        with open_client(call) as client:
            result = client.put(
                name, data, ttl=ttl, keep_ttl=keep_ttl, if_revision=0 if absent else if_revision
            )
    except CliError as failure:
        if absent and failure.reason == "COMPARE_FAILED":
            revision = failure.metadata.get("revision", "unknown")
            failure.message = f"key '{call.encoding.encode(name)}' already exists (revision {revision})"
            failure.hint = f"write over that: --if-revision {revision}"
        raise
    return _written(call, name, result)


@command(app, "incr", "increment", takes_bytes=True, panel=KEYS)
def incr(
    call: Context,
    key: KeyArgument,
    by: Annotated[
        int, typer.Argument(metavar="[BY]", help="What to add; -1 takes one away.", show_default=False)
    ] = 1,
    low: Annotated[int | None, typer.Option("--min", help="Add only if the sum is not below this.")] = None,
    high: Annotated[int | None, typer.Option("--max", help="Add only if the sum is not above this.")] = None,
    ttl: TtlOption = None,
    keep_ttl: KeepTtlOption = None,
    consistency: WriteLevel = WriteConsistency.STRONG,
    acks: AcksOption = None,
) -> Result:
    """Add 1, or BY, to the number that a key holds, and print the sum. A key that does not exist counts as 0.

    Exit code 3 if a bound is in the way: nothing is added then. A key that expires already keeps its time.
    """
    name = call.encoding.decode(key, "KEY")
    with open_client(call) as client:
        result = client.increment(
            name, by, min=low, max=high, ttl=ttl, keep_ttl=keep_ttl, consistency=consistency.value, acks=acks
        )
    if result.out_of_bounds:
        raise _out_of_bounds(f"key '{call.encoding.encode(name)}'", result.value or 0, by, low, high)
    return _written(call, name, result, number=result.value)


def _out_of_bounds(key: str, number: int, by: int, low: int | None, high: int | None) -> CliError:
    """Nothing was added; which bound was in the way."""
    limit = "beyond the numbers that a key can hold"
    hint = "they go from -2^63 to 2^63 - 1"
    if low is not None and number + by < low:
        limit = f"below {low}"
        hint = "take less away, or give another --min"
    elif high is not None and number + by > high:
        limit = f"above {high}"
        hint = "add less, or give another --max"
    message = f"{key} holds {number}; with {by:+} it would be {limit}, so nothing was added"
    return CliError(ExitCode.COMPARE_FAILED, "COMPARE_FAILED", message, hint, {"number": str(number)})


@command(app, "range", "ls", takes_bytes=True, panel=KEYS)
def range_(
    call: Context,
    prefix: Annotated[str, typer.Argument(metavar="[PREFIX]", help="Only keys that begin with it.")] = "",
    start: Annotated[str, typer.Option("--start", help="First key, inclusive.")] = "",
    end: Annotated[str, typer.Option("--end", help="Last key, exclusive.")] = "",
    consistency: ReadLevel = ReadConsistency.STRONG,
    max_staleness: StalenessOption = None,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, help="Show at most this many keys.")
    ] = PAGE_LIMIT,
    everything: Annotated[bool, typer.Option("--all", "-a", help="All keys, however many.")] = False,
    reverse: Annotated[bool, typer.Option("--reverse", "-r", help="From the last key to the first.")] = False,
    keys_only: Annotated[bool, typer.Option("--keys-only", "-k", help="Without the values.")] = False,
    count: Annotated[bool, typer.Option("--count", help="Only their number.")] = False,
    page: Annotated[
        str, typer.Option("--page", metavar="TOKEN", help="Continue after the previous page.")
    ] = "",
) -> Result:
    """Read keys in byte order: those with a prefix, or between two keys."""
    decode = call.encoding.decode
    where: dict[str, Any] = {
        "prefix": decode(prefix, "PREFIX"),
        "start": decode(start, "--start"),
        "end": decode(end, "--end"),
        "consistency": consistency.value,
        "max_staleness": max_staleness,
    }
    with open_client(call) as client:
        if count:
            number = client.count(**where)
            return Result({"count": number}, [str(number)])
        token = _page_token(page)
        items: list[KeyValue] = []
        while True:
            size = PAGE_LIMIT_MAX if everything else min(PAGE_LIMIT_MAX, limit - len(items))
            answer = client.range_page(
                **where, limit=size, page_token=token, reverse=reverse, keys_only=keys_only
            )
            items += answer.items
            token = answer.next_page_token
            if not token or (not everything and len(items) >= limit):
                break
    return _range_answer(call, items, token, keys_only)


def _page_token(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise usage(
            f"--page {text!r} is not a page token", "copy it from the previous page unchanged"
        ) from None


def _range_answer(call: Context, items: list[KeyValue], token: bytes, keys_only: bool) -> Result:
    encode = call.encoding.encode
    parts: list[Part]
    if keys_only:
        parts = [as_it_is("\n".join(encode(item.key) for item in items))] if items else []
    else:
        rows = [
            [
                *(
                    encode(item.key),
                    encode(item.value),
                    item.revision,
                    item.version,
                    "tentative" if item.tentative else "",
                ),
                *(size_text(len(item.value)), hlc_time(item.hlc)),
            ]
            for item in items
        ]
        headers = ["key", "value", "revision", "version", "", "size", "written"]
        parts = [Table(headers, rows, right="revision version size", wide="size written", data="key value")]
    if token:
        parts.append(Notice(f"there is more: --page {token.hex()} (or --all)"))
    return Result({"items": items_json(call, items, keys_only=keys_only), "next_page": token.hex()}, parts)


@command(app, "operation", takes_bytes=True, panel=KEYS)
def operation(
    call: Context,
    operation_id: Annotated[
        str, typer.Argument(metavar="ID", help="The operation id that an eventual put or del returned.")
    ],
    wait: Annotated[
        bool, typer.Option("--wait", "-w", help="Wait until the write is in the log, or the time is up.")
    ] = False,
) -> Answers:
    """Ask what became of an eventual write. Exit code 1 if nobody knows it, 4 if --wait runs out of time."""
    from kvclient import WriteState

    deadline = time.monotonic() + call.timeout_s
    with open_client(call) as client:
        result = client.write_status(operation_id)
        while (
            wait and result.state in (WriteState.PENDING, WriteState.UNKNOWN) and time.monotonic() < deadline
        ):
            time.sleep(SETTLE_POLL_S)
            result = client.write_status(operation_id)
    is_known = result.state is not WriteState.UNKNOWN
    if not is_known and not call.as_json:
        raise CliError(ExitCode.NOT_FOUND, "NOT_FOUND", f"unknown operation {operation_id}")
    why = ""
    if result.state is WriteState.SUPERSEDED:
        winner = f"revision {result.superseded_by}" if result.superseded_by else "a write no longer known"
        why = f"  by {winner} ({result.reason.name.lower().replace('_', ' ')})"
    place = f"  revision {result.revision}" if result.revision else ""
    data = {
        "operation_id": operation_id,
        "state": result.state.name,
        "revision": result.revision,
        "reason": result.reason.name,
        "superseded_by": result.superseded_by,
        **call.encoding.json_field("key", result.key),
        "served": served_json(result.served),
    }
    parts: list[Part] = [
        f"{result.state.name.lower()}{place}{why}",
        Notice(served_text(result.served), aside=True),
    ]
    yield Result(data, parts, ExitCode.OK if is_known else ExitCode.NOT_FOUND)
    if wait and result.state is WriteState.PENDING:
        raise CliError(
            ExitCode.UNAVAILABLE, "PENDING", f"operation {operation_id} still waits for its place in the log",
            "its shard has no leader, or cannot hear the node that took the write: see kvctl topology",
        )  # fmt: skip
