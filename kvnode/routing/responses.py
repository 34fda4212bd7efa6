"""Builds the `Served` metadata of every response, and the response to a get (kv.proto)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Final

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.codec.messages import GetResponse, KeyValue, Served
from kvnode.protocol.failure_detection.degradation import Degradation
from kvnode.protocol.raft.role import Role
from kvnode.routing import session
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.read import read_key, visible_version
from kvnode.shard.replica import Replica
from kvnode.shard.superseded import operation_id
from kvnode.shard.version import Version
from kvnode.types import EVENTUAL, SESSION, STRONG, Hlc, Index, NodeName, Origin, Seconds

LEADER: Final[int] = kv_pb2.ROLE_LEADER
ROLES: Final[Mapping[Role, kv_pb2.Role]] = {
    Role.FOLLOWER: kv_pb2.ROLE_FOLLOWER,
    Role.PRE_CANDIDATE: kv_pb2.ROLE_CANDIDATE,
    Role.CANDIDATE: kv_pb2.ROLE_CANDIDATE,
    Role.LEADER: kv_pb2.ROLE_LEADER,
}


class Responses:
    """Builds a node's responses. The `token` argument of each method is the request's session token."""

    def __init__(
        self,
        me: NodeName,
        shard_map: ShardMap,
        clock: Callable[[], Hlc],
        time: Callable[[], Seconds],
        degradation: Degradation,
    ) -> None:
        self._degradation = degradation
        self._me = me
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
        keys: int = 0,
    ) -> Served:
        """Return the `Served` metadata of an operation.

        `revision` is the revision that the operation saw, by default the applied index. The arguments
        after it are passed to `session.advance`.
        """
        applied = replica.applied
        staleness_ms: int | None = 0
        if consistency != STRONG:
            staleness = replica.staleness(self._time())
            staleness_ms = None if staleness is None else int(staleness * 1000) + 1
        seen = applied if revision is None else revision
        return Served(
            node=self._me,
            role=LEADER if replica.is_leader else ROLES[replica.raft.role],
            consistency=consistency,
            shard=replica.shard,
            revision=applied,
            hlc=self._clock(),
            staleness_ms=staleness_ms,
            session=session.advance(token, replica, self._map.generation, seen, writes, hlc, keys),
            epoch=self._map.epoch,
            degraded=self._degradation.cause is not None,
            shards=self._map.shards if self._map.splits else 0,
        )

    def operation_id(self, replica: Replica, sequence: int) -> str:
        """Return the id of the eventual write that the replica has accepted with this sequence number."""
        return operation_id(replica.shard, replica.me, sequence) + self._map.operation_suffix

    def get(
        self, replica: Replica, token: bytes, key: bytes, consistency: int, staged: Version | None = None
    ) -> GetResponse:
        """Read a key from a replica that may serve the read. `staged` replaces the stored version."""
        tentative = consistency in (EVENTUAL, SESSION)
        seen = (
            read_key(replica, key, tentative)
            if staged is None
            else visible_version(replica, key, staged, False)
        )
        if seen is None:
            return GetResponse(served=self.served(replica, consistency, token))
        version = seen.version
        # The session token must also cover a tentative delete that the client has seen.
        served = self.served(replica, consistency, token, None, seen.tentative, version.hlc)
        if version.value is None:
            return GetResponse(served=served)
        return GetResponse(
            found=True,
            value=version.value,
            revision=version.revision,
            create_revision=version.create_revision,
            version=version.version,
            hlc=version.hlc,
            tentative=seen.tentative is not None,
            ttl_ms=seen.ttl_ms,
            lease=version.lease,
            served=served,
        )


def text_of(value: bytes) -> str:
    """Return a value's `value_text`. A keyspace's large value has none, because both might not fit."""
    return value.decode(errors="replace") if len(value) <= limits.VALUE_SIZE_BYTES_MAX else ""


def add_text(response: GetResponse | KeyValue, key: bytes) -> None:
    """Set `key_text` and `value_text` in a response, replacing bytes that are not valid UTF-8."""
    response.key_text = key.decode(errors="replace")
    response.value_text = text_of(response.value)
