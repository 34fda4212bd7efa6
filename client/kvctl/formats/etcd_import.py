"""Converts the output of `etcdctl get -w json` to JSON Lines, for `kvctl import --etcd`."""

from __future__ import annotations

import io
import json
from typing import BinaryIO

from kvctl.cli.errors import usage
from kvctl.cli.format import count_text
from kvctl.cli.output import note


def etcd_to_jsonl(source: BinaryIO) -> BinaryIO:
    """Return one line per key, or raise a usage error if the input is not etcdctl's JSON.

    etcdctl prints a single object, so the whole input is held in memory.
    """
    try:
        response = json.load(source)
        revision = response["header"]["revision"]
        items = response.get("kvs", [])
        # etcdctl omits empty values. It also omits lease TTLs, so leased keys are skipped: they would never
        # expire.
        lines = [
            ""
            if item.get("lease")
            else json.dumps({"key_base64": item["key"], "value_base64": item.get("value", "")})
            for item in items
        ]
    except ValueError, LookupError, TypeError, AttributeError, RecursionError:
        raise usage(
            "the input is not the JSON output of etcdctl get",
            "etcdctl get --prefix '' -w json | kvctl import --etcd -",
        ) from None
    if leased := lines.count(""):
        note(f"skipped {count_text(leased, 'key')} with a lease")
    if response.get("more"):
        note(
            "the input is incomplete: "
            f"etcdctl --limit returned only {len(items):,} of the keys at revision {revision}"
        )
    return io.BytesIO("".join(f"{line}\n" for line in lines).encode())
