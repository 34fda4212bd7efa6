"""What a replica answers to puts and gets, and what every answer says about itself; encoded, as in kv.proto."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import kv_pb2
from kvnode.codec import protobuf
from kvnode.codec.kv import EVENTUAL, STRONG
from kvnode.errors import InvalidRequest
from kvnode.protocol.eventual.write import Write
from kvnode.protocol.raft.role import Role
from kvnode.routing import session
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.client_sessions import WriteResult
from kvnode.shard.read import read_key
from kvnode.shard.replica import Replica
from kvnode.shard.sequences import sequential_key
from kvnode.shard.superseded import operation_id
from kvnode.types import Hlc, Index, NodeName, Origin, Seconds

SESSION: Final[int] = kv_pb2.CONSISTENCY_SESSION
LEADER: Final[int] = kv_pb2.ROLE_LEADER
ROLES: Final[Mapping[Role, kv_pb2.Role]] = {
    Role.FOLLOWER: kv_pb2.ROLE_FOLLOWER,
    Role.PRE_CANDIDATE: kv_pb2.ROLE_CANDIDATE,
    Role.CANDIDATE: kv_pb2.ROLE_CANDIDATE,
    Role.LEADER: kv_pb2.ROLE_LEADER,
}


class Responses:
    """Of one node. `token` is always that of the request's session."""

    def __init__(
        self, me: NodeName, shard_map: ShardMap, clock: Callable[[], Hlc], time: Callable[[], Seconds]
    ) -> None:
        self._me = me.encode()
        self._map = shard_map
        self._clock = clock
        self._time = time

    def served(
        self,
        replica: Replica,
        consistency: int,
        token: bytes,
        revision: Index | None = None,
        writes: dict[Origin, int] | None = None,
        hlc: Hlc = 0,
    ) -> bytes:
        """A `Served`. `revision`: what the operation saw, or the applied index; `writes` and `hlc`: see `session.advance`."""
        out = BytesWriter()
        applied = replica.applied
        protobuf.write_bytes(out, 1, self._me)
        protobuf.write_varint(out, 2, LEADER if replica.is_leader else ROLES[replica.raft.role])
        protobuf.write_varint(out, 3, consistency)
        protobuf.write_varint(out, 4, replica.shard)
        protobuf.write_varint(out, 5, applied)
        protobuf.fixed(out, 6, self._clock())
        if consistency == STRONG:
            protobuf.write_varint(out, 7, 0, optional=True)
        elif (staleness := replica.staleness(self._time())) is not None:
            protobuf.write_varint(out, 7, int(staleness * 1000) + 1)
        seen = applied if revision is None else revision
        protobuf.write_bytes(out, 8, session.advance(token, replica, self._map.generation, seen, writes, hlc))
        protobuf.write_varint(out, 9, self._map.epoch)
        return out.getvalue()

    def written(
        self, replica: Replica, token: bytes, result: WriteResult, sequence_prefix: bytes = b""
    ) -> bytes:
        """Encode the `PutResponse` to a strong put. `sequence_prefix` is the request's key if the put was sequential."""
        out = BytesWriter()
        revision = result.revision
        protobuf.write_varint(out, 1, revision)
        if sequence_prefix:
            protobuf.write_bytes(out, 4, sequential_key(sequence_prefix, revision + result.sequence_offset))
        protobuf.write_message(out, 15, self.served(replica, STRONG, token, revision))
        return out.getvalue()

    def accepted(self, replica: Replica, token: bytes, write: Write, acks: int) -> bytes:
        """The `PutResponse` to an eventual put."""
        out = BytesWriter()
        sequence = write.sequence
        protobuf.write_bytes(
            out, 2, (operation_id(replica.shard, replica.me, sequence) + self._map.operation_suffix).encode()
        )
        protobuf.write_varint(out, 3, acks)
        protobuf.write_message(
            out, 15, self.served(replica, EVENTUAL, token, None, {replica.me: sequence}, write.hlc)
        )
        return out.getvalue()

    def shown(self, replica: Replica, token: bytes, key: bytes, level: int) -> bytes:
        """The `GetResponse` to a get that the replica may serve."""
        out = BytesWriter()
        seen = read_key(replica, key, tentative=level in (EVENTUAL, SESSION))
        if seen is not None and (value := seen.version.value) is not None:
            version = seen.version
            protobuf.write_varint(out, 1, 1)
            protobuf.write_bytes(out, 2, value)
            protobuf.write_varint(out, 3, version.revision)
            protobuf.write_varint(out, 4, version.create_revision)
            protobuf.write_varint(out, 5, version.version)
            protobuf.fixed(out, 6, version.hlc)
            protobuf.write_varint(out, 7, int(seen.tentative is not None))
            if seen.ttl_ms is not None:
                protobuf.write_varint(out, 10, seen.ttl_ms, optional=True)
            protobuf.write_varint(out, 11, version.lease)
        # (A tentative deletion is something that the session has seen, too.)
        writes = {seen.tentative.origin: seen.tentative.sequence} if seen and seen.tentative else None
        protobuf.write_message(
            out, 15, self.served(replica, level, token, writes=writes, hlc=seen.version.hlc if seen else 0)
        )
        return out.getvalue()


def write_result(applied: object) -> WriteResult:
    """Of a strong write. Raises `InvalidRequest` if its id is that of a transaction."""
    if not isinstance(applied, WriteResult):
        raise InvalidRequest("request", "this id belongs to another request, which was a transaction")
    return applied
