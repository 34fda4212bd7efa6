"""Tests the conversion of protobuf messages to JSON."""

from __future__ import annotations

import json

from kvapi.v1 import cluster_pb2
from kvctl.cli.format import message_json


def test_maps_of_messages_and_of_strings_become_json() -> None:
    status = cluster_pb2.StatusResponse(
        etcd_ports={"app": {"address": "127.0.0.1:2379"}}, unreachable_peers={"n2": "refused"}
    )
    converted = json.loads(json.dumps(message_json(status)))
    assert converted["etcd_ports"]["app"]["address"] == "127.0.0.1:2379"
    assert converted["unreachable_peers"] == {"n2": "refused"}
