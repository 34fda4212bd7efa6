"""What `etcdctl get -w json` prints, as lines for `kvctl import`."""

from __future__ import annotations

import io
import json
from typing import BinaryIO

from kvctl.cli.errors import usage
from kvctl.cli.format import count_text
from kvctl.cli.output import note


def lines_of_etcd(source: BinaryIO) -> BinaryIO:
    """A line for each key. etcdctl prints one object, so all of it is in memory. Raises a usage `Failure`."""
    try:
        answer = json.load(source)
        revision, items = answer["header"]["revision"], answer.get("kvs", [])
        # (An empty value is left out there. A lease's time is not told, and its keys would stay for ever.)
        lines = [
            ""
            if one.get("lease")
            else json.dumps({"key_base64": one["key"], "value_base64": one.get("value", "")})
            for one in items
        ]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        raise usage(
            "this is not what etcdctl prints", "etcdctl get --prefix '' -w json | kvctl import --etcd -"
        ) from None
    if leased := lines.count(""):
        note(f"left out: {count_text(leased, 'key')} with a lease")
    if answer.get("more"):
        note(
            f"etcd has more keys than these {len(items):,} at revision {revision}: it was asked with --limit"
        )
    return io.BytesIO("".join(f"{line}\n" for line in lines).encode())
