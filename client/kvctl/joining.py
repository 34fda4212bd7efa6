"""The configuration of a node that founds or joins a cluster: whom to ask, and what the cluster is."""

from __future__ import annotations

import json
from collections.abc import Mapping


def config_of(name: str, cluster_id: str, shards: int, members: Mapping[str, str], has_tls: bool) -> str:
    """As TOML, for `kvnode run --config`. `members`: addresses by name, this node's too."""
    from kvclient.addresses import is_loopback

    security = f'credentials = "/etc/kvnode/{name}"' if has_tls else "open_to_everyone = true  # as the other nodes are"
    lines = [
        f"# {name}, a member of {cluster_id}; written by kvctl.",
        "",
        "[node]",
        f"name = {json.dumps(name)}",
        f"listen = {json.dumps(members[name])}",
        f'data_dir = "/var/lib/kvnode/{name}"',
        "",
        *(("[security]", security, "") if has_tls or not is_loopback(members[name]) else ()),
        "[cluster]",
        f"id = {json.dumps(cluster_id)}",
        f"shards = {shards}",
        "",
        "[cluster.members]",
        *(f"{json.dumps(member)} = {json.dumps(where)}" for member, where in members.items()),
    ]
    return "\n".join(lines) + "\n"
