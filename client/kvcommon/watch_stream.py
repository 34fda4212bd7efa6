"""The client side of one `Watch` RPC, as a `WatchStream` for asyncio and one for threads.

A background reader passes each response to a callback as soon as it arrives. When the RPC ends, the stream
closes its channel.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
from typing import Any

import grpc

from kvapi.v1 import kv_pb2, kv_pb2_grpc
from kvcommon.errors import KvError, Unavailable
from kvcommon.status import REQUEST_TOO_LARGE, error_from, failure_of_rpc_error
from kvcommon.watch_client import OnEnd, OnResponse


class AsyncWatchStream:
    """A watch stream with one task that writes and one that reads."""

    def __init__(self, channel: Any, address: str, on_response: OnResponse, on_end: OnEnd) -> None:
        stub: Any = kv_pb2_grpc.KVStub(channel)
        self._call = stub.Watch()
        self._requests: asyncio.Queue[kv_pb2.WatchRequest] = asyncio.Queue()
        self._reader = asyncio.get_running_loop().create_task(
            self._read(channel, address, on_response, on_end)
        )

    def send(self, request: kv_pb2.WatchRequest) -> None:
        """Queue a request for sending."""
        self._requests.put_nowait(request)

    def cancel(self) -> None:
        """Cancel the RPC, which also ends the tasks and closes the channel."""
        self._call.cancel()

    async def wait_closed(self) -> None:
        """Wait until the stream has ended."""
        await asyncio.wait((self._reader,))

    async def _write(self) -> None:
        with contextlib.suppress(grpc.RpcError, asyncio.InvalidStateError):  # The reader reports the error.
            while True:
                await self._call.write(await self._requests.get())

    async def _read(self, channel: Any, address: str, on_response: OnResponse, on_end: OnEnd) -> None:
        writer = asyncio.get_running_loop().create_task(self._write())
        failure = None
        try:
            while (response := await self._call.read()) is not grpc.aio.EOF:
                on_response(response)
        except grpc.RpcError as error:
            failure = error
        finally:
            writer.cancel()
            on_end(_error_of(failure, address, channel))
            await channel.close()


class BlockingWatchStream:
    """A watch stream with a reader thread. The transport's thread writes."""

    def __init__(self, channel: grpc.Channel, address: str, on_response: OnResponse, on_end: OnEnd) -> None:
        self._requests: queue.SimpleQueue[Any] = queue.SimpleQueue()
        self._call: Any = kv_pb2_grpc.KVStub(channel).Watch(iter(self._requests.get, None))
        arguments = channel, address, on_response, on_end
        self._reader = threading.Thread(
            target=self._read, args=arguments, name=f"kvclient watches at {address}", daemon=True
        )
        self._reader.start()

    def send(self, request: kv_pb2.WatchRequest) -> None:
        """Queue a request for sending."""
        self._requests.put_nowait(request)

    def cancel(self) -> None:
        """Cancel the RPC, which also ends the thread and closes the channel."""
        self._call.cancel()

    def wait_closed(self) -> None:
        """Wait until the stream has ended."""
        self._reader.join()

    def _read(self, channel: grpc.Channel, address: str, on_response: OnResponse, on_end: OnEnd) -> None:
        failure = None
        try:
            for response in self._call:
                on_response(response)
        except grpc.RpcError as error:
            failure = error
        finally:
            self._requests.put(None)
            channel.close()
            on_end(_error_of(failure, address, channel))


def _error_of(caught: Any, address: str, channel: Any) -> KvError:
    if caught is None:
        return Unavailable("the watch stream has ended", node=address)
    failure = failure_of_rpc_error(caught, address, channel)
    if failure.reason == REQUEST_TOO_LARGE:  # A proxy's limit applies to the sum of a stream's requests.
        return Unavailable(failure.message, node=address)
    return error_from(failure, is_write=False, key=None, node=address)
