"""The key-value commands: `kvctl put`, `get`, `del`, `range`, and the others that read or write keys.

Only results go to standard output. Details on how a request was served go to standard error, on a terminal.
"""

from __future__ import annotations

import shlex
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from kvcommon.atomic_write import atomic_write
from kvcommon.keyspaces import split_key
from kvctl.cli.errors import CliError, ExitCode, not_found, usage
from kvctl.cli.format import count_text, duration_text, hlc_time, size_text
from kvctl.cli.format_kv import etcd_numbers_json, item_json, items_json, served_json, served_text
from kvctl.cli.options import (
    KEYS,
    Context,
    LimitOption,
    OperationTimeout,
    ReadConsistency,
    Results,
    WriteConsistency,
    app,
    command,
)
from kvctl.cli.output import Notice, Part, Result, note, verbatim
from kvctl.cli.progress import track_progress
from kvctl.cli.stdio import read_input
from kvctl.cli.table import Table
from kvctl.remote.store import open_client

if TYPE_CHECKING:
    from kvapi.v1.etcd_pb2 import EtcdKeyValue
    from kvclient import Client, KeyValue, Session, Value
    from kvctl.remote.keyspaces import KeyspaceClient

PAGE_LIMIT = 100
PAGE_LIMIT_MAX = 1_000
PREVIEW_KEYS = 3
SETTLE_POLL_S = 0.05


KeyArgument = Annotated[
    str,
    typer.Argument(metavar="KEY", help="Key of 1 to 4,096 bytes. A {tag} in the key determines its shard."),
]
ValueArgument = Annotated[
    str,
    typer.Argument(metavar="VALUE", help="Value of at most 1.5 MiB; - reads raw bytes from standard input."),
]
WriteConsistencyOption = Annotated[
    WriteConsistency, typer.Option("--consistency", "-c", help="Consistency level of the write.")
]
ReadConsistencyOption = Annotated[
    ReadConsistency, typer.Option("--consistency", "-c", help="Consistency level of the read.")
]
AcksOption = Annotated[
    int | None,
    typer.Option(
        "--acks",
        min=1,
        help="For eventual writes, the number of replicas that must acknowledge (default: 1).",
    ),
]
RevisionOption = Annotated[
    int | None,
    typer.Option(
        "--if-revision",
        min=0,
        help="Write only if the key has this revision; 0 means that it must not exist.",
    ),
]
StalenessOption = Annotated[
    float | None,
    typer.Option(
        "--max-staleness", min=0.001, metavar="SECONDS", help="For bounded reads, the maximum staleness."
    ),
]
TtlOption = Annotated[
    float | None, typer.Option("--ttl", min=0.1, metavar="SECONDS", help="Delete the key after this time.")
]
TtlArgument = Annotated[float, typer.Argument(metavar="SECONDS", min=0.1, help="The TTL, counted from now.")]
KeepTtlOption = Annotated[
    bool | None,
    typer.Option(
        "--keep-ttl/--no-keep-ttl",
        help="Keep the key's TTL or lease; --ttl then applies only if it has none. "
        "Default: on for incr, and with --if-revision unless --ttl is given.",
    ),
]
RawOption = Annotated[
    bool, typer.Option("--raw", "-r", help="Print the exact bytes of the value, without a newline.")
]
SessionOption = Annotated[
    Path | None,
    typer.Option(
        "--session",
        metavar="FILE",
        help="File that stores the session token between commands, for read-your-writes.",
    ),
]


@contextmanager
def _session(client: Client, path: Path | None) -> Iterator[Client | Session]:
    """Yield the client, or a session whose token is loaded from and saved to `path`."""
    if path is None:
        yield client
        return
    session = client.session(path.read_bytes() if path.exists() else b"")
    yield session
    with atomic_write(path) as file:
        file.write(session.token)


def _value(context: Context, text: str) -> bytes:
    return read_input() if text == "-" else context.encoding.decode(text, "VALUE")


