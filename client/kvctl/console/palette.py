"""Defines the colours of stages and nodes, in a light and a dark theme.

The hues come from the colour-blind-safe palette of Okabe and Ito. Related stages share a hue and differ in
lightness.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Colour:
    """A colour in both themes, with a description of what it stands for."""

    light: str
    """The colour on a light background."""
    dark: str
    """The colour on a dark background."""
    description: str = ""


STAGES: Mapping[str, Colour] = {
    "application": Colour("#c3c9d3", "#545d6b", "the application's own work"),
    "client": Colour("#aab2bf", "#6b7585", "in the client, outside any stage"),
    "client.discover": Colour("#d9dee6", "#48505c", "the client's first request discovers the topology"),
    "client.queue": Colour("#8791a1", "#8b95a5", "waiting in the client behind its earlier requests"),
    "client.call": Colour("#6a7587", "#a7b0bd", "from sending the request to receiving the response"),
    "client.resume": Colour("#4f6d94", "#7e9cc4", "the response has arrived, but the caller has not resumed"),
    "client.backoff": Colour("#434d5e", "#d0d6de", "backing off before a retry"),
    "transit": Colour("#56b4e9", "#56b4e9", "between two processes, on the network or waiting for a CPU"),
    "network": Colour("#1b7f99", "#35c4d6", "on a link that heartbeats have measured as slow"),
    "event_loop": Colour("#8f2d56", "#d9679a", "waiting for a node whose timers were late"),
    "batch": Colour("#a9d8f4", "#2f7ba8", "waiting for other operations of the same batch"),
    "admission": Colour("#cdbd9b", "#8d7d5b", "validating and routing the request"),
    "queue": Colour("#d1495b", "#ff8f9c", "waiting for its turn on a busy node"),
    "server": Colour("#e0d6c2", "#5f553f", "on a node, outside any stage"),
    "forward": Colour("#a08f6a", "#a5946f", "forwarded to another node"),
    "batch_ops": Colour("#b9a67d", "#77694c", "running a batch's operations"),
    "leader_wait": Colour("#a31621", "#e4545c", "waiting for a leader"),
    "lock_wait": Colour("#e07a5f", "#f09a82", "waiting for a transaction's lock on the key"),
    "read_index": Colour("#009e73", "#1fb98c", "confirming the read index with a quorum"),
    "session_wait": Colour("#7fcdb0", "#0d6b50", "waiting for the replica to catch up with the session"),
    "disk_read": Colour("#6b3d00", "#f5c98a", "reading rows that are not in the page cache"),
    "response_wait": Colour("#3d7068", "#6aa79d", "waiting until clients have read earlier responses"),
    "write_queue": Colour("#bfa100", "#cdb92e", "waiting for its turn at a busy disk"),
    "write_throttle": Colour("#8a7a00", "#a39314", "throttled because the disk cannot keep up"),
    "wal_queue": Colour("#f2d45c", "#f2d45c", "waiting for an earlier WAL write"),
    "wal_write": Colour("#e69f00", "#e69f00", "writing the WAL, including fsync unless shown separately"),
    "fsync": Colour("#b35c00", "#c2701c", "syncing the WAL to disk"),
    "disk_or_cpu": Colour("#a8483c", "#d98672", "writing the WAL on a node whose timers were equally late"),
    "quorum": Colour("#0072b2", "#2f93d1", "durable on the leader, waiting for followers"),
    "append": Colour("#86a8dc", "#a9c4f0", "a follower's own work"),
    "apply": Colour("#7a5ea8", "#a48bd0", "from committed to applied"),
    "ack_wait": Colour("#00614a", "#5fd0ac", "waiting for replicas to acknowledge an eventual write"),
    "prepare": Colour("#e3a9ca", "#8a4470", "collecting a transaction's votes"),
    "decide": Colour("#cc79a7", "#cc79a7", "logging a transaction's abort"),
    "shard_reads": Colour("#94456f", "#edb3d3", "reading from several shards"),
    "backoff": Colour("#5e2a4b", "#f6d6e8", "backing off before a transaction retry"),
    "reply": Colour("#6f6244", "#e6dabb", "building the response"),
}
"""The stages in stacking order."""
REST = Colour("#9aa0a6", "#7d848c", "all other stages")

NODES = (
    Colour("#bcd9ee", "#2b4d66"),
    Colour("#c4e3d2", "#2a5643"),
    Colour("#e5dbc3", "#574d34"),
    Colour("#dccfe8", "#483a5c"),
    Colour("#f1d3cb", "#653f36"),
    Colour("#d3dbe6", "#3e4856"),
    Colour("#cfe6e8", "#2d5457"),
    Colour("#efd6e4", "#5d3a4f"),
    Colour("#e6e6b8", "#53532f"),
)
"""The background colours of leaders on a shard's timeline, assigned in order of node name."""


def stage_class(stage: str) -> str:
    """Return the CSS class for a stage's colour. Unknown stages share one class."""
    return f"s-{re.sub('[^a-z]', '-', stage)}" if stage in STAGES else "s-rest"


def node_class(names: list[str], name: str) -> str:
    """Return the CSS class for a node's colour, based on its position in `names`."""
    return f"n-{names.index(name) % len(NODES)}" if name in names else "n-rest"


def stage_order(stage: str) -> tuple[int, str]:
    """Return a sort key for the stacking order. Unknown stages sort last."""
    return (list(STAGES).index(stage) if stage in STAGES else len(STAGES), stage)


def css() -> str:
    """Return CSS that sets the variable `--c` for each class in both themes."""
    return "".join(f".{name}{{--c:light-dark({style.light},{style.dark})}}\n" for name, style in _classes())


def _classes() -> Iterator[tuple[str, Colour]]:
    yield from ((stage_class(stage), style) for stage, style in STAGES.items())
    yield "s-rest", REST
    yield from ((f"n-{position}", style) for position, style in enumerate(NODES))
    yield "n-rest", Colour("#dddddd", "#444444")
