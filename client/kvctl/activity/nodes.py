"""Calls every node, and separates the responses from the nodes that gave none."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvctl.cli.errors import CliError, successes

if TYPE_CHECKING:
    from kvapi.v1 import cluster_pb2
    from kvctl.remote.admin import Admin, Member, StartCall


@dataclass(frozen=True, slots=True)
class MissingNode:
    """A node whose part of a result is missing, and the error of the call to it."""

    name: str
    error: CliError


def call_every_node(
    admin: Admin, call: StartCall, members: Iterable[cluster_pb2.Member]
) -> tuple[dict[Member, Any], tuple[MissingNode, ...]]:
    """Return the responses, and the nodes without one by name. Raise `CliError` if no node responds."""
    responses = admin.every(call, members)
    missing = [
        MissingNode(member.name, error) for member, error in responses.items() if isinstance(error, CliError)
    ]
    if len(missing) == len(responses):
        raise missing[0].error
    return successes(responses), tuple(sorted(missing, key=lambda node: node.name))
