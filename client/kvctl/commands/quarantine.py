"""The `kvctl quarantine export` and `kvctl quarantine discard` commands."""

from __future__ import annotations

import sys
from typing import TYPE_CHECKING, Annotated

import typer

from kvcommon.namespaces import key_in
from kvctl.cli.errors import usage
from kvctl.cli.files import open_output, output_name
from kvctl.cli.format import count_text
from kvctl.cli.options import CLUSTER, Context, OperationTimeout, command, command_group
from kvctl.cli.output import Notice, Result
from kvctl.formats.jsonl import encode_line

if TYPE_CHECKING:
    from kvapi.v1.cluster_pb2 import QuarantinedWrite

group = command_group("quarantine", CLUSTER, "Export and discard eventual writes that arrived too late.")


@command(group, "export", timeout=OperationTimeout)
def export(
    context: Context,
    file: Annotated[str, typer.Argument(metavar="[FILE]", help="Output file; - is standard output.")] = "-",
) -> Result:
    """Export the last quarantined write of each key as JSON Lines.

    A key whose last write is a delete or has expired is skipped and counted. Review the file before you load
    it with kvctl import, which overwrites newer values and restores deleted keys.
    """
    from kvctl.remote.quarantine import QuarantineClient

    file = output_name(file)
    counts = dict.fromkeys(("writes", "keys", "deleted", "expired"), 0)
    with context.admin() as admin, open_output(file) as target:
        quarantine = QuarantineClient(admin)
        for shard in quarantine.shards:
            last: dict[bytes, QuarantinedWrite] = {}
            for write in quarantine.writes(shard):
                if key := key_in(context.namespace, write.key):
                    counts["writes"] += 1
                    if write.hlc >= last.get(key, write).hlc:
                        last[key] = write
            for key, write in sorted(last.items()):
                if write.deletion:
                    counts["deleted"] += 1
                elif write.HasField("ttl_left_ms") and not write.ttl_left_ms:
                    counts["expired"] += 1
                else:
                    counts["keys"] += 1
                    target.write(encode_line(key, write.value, write.ttl_left_ms / 1000 or None))
    messages = [
        f"skipped {count_text(counts[kind], f'{kind} key')}"
        for kind in ("deleted", "expired")
        if counts[kind]
    ]
    writes_text = count_text(counts["writes"], "quarantined write")
    messages.append(f"exported {count_text(counts['keys'], 'key')} from {writes_text}")
    if file == "-":
        return Result(parts=[*map(Notice, messages)])
    return Result({**counts, "file": file}, [*messages])


@command(group, "discard", timeout=OperationTimeout)
def discard(
    context: Context,
    yes: Annotated[bool, typer.Option("--yes", "-y", help="Do not ask for confirmation.")] = False,
) -> Result:
    """Count the quarantined writes, ask for confirmation, and discard them permanently.

    Writes that are quarantined after the count are kept.
    """
    from kvctl.remote.quarantine import QuarantineClient

    context.reject_namespace("the command discards the quarantined writes of all keys")
    with context.admin() as admin:
        quarantine = QuarantineClient(admin)
        pages = {shard: quarantine.page(shard, limit=1) for shard in quarantine.shards}
        count = sum(page.count for page in pages.values())
        summary = count_text(count, "quarantined write")
        if count and not yes:
            if not (sys.stdin and sys.stdin.isatty()):
                raise usage(f"this would discard {summary}", "nothing was discarded; pass --yes to confirm")
            if not typer.confirm(f"Discard {summary} permanently?", err=True):
                return Result({"discarded": 0}, ["nothing was discarded"])
        for shard, page in pages.items():
            if page.count:
                quarantine.discard(shard, page.last_number)
    return Result({"discarded": count}, [f"discarded {summary}"])
