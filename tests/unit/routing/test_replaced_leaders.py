"""Tests how long relayed calls wait for a node that another one has replaced."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from kvapi.v1.message_pb2 import NODE_STATE_INACTIVE
from kvnode.routing.retries import REPLACED_WAIT_MAX, ReplacedLeaders
from tests.unit.protocol.failure_detection.test_detector import Observer


@pytest.mark.parametrize("has_replica", [False, True])
def test_calls_outlast_a_rejected_heartbeat_only_if_the_peer_is_stopping(has_replica: bool) -> None:
    """A stopping node rejects heartbeats while it finishes the writes that it has started."""
    observer = Observer("n2", "n3")
    observer.run(1, "n2", "n3")
    detector = observer.detector
    relay = Mock()
    replicas = {0: Mock(raft=Mock(leader="n3"))} if has_replica else {}
    shard_map = Mock(replicas=[("n2", "n3")])
    ReplacedLeaders(relay, shard_map, replicas, detector.is_silent, detector.is_stopping).tick()
    (patience,) = relay.abandon_calls.call_args.args

    detector.reachability.on_failure("n2", observer.now)
    assert patience(0, "n2") == 0
    observer.hear("n2", state=NODE_STATE_INACTIVE)
    assert patience(0, "n2") == REPLACED_WAIT_MAX
