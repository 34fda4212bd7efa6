"""Moves a server to a new IP address under the same name, and prints how long channels take to reconnect.

Run `python -m tests.integration.renamed_host HOSTS_FILE` in a mount namespace in which `HOSTS_FILE` is
mounted on /etc/hosts.
"""

from __future__ import annotations

import asyncio
import json
import sys
import time
from pathlib import Path
from typing import Any

import grpc
import grpc.aio

from kvapi.v1 import failure_detection_pb2, failure_detection_pb2_grpc
from kvclient._backend.channels import OPTIONS
from kvcommon.transport import TRANSPORTS, async_channel
from kvctl.playground.cluster import free_base_port
from kvnode.peer.grpc_transport import channel_options

NAME = "moving.kvnode.test"


class Peer(failure_detection_pb2_grpc.FailureDetectionServicer):
    """A server that responds to probes."""

    async def Probe(self, request: Any, context: Any) -> failure_detection_pb2.ProbeResponse:
        return failure_detection_pb2.ProbeResponse(alive=True)


async def seconds_until_answer(channel: Any) -> float:
    """Call until the server answers, and return how long that took."""
    began = time.monotonic()
    stub = failure_detection_pb2_grpc.FailureDetectionStub(channel)
    while True:
        try:
            await stub.Probe(failure_detection_pb2.ProbeRequest(), timeout=1)
        except grpc.RpcError:
            await asyncio.sleep(0.1)
        else:
            return round(time.monotonic() - began, 1)


async def main(hosts: Path) -> None:
    """Serve at one address and then at another, with the same channels."""
    port = free_base_port(1)
    channels = {
        f"{caller} on {transport}": async_channel(transport, f"{NAME}:{port}", options)
        for caller, options in (("peer", channel_options(1.0)), ("client", OPTIONS))
        for transport in TRANSPORTS
    }
    for host in ("127.0.0.2", "127.0.0.3"):
        await asyncio.to_thread(hosts.write_text, f"{host} {NAME}\n")
        server = grpc.aio.server()
        failure_detection_pb2_grpc.add_FailureDetectionServicer_to_server(Peer(), server)
        server.add_insecure_port(f"{host}:{port}")
        await server.start()
        seconds = await asyncio.gather(*map(seconds_until_answer, channels.values()))
        await server.stop(None)
    print(json.dumps(dict(zip(channels, seconds, strict=True))))
    for channel in channels.values():
        await channel.close()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1])))
