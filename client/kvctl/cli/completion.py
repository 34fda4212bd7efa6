"""Shell completion of node names and shard numbers.

Candidates come from the playground's files, or else from any node that responds quickly. Completion never
fails, prints or blocks for long.
"""

from __future__ import annotations

import contextlib
from pathlib import Path
from typing import Annotated, Any

import typer

from kvcommon.member_names import node_of
from kvctl.cli.options import Context

RESPONSE_TIMEOUT_S = 0.4


def complete_node(context: typer.Context, incomplete: str) -> list[str]:
    """Complete the name of a cluster node."""
    return [name for name in _nodes_and_shards(context)[0] if name.startswith(incomplete)]


def complete_shard(context: typer.Context, incomplete: str) -> list[str]:
    """Complete a shard number."""
    return [str(shard) for shard in range(_nodes_and_shards(context)[1]) if str(shard).startswith(incomplete)]


def node_argument(metavar: str, help_text: str) -> Any:
    """Declare an argument that names a cluster node."""
    return typer.Argument(metavar=metavar, help=help_text, autocompletion=complete_node)


ShardOption = Annotated[
    int | None, typer.Option("--shard", min=0, help="Show only this shard.", autocompletion=complete_shard)
]


def complete_daemon(context: typer.Context, incomplete: str) -> list[str]:
    """Complete the name of a playground node that is not on the command line yet."""
    from kvctl.playground.current import directory_of

    given = context.params.get("names") or ()
    with contextlib.suppress(Exception):
        names = _from_playground(directory_of(_common_options(context).directory))[0]
        return [name for name in names if name.startswith(incomplete) and name not in given]
    return []


def _nodes_and_shards(context: typer.Context) -> tuple[list[str], int]:
    """Return the node names and the number of shards."""
    with contextlib.suppress(Exception):  # Any error just means that there are no candidates.
        options = _common_options(context)
        if options.playground is not None:
            return _from_playground(options.playground)
        with options.admin() as admin:
            topology = admin.topology()
        return list(dict.fromkeys(node_of(member.name) for member in topology.members)), len(topology.shards)
    return [], 0


def _from_playground(directory: Path) -> tuple[list[str], int]:
    from kvctl.playground.files import PlaygroundFiles

    record = PlaygroundFiles(directory).load()
    return list(record.nodes), record.shards


def _common_options(context: typer.Context) -> Context:
    """Return the common options parsed so far. The command's options override the root's."""
    root_params = context.find_root().params

    def option(name: str) -> Any:
        return context.params.get(name) or root_params.get(name)

    directory = Path(option("directory")) if option("directory") else None
    return Context(option("endpoints"), directory, timeout_option_s=RESPONSE_TIMEOUT_S)