def _piped_value() -> bytes:
    # An empty input is an error, because `kvctl put KEY $UNSET` in a script would otherwise erase the value.
    is_terminal = sys.stdin is not None and sys.stdin.isatty()
    if is_terminal or not (data := read_input()):
        raise usage(
            f"VALUE is missing, and standard input is {'a terminal' if is_terminal else 'empty'}",
            "use kvctl put KEY VALUE, or kvctl put KEY < FILE; kvctl put KEY '' writes an empty value",
        )
    return data


def _write_result(context: Context, key: bytes, result: Any, text: str = "", **more: Any) -> Result:
    """Return the result of a put, delete or increment.

    `text` describes a committed write, and defaults to "ok" with the revision. `more` adds JSON fields.
    """
    if result.operation_id:
        text = f"accepted  operation {result.operation_id}  acks {result.acks}"
    elif not text:
        text = f"ok  revision {result.revision}"
    data = {
        **context.encoding.json_field("key", key),
        **more,
        "revision": result.revision,
        "operation_id": result.operation_id,
        "acks": result.acks,
        "served": served_json(result.served),
    }
    return Result(data, [text, Notice(served_text(result.served), terminal_only=True)])


@command(app, "put", "set", takes_bytes=True, panel=KEYS)
def put(
    context: Context,
    key: KeyArgument,
    value: Annotated[
        str | None,
        typer.Argument(
            metavar="[VALUE]", help="Value of at most 1.5 MiB. Default, or with -: standard input."
        ),
    ] = None,
    ttl: TtlOption = None,
    keep_ttl: KeepTtlOption = None,
    consistency: WriteConsistencyOption = WriteConsistency.STRONG,
    acks: AcksOption = None,
    if_revision: RevisionOption = None,
    session: SessionOption = None,
) -> Result:
    """Write a key.

    Without VALUE, it stores the exact bytes of a pipe or a file, including a final newline.
    """
    name = context.encoding.decode(key, "KEY")
    data = _piped_value() if value is None else _value(context, value)
    with open_client(context) as client, _session(client, session) as target:
        result = target.put(
            name,
            data,
            ttl=ttl,
            keep_ttl=keep_ttl,
            consistency=consistency.value,
            acks=acks,
            if_revision=if_revision,
        )
    if value is None:
        ending = ", including a final newline" if data.endswith(b"\n") else ""
        note(f"the value is {count_text(len(data), 'byte')} from standard input{ending}")
    return _write_result(context, name, result)


@command(app, "get", takes_bytes=True, panel=KEYS)
def get(
    context: Context,
    key: KeyArgument,
    consistency: ReadConsistencyOption = ReadConsistency.STRONG,
    max_staleness: StalenessOption = None,
    session: SessionOption = None,
    raw: RawOption = False,
    at: Annotated[
        int | None,
        typer.Option(
            "--at",
            min=1,
            max=(1 << 63) - 1,
            metavar="REVISION",
            help="Read a key of a keyspace as it was at this revision of the keyspace.",
        ),
    ] = None,
) -> Result:
    """Read a key and print its value.

    Exits with code 1 if the key does not exist.
    """
    name = context.encoding.decode(key, "KEY")
    if at is not None:
        if session or max_staleness or consistency is not ReadConsistency.STRONG:
            raise usage("--at cannot be combined with --consistency, --max-staleness or --session")
        return _get_at(context, name, at, raw)
    with open_client(context) as client, _session(client, session) as target:
        response = target.get_result(name, consistency=consistency.value, max_staleness=max_staleness)
    found = response.value
    served = served_text(response.served)
    key_json = context.encoding.json_field("key", name)
    served_data = served_json(response.served)
    if found is None:
        if context.as_json:
            return Result({**key_json, "found": False, "served": served_data}, exit_code=ExitCode.NOT_FOUND)
        raise not_found(f"key '{context.encoding.encode(name)}' does not exist ({served})")
    tentative = "TENTATIVE: may still be superseded; " if found.tentative else ""
    left = ""
    if found.ttl_remaining is not None:
        lease = f" of lease {found.lease}" if found.lease else ""
        left = f", {duration_text(found.ttl_remaining)} left{lease}"
    data = {**key_json, "found": True, **item_json(context, name, found), "served": served_data}
    revisions = f"revision {found.revision}"
    if in_keyspace := _version_in_keyspace(context, name, found, consistency):
        data["etcd"] = etcd_numbers_json(in_keyspace)
        revisions += f", etcd revision {in_keyspace.mod_revision}"
    remark = f"{tentative}{revisions}, version {found.version}{left}; {served}"
    value = found.value if raw else context.encoding.format_value(found.value)
    return Result(data, [value, Notice(remark, terminal_only=True)])


