"""Warns about settings that are valid but probably unintended.

`kvnode.config.settings` rejects invalid settings.
"""

from __future__ import annotations

import ipaddress
import os
from collections.abc import Iterator

from kvcommon.addresses import is_loopback
from kvcommon.hashing import automatic_shards
from kvnode.config.settings import WILDCARD_HOSTS, Config
from kvnode.config.sources import ConfigError
from kvnode.doctor.finding import Finding, ok, problem, warning
from kvnode.doctor.target import Target, as_user

NAME = "configuration"
_CHANGE_REPLICATION_FACTOR = (
    "before the cluster's first start; on a running cluster, use: kvctl node replication-factor {}"
)


def check_invalid(error: ConfigError) -> list[Finding]:
    """Return a problem for each mistake in an invalid configuration."""
    return [
        problem(NAME, text, "Correct the setting, then verify it with `kvnode config check`")
        for text in error.problems
    ]


def check_settings(config: Config, source: str) -> list[Finding]:
    """Return a summary of the configuration, and a finding for each questionable setting."""
    summary = ok(NAME, f"{source or 'the settings'}: {config.summary()}")
    return [summary, *_redundancy(config), *_addresses(config), *_switches(config)]


def ignored_shards(name: str, config: Config, actual_shards: int, where: str = "") -> Finding:
    """Return the warning that `cluster.shards` differs from the number of shards of the existing cluster."""
    found = f"{where}cluster.shards is {config.cluster.shards}, but the cluster has {actual_shards}"
    return warning(
        name, found, "Remove cluster.shards: it applies only when a cluster is created or restored"
    )


def check_readable(target: Target) -> list[Finding]:
    """Check that the service user can read the configuration file.

    This may fork, so call it before starting threads.
    """
    path = target.config_path
    if not path or as_user(target.uid, lambda: "yes" if os.access(path, os.R_OK) else "no") in ("yes", None):
        return []
    found = f"{path} cannot be read by {target.user}, the user that the node runs as"
    return [
        problem(
            NAME,
            found,
            f"As root: chgrp {target.user} {path} && chmod 640 {path}, and check the permissions of its "
            "directory",
        )
    ]


def _redundancy(config: Config) -> Iterator[Finding]:
    cluster = config.cluster
    members = len(config.cluster.members)
    if members == 2:
        found = "cluster.members has two nodes: if either is down, the cluster serves only half of its keys"
        yield warning(NAME, found, "Use at least three members to tolerate the failure of one")
    if cluster.replication_factor == 1 and members > 1:
        found = (
            "cluster.replication_factor is 1: each shard is stored on a single node, and is lost with that "
            "node"
        )
        yield warning(NAME, found, f"Set it to 3 {_CHANGE_REPLICATION_FACTOR.format(3)}")
    elif cluster.replication_factor % 2 == 0 and members != 2:
        fewer = cluster.replication_factor - 1
        more = cluster.replication_factor + 1
        found = (
            f"cluster.replication_factor is {cluster.replication_factor}: it survives no more failures than "
            f"{fewer} does"
        )
        better = more if more <= members else fewer
        yield warning(NAME, found, f"Set it to {better} {_CHANGE_REPLICATION_FACTOR.format(better)}")
    advised = automatic_shards(members, cluster.replication_factor)
    if cluster.initial_shards < advised:
        found = (
            f"cluster.shards is {cluster.shards} for {members} nodes: that is too few to spread the writes "
            "evenly"
        )
        advice = f"Set it to {advised} or more before the first start, or run kvctl split afterwards"
        yield warning(NAME, found, advice)


def _addresses(config: Config) -> Iterator[Finding]:
    node = config.node
    local = [name for name, address in config.peer_addresses.items() if is_loopback(address)]
    remote = [name for name in config.peer_addresses if name not in local]
    if remote and is_loopback(node.listen):
        found = f"node.listen is {node.listen}, which {', '.join(remote)} cannot reach from other hosts"
        yield problem(NAME, found, "Set node.listen to this host's address in the network of the cluster")
    elif remote and is_loopback(node.advertise):
        found = (
            f"node.advertise is {node.advertise}, a loopback address that {', '.join(remote)} cannot reach "
            "from other hosts"
        )
        advice = "Set node.advertise, and cluster.members on all nodes, to an address that others can reach"
        yield problem(NAME, found, advice)
    if local and not is_loopback(node.advertise):
        found = (
            f"cluster.members has loopback addresses for {', '.join(local)}, but this node is at "
            f"{node.advertise}"
        )
        yield warning(NAME, found, "Give every member an address that all others can reach")
    if is_public(node.listen) and not config.security.credentials:
        found = f"node.listen is {node.listen}: anyone who can reach this host can read and write everything"
        advice = "Enable TLS (kvctl cert new), or listen on an address of a private network"
        yield warning(NAME, found, advice)
    if config.metrics.listen and is_public(config.metrics.listen):
        found = (
            f"metrics.listen is {config.metrics.listen}: anyone who can reach this host can read the metrics"
        )
        yield warning(NAME, found, "Listen on 127.0.0.1 or on the address that Prometheus uses")


def _switches(config: Config) -> Iterator[Finding]:
    if config.faults.enabled:
        found = (
            "faults.enabled is true: anyone who can reach the node can cut its links, fail its disk and "
            "change its clock"
        )
        yield warning(NAME, found, "Enable it only for game days")
    if config.log.level == "debug":
        advice = 'Set it to "info" in production'
        yield warning(NAME, "log.level is debug: every request logs several lines", advice)
    if config.storage.ballast_size_bytes == 0 and len(config.cluster.members) > 1:
        found = "storage.ballast_size_bytes is 0: a full disk leaves no room for the writes that free it"
        yield warning(NAME, found, 'Remove the setting to use the default of "16MiB"')


def is_public(address: str) -> bool:
    """Return True if the address is a wildcard or a public IP, and so may be exposed to the internet."""
    host = address.rpartition(":")[0]
    try:
        return host in WILDCARD_HOSTS or ipaddress.ip_address(host.strip("[]")).is_global
    except ValueError:  # The host is a name.
        return False
