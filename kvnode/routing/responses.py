"""Encodes the responses to puts and gets, and the `Served` metadata of every response (kv.proto)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import kv_pb2
from kvnode.codec import legacy as protobuf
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
    """Encodes a node's responses. The `token` argument of each method is the request's session token."""

    def __init__(
        self, me: NodeName, shard_map: ShardMap, clock: Callable[[], Hlc], time: Callable[[], Seconds]
    ) -> None:
        self._me = me.encode()
        self._map = shard_map
        self._clock = clock
        self._time = time

    def encode_served(
        self,
        replica: Replica,
        consistency: int,
        token: bytes,
        revision: Index | None = None,
        writes: dict[Origin, int] | None = None,
        hlc: Hlc = 0,
    ) -> bytes:
        """Encode a `Served` message.

        `revision` is the revision that the operation saw, by default the applied index. `writes` and `hlc`
        are passed to `session.advance`.
        """
        out = BytesWriter()
        applied = replica.applied
        protobuf.write_bytes(out, 1, self._me)
        protobuf.write_varint(out, 2, LEADER if replica.is_leader else ROLES[replica.raft.role])
        protobuf.write_varint(out, 3, consistency)
        protobuf.write_varint(out, 4, replica.shard)
        protobuf.write_varint(out, 5, applied)
        protobuf.write_fixed64(out, 6, self._clock())
        if consistency == STRONG:
            protobuf.write_varint(out, 7, 0, optional=True)
        elif (staleness := replica.staleness(self._time())) is not None:
            protobuf.write_varint(out, 7, int(staleness * 1000) + 1)
        seen = applied if revision is None else revision
        protobuf.write_bytes(out, 8, session.advance(token, replica, self._map.generation, seen, writes, hlc))
        protobuf.write_varint(out, 9, self._map.epoch)
        return out.getvalue()

    def encode_put(
        self, replica: Replica, token: bytes, result: WriteResult, sequence_prefix: bytes = b""
    ) -> bytes:
        """Encode the `PutResponse` to a strong put. `sequence_prefix` is the key of a sequential put."""
        out = BytesWriter()
        revision = result.revision
        protobuf.write_varint(out, 1, revision)
        if sequence_prefix:
            protobuf.write_bytes(out, 4, sequential_key(sequence_prefix, revision + result.sequence_offset))
        protobuf.write_message(out, 15, self.encode_served(replica, STRONG, token, revision))
        return out.getvalue()

    def encode_eventual_put(self, replica: Replica, token: bytes, write: Write, acks: int) -> bytes:
        """Encode the `PutResponse` to an eventual put."""
        out = BytesWriter()
        sequence = write.sequence
        protobuf.write_bytes(
            out, 2, (operation_id(replica.shard, replica.me, sequence) + self._map.operation_suffix).encode()
        )
        protobuf.write_varint(out, 3, acks)
        protobuf.write_message(
            out, 15, self.encode_served(replica, EVENTUAL, token, None, {replica.me: sequence}, write.hlc)
        )
        return out.getvalue()

    def encode_get(self, replica: Replica, token: bytes, key: bytes, consistency: int) -> bytes:
        """Read a key and encode the `GetResponse`.

        The caller has checked that the replica may serve the read.
        """
        out = BytesWriter()
        seen = read_key(replica, key, tentative=consistency in (EVENTUAL, SESSION))
        if seen is not None and (value := seen.version.value) is not None:
            version = seen.version
            protobuf.write_varint(out, 1, 1)
            protobuf.write_bytes(out, 2, value)
            protobuf.write_varint(out, 3, version.revision)
            protobuf.write_varint(out, 4, version.create_revision)
            protobuf.write_varint(out, 5, version.version)
            protobuf.write_fixed64(out, 6, version.hlc)
            protobuf.write_varint(out, 7, int(seen.tentative is not None))
            if seen.ttl_ms is not None:
                protobuf.write_varint(out, 10, seen.ttl_ms, optional=True)
            protobuf.write_varint(out, 11, version.lease)
        # The session token must also cover a tentative delete that the client has seen.
        writes = {seen.tentative.origin: seen.tentative.sequence} if seen and seen.tentative else None
        protobuf.write_message(
            out,
            15,
            self.encode_served(
                replica, consistency, token, writes=writes, hlc=seen.version.hlc if seen else 0
            ),
        )
        return out.getvalue()


def write_result(applied: object) -> WriteResult:
    """Return a strong write's result. Raise `InvalidRequest` if its request id was used for a transaction."""
    if not isinstance(applied, WriteResult):
        raise InvalidRequest("request", "this request id was already used for a transaction; use a new id")
    return applied
