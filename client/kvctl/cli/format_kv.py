"""Formats keys, values and details on how a request was served, as text and JSON."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from kvctl.cli.format import duration_text, hlc_time
from kvctl.cli.options import Context

if TYPE_CHECKING:
    from kvapi.v1.etcd_pb2 import EtcdKeyValue
    from kvclient import KeyValue, Served


def served_json(served: Served) -> dict[str, Any]:
    """Return the node, role and consistency that served a request, as JSON values."""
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
    """Describe how a request was served, such as "strong, by n1 (leader), shard 3"."""
    consistency = served.consistency.name.lower() if served.consistency is not None else "unknown consistency"
    staleness = "" if not served.staleness else f", at most {duration_text(served.staleness)} behind"
    return f"{consistency}, by {served.node} ({served.role.name.lower()}), shard {served.shard}{staleness}"


def item_json(context: Context, key: bytes, item: Any) -> dict[str, Any]:
    """Return a key with its value and metadata, as JSON values."""
    return {
        **context.encoding.json_field("key", key),
        **context.encoding.json_field("value", item.value),
        "revision": item.revision,
        "create_revision": item.create_revision,
        "version": item.version,
        "hlc": item.hlc,
        "time": hlc_time(item.hlc),
        "tentative": item.tentative,
        **({} if item.ttl_remaining is None else {"ttl_s": item.ttl_remaining}),
        **({"lease": str(item.lease)} if item.lease else {}),
    }


def etcd_numbers_json(item: EtcdKeyValue) -> dict[str, Any]:
    """Return the numbers that a key has in its keyspace, as JSON values."""
    return {
        "mod_revision": item.mod_revision,
        "create_revision": item.create_revision,
        "version": item.version,
        **({"lease": str(item.lease)} if item.lease else {}),
    }


def items_json(context: Context, items: Iterable[KeyValue], *, keys_only: bool) -> list[dict[str, Any]]:
    """Return the items of a range read, as JSON values."""
    encoded = [item_json(context, item.key, item) for item in items]
    return [
        {name: value for name, value in item.items() if not (keys_only and name.startswith("value"))}
        for item in encoded
    ]
