"""A client of etcd's JSON gateway that needs no socket."""

from __future__ import annotations

import asyncio
from typing import Any

from kvnode.runtime import http_server


class Client(asyncio.Transport):
    """The server's transport to a client that has sent `data`."""

    def __init__(self, server: http_server.HttpServer, data: bytes) -> None:
        super().__init__()
        self.received = b""
        self.is_closed = False
        self.connection = server.connect("peer", {})
        self.connection.connection_made(self)
        self.connection.data_received(data)

    def write(self, data: Any) -> None:
        self.received += data

    def abort(self) -> None:
        self.is_closed = True

    def close(self) -> None:
        self.abort()

    def is_closing(self) -> bool:
        return self.is_closed

    def get_write_buffer_size(self) -> int:
        return 0

    def _ignore(self, *_: Any, **__: Any) -> None:
        pass

    write_eof = pause_reading = resume_reading = set_write_buffer_limits = _ignore