@contextmanager
def _keyspace_of(context: Context, key: bytes) -> Iterator[tuple[KeyspaceClient, bytes]]:
    """Yield a client of the keyspace that a native key belongs to, and the key's name in that keyspace."""
    from kvctl.remote.keyspaces import KeyspaceClient

    parts = split_key(context.namespace + key)
    if parts is None:
        raise usage(
            f"key '{context.encoding.encode(key)}' is not in a keyspace, and only keyspaces keep a history",
            "their keys have the form etcd/{NAME}KEY; kvctl etcd list shows the names",
        )
    with context.admin() as admin:
        yield KeyspaceClient(admin, parts[0]), parts[1]


def _version_in_keyspace(
    context: Context, key: bytes, found: Value, consistency: ReadConsistency
) -> EtcdKeyValue | None:
    """Return `found` with the revisions of its keyspace, or None if they are unknown or will not be shown."""
    if split_key(context.namespace + key) is None or not (context.as_json or sys.stderr.isatty()):
        return None
    # The value has been read, so the command succeeds even if no such keyspace exists.
    with suppress(CliError), _keyspace_of(context, key) as (keyspace, name):
        item = keyspace.get(name, serializable=consistency is not ReadConsistency.STRONG)
        if item is not None and (item.version, item.value) == (found.version, found.value):
            return item
    return None


def _get_at(context: Context, key: bytes, revision: int, raw: bool) -> Result:
    with _keyspace_of(context, key) as (keyspace, name):
        found = keyspace.get(name, revision)
    data = {**context.encoding.json_field("key", key), "found": found is not None, "at": revision}
    if found is None:
        if context.as_json:
            return Result(data, exit_code=ExitCode.NOT_FOUND)
        raise not_found(f"key '{context.encoding.encode(key)}' did not exist at revision {revision}")
    data |= {**context.encoding.json_field("value", found.value), "etcd": etcd_numbers_json(found)}
    value = found.value if raw else context.encoding.format_value(found.value)
    remark = f"etcd revision {found.mod_revision}, version {found.version}"
    return Result(data, [value, Notice(remark, terminal_only=True)])


@command(app, "history", takes_bytes=True, panel=KEYS, timeout=OperationTimeout)
def history(context: Context, key: KeyArgument, limit: LimitOption = PAGE_LIMIT) -> Result:
    """Show the latest changes of a key in a keyspace, which has the form etcd/{NAME}KEY.

    The revisions are those of the keyspace. Exits with code 1 if no version of the key is known.
    """
    native = context.encoding.decode(key, "KEY")
    with _keyspace_of(context, native) as (keyspace, name):
        events = list(deque(keyspace.history(name), limit + 1))
    if not events:
        raise not_found(
            f"key '{context.encoding.encode(native)}' does not exist, and is not in the history of keyspace "
            f"{keyspace.name}"
        )
    changes: list[dict[str, Any]] = []
    rows: list[list[object]] = []
    for event in events[-limit:]:
        item = event.kv
        if event.type == event.DELETE:
            changes.append({"type": "delete", "mod_revision": item.mod_revision})
            rows.append([item.mod_revision, "delete", "", ""])
        else:
            value_json = context.encoding.json_field("value", item.value)
            changes.append({"type": "put", **etcd_numbers_json(item), **value_json})
            rows.append([item.mod_revision, "put", item.version, context.encoding.encode(item.value)])
    parts: list[Part] = [
        Table(["revision", "change", "version", "value"], rows, right="revision version", data="value")
    ]
    if len(events) > limit:
        parts.append(Notice("there are older changes: raise --limit to see them"))
    data = {**context.encoding.json_field("key", native), "changes": changes, "more": len(events) > limit}
    return Result(data, parts)


