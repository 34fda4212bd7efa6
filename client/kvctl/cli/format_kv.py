"""How keys, their values and what was served look, for people and programs."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from kvctl.cli.format import duration_text, hlc_time
from kvctl.cli.options import Context

if TYPE_CHECKING:
    from kvclient import KeyValue, Served


def served_json(served: Served) -> dict[str, Any]:
    """What was served, for programs."""
    return {
        "node": served.node,
        "role": served.role.name.lower(),
        "consistency": served.consistency.name.lower() if served.consistency is not None else None,
        "shard": served.shard,
        "revision": served.revision,
        "hlc": served.hlc,
        "staleness_s": served.staleness,
    }


def served_text(served: Served) -> str:
    """What was served, for people: strong, by n1 (leader), shard 3."""
    level = served.consistency.name.lower() if served.consistency is not None else "unknown consistency"
    staleness = "" if not served.staleness else f", at most {duration_text(served.staleness)} behind"
    return f"{level}, by {served.node} ({served.role.name.lower()}), shard {served.shard}{staleness}"


def item_json(call: Context, key: bytes, item: Any) -> dict[str, Any]:
    """A key and what it holds, for programs."""
    return {
        **call.encoding.json_field("key", key),
        **call.encoding.json_field("value", item.value),
        "revision": item.revision,
        "create_revision": item.create_revision,
        "version": item.version,
        "hlc": item.hlc,
        "time": hlc_time(item.hlc),
        "tentative": item.tentative,
        **({} if item.ttl_remaining is None else {"ttl_s": item.ttl_remaining}),
        **({"lease": str(item.lease)} if item.lease else {}),
    }


def items_json(call: Context, items: Iterable[KeyValue], *, keys_only: bool) -> list[dict[str, Any]]:
    """What a range found, for programs."""
    plain = [item_json(call, item.key, item) for item in items]
    return [
        {name: value for name, value in item.items() if not (keys_only and name.startswith("value"))}
        for item in plain
    ]
