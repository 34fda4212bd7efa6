"""A cache of gRPC channels to nodes, which lasts for one command."""

from __future__ import annotations

from functools import partial
from typing import Any, Self

import grpc

from kvapi.v1 import cluster_pb2_grpc
from kvclient.errors import InvalidArgument
from kvcommon.auth_channel import authenticated
from kvcommon.credentials import Credentials
from kvcommon.transport import blocking_channel
from kvctl.cli.errors import CliError, from_rpc_error, usage

OPTIONS: list[tuple[str, Any]] = [
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 1_000),
    ("grpc.max_reconnect_backoff_ms", 250),
    ("grpc.max_receive_message_length", 24 * 1024 * 1024),
    ("grpc.use_local_subchannel_pool", 1),
]
"""Channel options that reconnect quickly, because a starting node briefly refuses connections.

In gRPC, `min_reconnect_backoff_ms` is the time allowed for one connection attempt.
"""


def environment_credentials() -> Credentials:
    """Return the credentials that the environment names, or raise a usage error if they are invalid."""
    try:
        return Credentials.of_environment()
    except InvalidArgument as error:
        raise usage(error.message) from None


class Channels:
    """Opens one channel per address on demand, and closes them all when used as a context manager."""

    def __init__(self) -> None:
        self._channels: dict[str, grpc.Channel] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections."""
        for channel in self._channels.values():
            channel.close()
        self._channels.clear()

    def disconnect(self, address: str) -> None:
        """Close the channel to one node, so that the next call connects at once instead of backing off."""
        if channel := self._channels.pop(address, None):
            channel.close()

    def failure_of(self, error: grpc.RpcError, address: str) -> CliError:
        """Convert a failed RPC to the node at `address` to a `CliError`."""
        return from_rpc_error(error, address, self._channels.get(address))

    def result_of(self, future: Any, address: str) -> Any:
        """Wait for a call to the node at `address`, and return its response or its `CliError`."""
        try:
            return future.result()
        except grpc.RpcError as error:
            return self.failure_of(error, address)

    def cluster(self, address: str) -> cluster_pb2_grpc.ClusterStub:
        """Return a stub of the `Cluster` service for the node at `address`."""
        return cluster_pb2_grpc.ClusterStub(self.channel(address))

    def channel(self, address: str) -> grpc.Channel:
        """Return the channel to the node at "host:port", opening it if necessary."""
        if address not in self._channels:
            try:
                open_with = partial(blocking_channel, address, OPTIONS)
                self._channels[address] = authenticated(open_with, address, environment_credentials())
            except InvalidArgument as error:
                raise usage(error.message) from None
        return self._channels[address]