@command(app, "del", "delete", "rm", takes_bytes=True, panel=KEYS)
def delete(
    context: Context,
    keys: Annotated[
        list[str] | None,
        typer.Argument(metavar="[KEY]...", help="Keys to delete, unless --prefix is given."),
    ] = None,
    prefix: Annotated[str | None, typer.Option("--prefix", help="Delete all keys with this prefix.")] = None,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="With --prefix, skip the confirmation. Required in scripts.")
    ] = False,
    consistency: WriteConsistencyOption = WriteConsistency.STRONG,
    acks: AcksOption = None,
    if_revision: RevisionOption = None,
    session: SessionOption = None,
) -> Result:
    """Delete keys, or all keys with a prefix.

    Deleting a key that does not exist succeeds. Several keys are not deleted atomically. With --prefix, the
    command previews the keys and asks for confirmation, and --timeout applies to each request.
    """
    if prefix is not None:
        if keys or acks or if_revision is not None or session or consistency is not WriteConsistency.STRONG:
            raise usage(
                "--prefix cannot be combined with KEY, --acks, --consistency, --if-revision or --session",
                "for example kvctl del --prefix user/",
            )
        return _delete_all(context, context.encoding.decode(prefix, "--prefix"), yes)
    if not keys or not all(keys):
        raise usage("either KEY or --prefix is required", "kvctl del KEY; kvctl del --prefix PREFIX")
    name, *others = (context.encoding.decode(key, "KEY") for key in keys)
    if others:
        if acks or if_revision is not None:
            raise usage("--acks and --if-revision apply to a single key", "run kvctl del for each key")
        with open_client(context) as client, _session(client, session) as target:
            deleted = target.delete_many([name, *others], consistency=consistency.value)
        if len(keys) == 2:  # In etcdctl, two keys are the ends of a range.
            note("kvctl del deletes both named keys, and not the range between them; see --prefix")
        if not isinstance(deleted, int):
            summary = f"deleted  about {count_text(deleted.estimate, 'key')}"
            return Result({"deleted": deleted.estimate, "exact": False}, [summary])
        return Result({"deleted": deleted, "exact": True}, [f"deleted  {count_text(deleted, 'key')}"])
    with open_client(context) as client, _session(client, session) as target:
        result = target.delete(name, consistency=consistency.value, acks=acks, if_revision=if_revision)
    if result.found is False:
        _point_out_pattern(keys[0], "del --prefix")
    text = "did not exist" if result.found is False else f"deleted  revision {result.revision}"
    return _write_result(context, name, result, text, found=result.found)


def _point_out_pattern(argument: str, command_text: str) -> None:
    """Name the command for a prefix if an argument that matched no key ends with a wildcard."""
    if argument.endswith("*"):
        note(f"* is not a wildcard; did you mean kvctl {command_text} {shlex.quote(argument.rstrip('*'))}?")


def _delete_all(context: Context, prefix: bytes, yes: bool) -> Result:
    """Delete all keys with a prefix, after confirmation unless `yes` is set."""
    if yes and not prefix:
        raise usage(
            "an empty --prefix matches every key, so --yes is not allowed",
            "to delete all keys, run the command on a terminal without --yes",
        )
    prefix_json = context.encoding.json_field("prefix", prefix)
    shown = context.encoding.encode(prefix)
    with open_client(context) as client:
        count = client.count(prefix=prefix)
        if not count:
            _point_out_pattern(shown, "del --prefix")
        if count and not yes:
            first = list(client.range(prefix=prefix, limit=PREVIEW_KEYS, keys_only=True))
            preview = ", ".join(context.encoding.shorten(item.key) for item in first)
            if count > len(first):
                preview += f" and {count - len(first):,} more"
            summary = f"{count_text(count, 'key')} with the prefix '{shown}': {preview}"
            if not (sys.stdin and sys.stdin.isatty()):
                raise usage(f"this would delete {summary}", "nothing was deleted; pass --yes to confirm")
            note(summary)
            if not typer.confirm("Delete them?", err=True):
                return Result({**prefix_json, "deleted": 0}, ["nothing was deleted"])
        with track_progress("Deleting", "key", context.as_json) as progress:
            client.delete_prefix(
                prefix, all_keys=not prefix, on_progress=lambda deleted: progress.advance_to(deleted, count)
            )
    return Result(
        {**prefix_json, "deleted": progress.number},
        [f"deleted  {progress}" if progress.number else "no key has this prefix"],
    )


