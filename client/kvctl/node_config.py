"""Generates the configuration file of a node that bootstraps or joins a cluster."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path


def render_config(
    name: str,
    cluster_id: str,
    shards: int,
    members: Mapping[str, str],
    has_tls: bool,
    home: Path | None = None,
    trust_domain: str = "",
) -> str:
    """Return a node's configuration as TOML, for `kvnode run --config`.

    `members` maps names to addresses and includes this node. `home` is an absolute directory for the node's
    credentials and data. Without it, the paths are those that the systemd unit expects. If `shards` is
    0, the file does not set it, and the nodes choose the number.
    """
    from kvcommon.addresses import is_loopback

    credentials = home / name if home else f"/etc/kvnode/{name}"
    data_dir = home / "data" / name if home else f"/var/lib/kvnode/{name}"
    security = (
        f"credentials = {_quoted(credentials)}"
        if has_tls
        else "allow_insecure = true  # the other nodes also run without TLS"
    )
    if trust_domain:
        security += f"\ntrust_domain = {json.dumps(trust_domain)}"
    lines = [
        f"# {name}, a member of {cluster_id}; written by kvctl.",
        "",
        "[node]",
        f"name = {json.dumps(name)}",
        f"listen = {json.dumps(members[name])}",
        f"data_dir = {_quoted(data_dir)}",
        "",
        *(("[security]", security, "") if has_tls or not is_loopback(members[name]) else ()),
        "[cluster]",
        f"id = {json.dumps(cluster_id)}",
        *([f"shards = {shards}"] if shards else []),
        "",
        "[cluster.members]",
        *(f"{json.dumps(member)} = {json.dumps(address)}" for member, address in members.items()),
    ]
    return "\n".join(lines) + "\n"


def _quoted(path: Path | str) -> str:
    # TOML does not accept the surrogate pairs that JSON uses in escapes.
    return json.dumps(str(path), ensure_ascii=False)
