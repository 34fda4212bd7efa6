"""The settings of the failure detector."""

from __future__ import annotations

from dataclasses import dataclass

from kvnode.invariant import invariant


@dataclass(frozen=True, slots=True)
class FailureDetectionSettings:
    """The `[failure_detection]` section of the configuration. Durations are in milliseconds."""

    heartbeat_interval_ms: int = 100
    """The interval between heartbeats to one peer.

    It is also the minimum mean and standard deviation that the detector assumes, so at `phi_suspected` = 5 a
    suspicion takes at least 1 + 4.3 intervals.
    """
    phi_suspected: float = 5.0
    """The phi at which a peer is suspected. If the model holds, one interval in 10^phi is a false alarm."""
    phi_failed: float = 8.0
    """The phi at which a peer is declared FAILED when no helper responds."""
    timeout_ms_min: int = 400
    """The shortest silence that can cause a suspicion, however regular the heartbeats were."""
    timeout_ms_max: int = 3000
    """The silence after which a peer is FAILED regardless of phi, unless a helper reaches it."""
    probe_timeout_ms: int = 300
    """The timeout of a helper's probe. The detector waits 1.5 times as long for the helper."""
    indirect_probes: int = 2
    """The number of helpers that are asked to probe a suspect."""
    degraded_disk_ms: int = 10
    degraded_event_loop_ms: int = 10
    degraded_network_ms: int = 10
    """The thresholds of `degradation`."""

    def __post_init__(self) -> None:
        invariant(self.heartbeat_interval_ms > 0, "heartbeat_interval_ms must be positive")
        invariant(
            0 < self.phi_suspected <= self.phi_failed, "phi_suspected must be positive and at most phi_failed"
        )
        invariant(
            0 < self.timeout_ms_min <= self.timeout_ms_max,
            "timeout_ms_min must be positive and at most timeout_ms_max",
        )
        invariant(
            self.probe_timeout_ms > 0 and self.indirect_probes >= 0,
            "probe_timeout_ms must be positive, and indirect_probes must not be negative",
        )