@command(app, "pop", takes_bytes=True, panel=KEYS)
def pop(context: Context, key: KeyArgument, raw: RawOption = False) -> Result:
    """Delete a key and print the value that it had.

    Exits with code 1 if the key does not exist.
    """
    name = context.encoding.decode(key, "KEY")
    with open_client(context) as client:
        found = client.pop(name)
    if found is None:
        return _missing(context, name)
    value = found.value if raw else context.encoding.format_value(found.value)
    return Result({"found": True, **item_json(context, name, found)}, [value])


def _missing(context: Context, key: bytes) -> Result:
    if not context.as_json:
        raise not_found(f"key '{context.encoding.encode(key)}' does not exist")
    return Result({**context.encoding.json_field("key", key), "found": False}, exit_code=ExitCode.NOT_FOUND)


def _change_ttl(context: Context, key: str, change: Callable[[Client, bytes], bool], text: str) -> Result:
    name = context.encoding.decode(key, "KEY")
    with open_client(context) as client:
        is_found = change(client, name)
    if not is_found:
        return _missing(context, name)
    return Result({**context.encoding.json_field("key", name), "found": True}, [f"ok  {text}"])


@command(app, "expire", takes_bytes=True, panel=KEYS)
def expire(context: Context, key: KeyArgument, ttl: TtlArgument) -> Result:
    """Give a key a new TTL, and keep its value.

    Exits with code 1 if the key does not exist.
    """
    text = f"expires in {duration_text(ttl)}"
    return _change_ttl(context, key, lambda client, name: client.expire(name, ttl), text)


@command(app, "touch", takes_bytes=True, panel=KEYS)
def touch(context: Context, key: KeyArgument, ttl: TtlArgument) -> Result:
    """Extend a key's TTL, but never shorten it.

    A key that has a lease or does not expire stays that way. Exits with code 1 if the key does not exist.
    """
    text = f"TTL of at least {duration_text(ttl)}"
    return _change_ttl(context, key, lambda client, name: client.touch(name, ttl), text)


@command(app, "persist", takes_bytes=True, panel=KEYS)
def persist(context: Context, key: KeyArgument) -> Result:
    """Remove a key's TTL or lease, and keep its value.

    Exits with code 1 if the key does not exist.
    """
    return _change_ttl(context, key, lambda client, name: client.persist(name), "does not expire")


@command(app, "ping", panel=KEYS)
def ping(context: Context) -> Result:
    """Check that a node responds and accepts the credentials.

    This does not show that a majority of the nodes is up. Use kvctl health for that.
    """
    with open_client(context) as client:
        seconds = client.ping()
    return Result({"seconds": seconds}, [f"ok  {duration_text(seconds)}"])


@command(app, "cas", takes_bytes=True, panel=KEYS)
def cas(
    context: Context,
    key: KeyArgument,
    value: ValueArgument,
    if_revision: RevisionOption = None,
    absent: Annotated[bool, typer.Option("--absent", help="Write only if the key does not exist.")] = False,
    ttl: TtlOption = None,
    keep_ttl: KeepTtlOption = None,
) -> Result:
    """Compare and set: write a key only if it has the expected revision.

    Exits with code 3 if the comparison fails.
    """
    if absent is (if_revision is not None):
        raise usage(
            "exactly one of --if-revision and --absent is required",
            "kvctl get KEY -o json shows the revision",
        )
    name = context.encoding.decode(key, "KEY")
    data = _value(context, value)
    try:
        with open_client(context) as client:
            result = client.put(
                name, data, ttl=ttl, keep_ttl=keep_ttl, if_revision=0 if absent else if_revision
            )
    except CliError as failure:
        if absent and failure.reason == "COMPARE_FAILED":
            revision = failure.metadata.get("revision", "unknown")
            failure.message = f"key '{context.encoding.encode(name)}' already exists (revision {revision})"
            failure.hint = f"to overwrite it, pass --if-revision {revision}"
        raise
    return _write_result(context, name, result)


