"""A keyspace in an in-memory state machine, and builders for etcd's requests."""

from __future__ import annotations

from typing import Any

from kvapi.v1 import etcd_pb2, keyspaces_pb2, replication_pb2
from kvcommon.keyspaces import prefix_of
from kvnode.codec.messages import KeyspaceRequest
from kvnode.errors import KvnodeError
from kvnode.shard.client_sessions import TxnResult
from kvnode.shard.keyspace.evaluate import Evaluation
from kvnode.shard.keyspace.history import Keyspace
from tests.support.state_machine import NOW, Command, Machine

NAME = "ks"
PREFIX = prefix_of(NAME)
ALL: dict[str, Any] = {"key": b"\0", "range_end": b"\0"}


class KeyspaceMachine(Machine):
    """A state machine with the keyspace `NAME`. Requests are given as the fields of a `KeyspaceRequest`."""

    def __init__(self, **create: Any) -> None:
        super().__init__()
        self.change(create=create)

    @property
    def keyspace(self) -> Keyspace:
        return self.core.keyspaces.by_name[NAME]

    @property
    def revision(self) -> int:
        return self.keyspace.info.revision

    def change(self, hlc: int = NOW, **fields: Any) -> Any:
        """Apply a write, and return its result message. Raise its error."""
        result = self.do(Command(keyspace=keyspaces_pb2.KeyspaceRequest(**{"keyspace": NAME, **fields})), hlc)
        if isinstance(result, KvnodeError):
            raise result
        return _result_of(result.response) if isinstance(result, TxnResult) else result

    def set(self, key: bytes, value: bytes = b"v", hlc: int = NOW, **fields: Any) -> Any:
        """Apply an etcd put."""
        return self.change(hlc, put={"key": key, "value": value, **fields})

    def begin_read(self, **fields: Any) -> Evaluation:
        """Return the evaluation of a read, which has not run yet."""
        return Evaluation(self.core.rows, self.keyspace, request_of(**fields), False)

    def read(self, **fields: Any) -> Any:
        """Return the response to an etcd range."""
        evaluation = self.begin_read(range=fields)
        for _ in evaluation.run():
            pass
        return response_of(evaluation)

    def history(self, first: int = 2) -> list[tuple[int, bytes, bytes | None]]:
        """Return the revision, key and value of each stored change from revision `first` on."""
        found = []
        for revision in range(first, self.revision + 1):
            ordinal = 0
            while (change := self.keyspace.change(revision, ordinal)) is not None:
                found.append((revision, change.key.removeprefix(PREFIX), change.new().value))
                ordinal += 1
        return found

    def collect_history(self, hlc: int = NOW, limit: int = 1_000, is_urgent: bool = False) -> None:
        """Apply one entry that deletes old history."""
        collect = keyspaces_pb2.KeyspaceCollectCommand(keyspace=NAME, limit=limit, is_urgent=is_urgent)
        self.do(Command(keyspace_collect=collect), hlc)

    def step(self, room_bytes: int = 0) -> None:
        """Apply the next step of a deletion. `room_bytes` limits its space unless it is 0."""
        step = replication_pb2.KeyspaceStepCommand(keyspace=NAME)
        self.do(
            Command(keyspace_step=step, space_allowance=room_bytes and self.rows.space.total + room_bytes)
        )

    def finish_deletion(self) -> None:
        """Apply all steps of the unfinished deletion, if there is one."""
        while self.keyspace.deletion is not None:
            self.step()

    def expire(self, lease_time_ms: int) -> None:
        """Apply one entry that expires leases and keys."""
        self.do(Command(expire=replication_pb2.ExpireCommand(), age_ms=lease_time_ms))

    def restart(self) -> None:
        """Flush, and load the state from the store."""
        self.core.before_freeze()
        self.store.commit({0: list(self.table.freeze().items())})
        self.table.thaw(True)
        self.core.reload()


def request_of(**fields: Any) -> KeyspaceRequest:
    """Return a request to the keyspace `NAME` as the server decodes it."""
    return KeyspaceRequest.decode(keyspaces_pb2.KeyspaceRequest(keyspace=NAME, **fields).SerializeToString())


def response_of(evaluation: Evaluation) -> Any:
    """Return the result message of a finished read."""
    return _result_of(evaluation.response.encode())


def _result_of(data: bytes) -> Any:
    response = keyspaces_pb2.KeyspaceResponse.FromString(data)
    return getattr(response, response.WhichOneof("result"))


def put_op(key: bytes, value: bytes = b"v", **fields: Any) -> etcd_pb2.EtcdRequestOp:
    """Return a put for a transaction."""
    return etcd_pb2.EtcdRequestOp(request_put={"key": key, "value": value, **fields})


def range_op(**fields: Any) -> etcd_pb2.EtcdRequestOp:
    """Return a read for a transaction."""
    return etcd_pb2.EtcdRequestOp(request_range=fields)


def delete_op(**fields: Any) -> etcd_pb2.EtcdRequestOp:
    """Return a delete for a transaction."""
    return etcd_pb2.EtcdRequestOp(request_delete_range=fields)
