"""Records the results of client requests, so that a retry is not executed again."""

from __future__ import annotations

from kvnode import rules
from kvnode.codec.messages import RequestId
from kvnode.shard.budget import SpaceAllowance
from kvnode.shard.client_sessions import LOST, ClientSessions, Result, TxnResult
from kvnode.shard.row_writer import RowWriter
from kvnode.types import Index


class ResultRecorder:
    """Stores results in the client sessions, as far as the session and the entry have space for them."""

    def __init__(self, clients: ClientSessions, space: SpaceAllowance, writer: RowWriter) -> None:
        self._clients = clients
        self._space = space
        self._writer = writer

    def record(self, index: Index, request: RequestId, result: Result) -> None:
        """Record a result. A large one counts against the entry's space, and is lost if it does not fit."""
        result = _storable(result)
        if isinstance(result, TxnResult) and len(result.response) > rules.SMALL_RESPONSE_SIZE_BYTES:
            if not self._space.take(len(result.response)):
                result = LOST
        self._remember(index, request, result)

    def record_reserved(self, index: Index, request: RequestId, result: Result) -> None:
        """Record a result whose space an earlier entry has taken."""
        self._remember(index, request, _storable(result))

    def _remember(self, index: Index, request: RequestId, result: Result) -> None:
        self._clients.record(request, result, index)
        self._writer.mix(request.session + request.sequence.to_bytes(8, "big"))


def _storable(result: Result) -> Result:
    size_bytes_max = rules.CLIENT_RESULTS_PER_SESSION_SIZE_BYTES_MAX - rules.RESULT_OVERHEAD_BYTES
    if isinstance(result, TxnResult) and len(result.response) > size_bytes_max:
        return LOST  # It would evict itself and all other results of its session.
    return result