@command(app, "incr", "increment", takes_bytes=True, panel=KEYS)
def incr(
    context: Context,
    key: KeyArgument,
    by: Annotated[
        int,
        typer.Argument(
            metavar="[BY]", help="Amount to add; a negative amount subtracts.", show_default=False
        ),
    ] = 1,
    low: Annotated[
        int | None, typer.Option("--min", help="Fail if the sum would be below this value.")
    ] = None,
    high: Annotated[
        int | None, typer.Option("--max", help="Fail if the sum would be above this value.")
    ] = None,
    ttl: TtlOption = None,
    keep_ttl: KeepTtlOption = None,
    consistency: WriteConsistencyOption = WriteConsistency.STRONG,
    acks: AcksOption = None,
) -> Result:
    """Add 1 or BY to the integer in a key, and print the sum.

    A missing key counts as 0. An existing TTL is kept by default. If the sum would be out of bounds, nothing
    is written and the exit code is 3.
    """
    name = context.encoding.decode(key, "KEY")
    with open_client(context) as client:
        result = client.increment(
            name, by, min=low, max=high, ttl=ttl, keep_ttl=keep_ttl, consistency=consistency.value, acks=acks
        )
    if result.out_of_bounds:
        raise _out_of_bounds(f"key '{context.encoding.encode(name)}'", result.value or 0, by, low, high)
    ttl_json: dict[str, Any] = {} if result.ttl_remaining is None else {"ttl_s": result.ttl_remaining}
    return _write_result(context, name, result, str(result.value), number=result.value, **ttl_json)


def _out_of_bounds(key: str, number: int, by: int, low: int | None, high: int | None) -> CliError:
    """Return the error for an increment that would exceed a bound."""
    limit = "outside the 64-bit integer range"
    hint = "values range from -2^63 to 2^63 - 1"
    if low is not None and number + by < low:
        limit = f"below {low}"
        hint = "subtract less, or lower --min"
    elif high is not None and number + by > high:
        limit = f"above {high}"
        hint = "add less, or raise --max"
    message = f"{key} holds {number}; with {by:+} it would be {limit}, so nothing was added"
    return CliError(ExitCode.COMPARE_FAILED, "COMPARE_FAILED", message, hint, {"number": str(number)})


@command(app, "range", "ls", takes_bytes=True, panel=KEYS)
def range_(
    context: Context,
    prefix: Annotated[str, typer.Argument(metavar="[PREFIX]", help="Read only keys with this prefix.")] = "",
    start: Annotated[str, typer.Option("--start", help="First key, inclusive.")] = "",
    end: Annotated[str, typer.Option("--end", help="Last key, exclusive.")] = "",
    consistency: ReadConsistencyOption = ReadConsistency.STRONG,
    max_staleness: StalenessOption = None,
    limit: Annotated[
        int, typer.Option("--limit", "-n", min=1, help="Maximum number of keys to show.")
    ] = PAGE_LIMIT,
    show_all: Annotated[bool, typer.Option("--all", "-a", help="Show all keys, ignoring --limit.")] = False,
    reverse: Annotated[bool, typer.Option("--reverse", "-r", help="Sort in descending order.")] = False,
    keys_only: Annotated[bool, typer.Option("--keys-only", "-k", help="Omit the values.")] = False,
    count: Annotated[bool, typer.Option("--count", help="Print only the number of keys.")] = False,
    page: Annotated[
        str,
        typer.Option("--page", metavar="TOKEN", help="Continue from the page token of a previous command."),
    ] = "",
) -> Result:
    """List keys and values in byte order, by prefix or between two keys."""
    decode = context.encoding.decode
    where: dict[str, Any] = {
        "prefix": decode(prefix, "PREFIX"),
        "start": decode(start, "--start"),
        "end": decode(end, "--end"),
        "consistency": consistency.value,
        "max_staleness": max_staleness,
    }
    with open_client(context) as client:
        if count:
            number = client.count(**where)
            return Result({"count": number}, [str(number)])
        token = _page_token(page)
        items: list[KeyValue] = []
        while True:
            size = PAGE_LIMIT_MAX if show_all else min(PAGE_LIMIT_MAX, limit - len(items))
            response = client.range_page(
                **where, limit=size, page_token=token, reverse=reverse, keys_only=keys_only
            )
            items += response.items
            token = response.next_page_token
            if not token or (not show_all and len(items) >= limit):
                break
    if not items:
        _point_out_pattern(prefix, "range")
    return _range_result(context, items, token, keys_only)


