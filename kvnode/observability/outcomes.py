"""Maps a request's result to the outcome and status labels of traces and metrics."""

from __future__ import annotations

import asyncio
from typing import Final

import grpc

from kvnode.errors import KvnodeError

_STATUS: Final = {code.value[0]: code.name for code in grpc.StatusCode}


def outcome_of(error: BaseException | None) -> tuple[str, str]:
    """Return the outcome ("OK" or the error's reason) and the name of the gRPC status."""
    if error is None:
        return "OK", "OK"
    if isinstance(error, KvnodeError):
        return error.reason, _STATUS[error.code]
    if isinstance(error, asyncio.CancelledError):
        return "CANCELLED", "CANCELLED"
    return "INTERNAL", "UNKNOWN"
