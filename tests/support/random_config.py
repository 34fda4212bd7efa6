"""Random node configurations for the simulator."""

from __future__ import annotations

import random

from kvnode.config.fields import KIB, MIB
from kvnode.config.settings import (
    Clock,
    Cluster,
    Config,
    Election,
    Eventual,
    FailureDetection,
    Gossip,
    Node,
    Replication,
    Storage,
    Transactions,
)


def random_config(rng: random.Random, *, node: Node, cluster: Cluster) -> Config:
    """Return a valid random configuration for the simulator.

    Timings and sizes are small, so that even a short run has elections, flushes and snapshots.
    """
    heartbeat_ms = rng.choice((30, 50, 50, 100))
    detection_timeout_ms = heartbeat_ms * rng.randint(3, 6)
    election_timeout_ms = max(heartbeat_ms * rng.randint(4, 10), detection_timeout_ms)
    phi_suspected = rng.uniform(3.0, 6.0)
    failure_detection = FailureDetection(
        heartbeat_interval_ms=heartbeat_ms,
        phi_suspected=phi_suspected,
        phi_failed=phi_suspected + rng.uniform(1.0, 6.0),
        timeout_ms_min=detection_timeout_ms,
        timeout_ms_max=detection_timeout_ms * rng.randint(2, 8),
        probe_timeout_ms=heartbeat_ms * rng.randint(1, 4),
        indirect_probes=rng.randint(0, 3),
    )
    gossip = Gossip(interval_ms=heartbeat_ms * rng.randint(2, 20), fanout=rng.randint(1, 3))
    election = Election(
        timeout_ms_min=election_timeout_ms,
        timeout_ms_max=int(election_timeout_ms * rng.uniform(1.5, 3.0)),
        rebalance_after_ms=election_timeout_ms * rng.randint(1, 10),
        leader_lease=rng.random() < 0.25,
    )
    # Recorded simulator seeds depend on the order of the random draws.
    drift_max = rng.choice((0.001, 0.01, 0.05))
    return Config(
        node=node,
        cluster=cluster,
        failure_detection=failure_detection,
        gossip=gossip,
        election=election,
        replication=Replication(entries_retained=rng.choice((1, 16, 256, 4096))),
        eventual=Eventual(
            replicate_interval_ms=rng.choice((0, 1, 5, 50)),
            handoff_after_ms=heartbeat_ms * rng.randint(1, 20),
        ),
        transactions=Transactions(push_after_ms=rng.choice((200, 500, 1000, 2000))),
        storage=Storage(
            segment_size_bytes=rng.choice((64 * KIB, 256 * KIB, MIB)),
            memtable_size_bytes=rng.choice((64 * KIB, 256 * KIB, MIB)),
            flush_interval_s=rng.choice((0.5, 2.0, 10.0, 60.0)),
            ballast_size_bytes=rng.choice((0, 64 * KIB)),
            store_size_bytes_max=64 * MIB,
        ),
        clock=Clock(skew_ms_max=rng.choice((50, 500, 2000)), drift_max=drift_max),
    )
