"""Fetches the availability records from all nodes of a running cluster."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from kvapi.v1 import cluster_pb2
from kvctl.cli.errors import CliError

if TYPE_CHECKING:
    from kvctl.remote.admin import Admin


@dataclass
class AvailabilityRecords:
    """The availability records of a cluster, and the placement of its shards."""

    answers: list[cluster_pb2.AvailabilityResponse] = field(default_factory=list)
    missing: dict[str, str] = field(default_factory=dict)
    """The error message of each node that did not respond."""
    replicas: dict[int, tuple[str, ...]] = field(default_factory=dict)
    """The nodes that host each shard."""


def collect(admin: Admin) -> AvailabilityRecords:
    """Query all members concurrently.

    Raises:
        CliError: No member responded.
    """
    request = cluster_pb2.AvailabilityRequest()
    answers = admin.every(lambda stub, timeout_s: stub.Availability.future(request, timeout=timeout_s))
    collected = AvailabilityRecords()
    failures = []
    for member, answer in answers.items():
        if isinstance(answer, CliError):
            collected.missing[member.name] = answer.message
            failures.append(answer)
        elif answer not in collected.answers:  # A lost member and its replacement share an address.
            collected.answers.append(answer)
    if not collected.answers:
        raise failures[0]
    collected.replicas = {shard.shard: tuple(shard.replicas) for shard in admin.topology().shards}
    return collected