def _page_token(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        raise usage(
            f"--page {text!r} is not a page token", "copy it from the previous page unchanged"
        ) from None


def _range_result(context: Context, items: list[KeyValue], token: bytes, keys_only: bool) -> Result:
    encode = context.encoding.encode
    parts: list[Part]
    if keys_only:
        parts = [verbatim("\n".join(encode(item.key) for item in items))] if items else []
    else:
        rows = [
            [
                encode(item.key),
                encode(item.value),
                item.revision,
                item.version,
                "tentative" if item.tentative else "",
                size_text(len(item.value)),
                hlc_time(item.hlc),
            ]
            for item in items
        ]
        headers = ["key", "value", "revision", "version", "", "size", "written"]
        parts = [Table(headers, rows, right="revision version size", wide="size written", data="key value")]
    if token:
        parts.append(Notice(f"more keys follow: continue with --page {token.hex()}, or use --all"))
    return Result({"items": items_json(context, items, keys_only=keys_only), "next_page": token.hex()}, parts)


@command(app, "write-status", takes_bytes=True, panel=KEYS)
def write_status(
    context: Context,
    operation_id: Annotated[
        str, typer.Argument(metavar="ID", help="Operation id that an eventual write returned.")
    ],
    wait: Annotated[
        bool, typer.Option("--wait", "-w", help="Wait until the write is committed or the timeout expires.")
    ] = False,
) -> Results:
    """Show the status of an eventual write: pending, applied, superseded or settled.

    Exits with code 1 if the write is unknown, and with code 4 if --wait times out.
    """
    from kvclient import WriteState

    deadline = time.monotonic() + context.timeout_s
    with open_client(context) as client:
        result = client.write_status(operation_id)
        unsettled = (WriteState.PENDING, WriteState.UNKNOWN)
        while wait and result.state in unsettled and time.monotonic() < deadline:
            time.sleep(SETTLE_POLL_S)
            result = client.write_status(operation_id)
    is_known = result.state is not WriteState.UNKNOWN
    if not is_known and not context.as_json:
        raise not_found(f"unknown operation {operation_id}")
    cause_text = ""
    if result.state is WriteState.SUPERSEDED:
        winner = f"revision {result.superseded_by}" if result.superseded_by else "an unknown write"
        cause_text = f"  by {winner} ({result.reason.name.lower().replace('_', ' ')})"
        if result.reason.name == "HORIZON":
            cause_text = "  quarantined (horizon); see kvctl quarantine export"
    revision_text = f"  revision {result.revision}" if result.revision else ""
    data = {
        "operation_id": operation_id,
        "state": result.state.name,
        "revision": result.revision,
        "reason": result.reason.name,
        "superseded_by": result.superseded_by,
        **context.encoding.json_field("key", result.key),
        "served": served_json(result.served),
    }
    parts: list[Part] = [
        f"{result.state.name.lower()}{revision_text}{cause_text}",
        Notice(served_text(result.served), terminal_only=True),
    ]
    yield Result(data, parts, ExitCode.OK if is_known else ExitCode.NOT_FOUND)
    if wait and result.state is WriteState.PENDING:
        raise CliError(
            ExitCode.UNAVAILABLE,
            "PENDING",
            f"operation {operation_id} is still pending",
            "its shard has no leader, or the leader cannot reach the node that accepted the write; "
            "see kvctl topology",
        )
