"""A real etcd, and a blocking client of etcd's API that works with both etcd and a keyspace's port.

Example:
    with start_etcd() as address, EtcdClient(address) as etcd:
        etcd.call("Put", key=b"a", value=b"1")
        with etcd.stream("Watch") as watch:
            watch.send(create_request={"key": b"a", "start_revision": 1})
            assert watch.receive().created
"""

from __future__ import annotations

import queue
import subprocess
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Self

import grpc
import pytest

from kvctl.playground.cluster import free_base_port
from kvnode.etcd.services import METHODS
from tests.support import harness
from tools.etcd import EtcdUnavailable, etcd_directory

TIMEOUT_S = 60.0
METHODS_BY_NAME = {method.path.rpartition("/")[2]: method for method in METHODS}

Metadata = Sequence[tuple[str, str]]


def etcd_program(name: str) -> str:
    """Return the path of `etcd`, `etcdctl` or `etcdutl`, or skip the test on a system without them."""
    try:
        return str(etcd_directory() / name)
    except EtcdUnavailable as error:
        pytest.skip(str(error))


@contextmanager
def start_etcd(*options: str, tls_address: str = "") -> Iterator[str]:
    """Run an empty etcd of one member on free loopback ports, and yield the "host:port" for its clients.

    With `tls_address`, etcd also listens there with TLS. `options` must then name its certificate.
    """
    port = free_base_port(2)
    address = f"127.0.0.1:{port}"
    peer_url = f"http://127.0.0.1:{port + 1}"
    with tempfile.TemporaryDirectory(prefix="kvnode-etcd-") as directory:
        log = Path(directory, "log")
        command = [
            etcd_program("etcd"),
            f"--data-dir={directory}/data",
            f"--listen-client-urls=http://{address}" + (f",https://{tls_address}" if tls_address else ""),
            f"--advertise-client-urls=http://{address}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=default={peer_url}",
            "--unsafe-no-fsync",
            "--log-level=error",
            *options,
        ]
        with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output) as process:

            def is_ready() -> bool:
                assert process.poll() is None, f"etcd has exited: {log.read_text()}"
                return is_serving(address)

            try:
                harness.until(is_ready, what="the start of etcd")
                yield address
            finally:
                process.kill()


def is_serving(address: str) -> bool:
    """Return True if the server at `address` answers a linearizable read."""
    with EtcdClient(address) as client:
        try:
            client.call("Range", key=b"ready")
        except grpc.RpcError:
            return False
    return True


class EtcdStream:
    """An open streaming call. Leaving its `with` block cancels it."""

    def __init__(self, channel: grpc.Channel, name: str, metadata: Metadata) -> None:
        self._method = METHODS_BY_NAME[name]
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._responses: queue.SimpleQueue[Any] = queue.SimpleQueue()
        start = channel.stream_stream(
            self._method.path, self._method.request.SerializeToString, self._method.response.FromString
        )
        self._call = start(iter(self._requests.get, None), metadata=tuple(metadata))
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close_requests()
        self._call.cancel()
        self._reader.join()

    def send(self, request: Any = None, **fields: Any) -> None:
        """Send a message, or one that is built from `fields`."""
        self._requests.put(self._method.request(**fields) if request is None else request)

    def close_requests(self) -> None:
        """Half-close the stream. A method that takes a single request needs this after `send`."""
        self._requests.put(None)

    def receive(self, timeout_s: float = TIMEOUT_S) -> Any:
        """Return the next response, or None at the end. Raise `grpc.RpcError` if the call has failed."""
        try:
            response = self._responses.get(timeout=timeout_s)
        except queue.Empty:
            raise TimeoutError(f"{self._method.path} sent nothing within {timeout_s:.0f} s") from None
        if isinstance(response, grpc.RpcError):
            raise response
        return response

    def _read(self) -> None:
        try:
            for response in self._call:
                self._responses.put(response)
            self._responses.put(None)
        except grpc.RpcError as error:
            self._responses.put(error)


class EtcdClient:
    """A connection that calls etcd's methods by name, such as "Range", with the messages of etcd.proto."""

    def __init__(
        self, address: str, metadata: Metadata = (), credentials: grpc.ChannelCredentials | None = None
    ) -> None:
        options = [
            ("grpc.max_send_message_length", -1),
            ("grpc.max_receive_message_length", -1),
            # A shared subchannel would inherit the reconnection backoff of an earlier client.
            ("grpc.use_local_subchannel_pool", 1),
        ]
        self.address = address
        self._metadata = tuple(metadata)
        if credentials is None:
            self._channel = grpc.insecure_channel(address, options)
        else:
            self._channel = grpc.secure_channel(address, credentials, options)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._channel.close()

    def call(self, method_name: str, request: Any = None, /, **fields: Any) -> Any:
        """Call a unary method with a message, or one that is built from `fields`. Raise `grpc.RpcError`."""
        method = METHODS_BY_NAME[method_name]
        send = self._channel.unary_unary(
            method.path, method.request.SerializeToString, method.response.FromString
        )
        message = method.request(**fields) if request is None else request
        return send(message, timeout=TIMEOUT_S, metadata=self._metadata)

    def stream(self, method_name: str) -> EtcdStream:
        """Start a streaming method, such as "Watch" or "LeaseKeepAlive"."""
        return EtcdStream(self._channel, method_name, self._metadata)
