"""Session tokens: what a session has seen, so that no replica answers it with less.

A token names, for each shard, the log index that a replica must have applied, and the eventual writes that it must hold:
with both, reads see the session's own writes and never go back. Both are places in one history of the shard: in a cluster that
was made anew they mean nothing, and are refused.
"""

from __future__ import annotations

from collections.abc import Iterable

from google.protobuf.message import DecodeError
from librt.strings import BytesWriter

from kvapi.v1 import kv_pb2
from kvnode import limits
from kvnode.codec import protobuf
from kvnode.errors import InvalidRequest, SessionLost
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.replica import Replica
from kvnode.types import Hlc, Index, Origin, Shard


def decode(token: bytes) -> kv_pb2.SessionToken:
    """Raises `InvalidRequest` for bytes that are not a token.

    Clients join the tokens of overlapping operations by concatenation: a shard may come more than once.
    """
    if len(token) > limits.SESSION_TOKEN_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "session", f"the token has {len(token)} bytes; the limit is {limits.SESSION_TOKEN_SIZE_BYTES_MAX}"
        )
    return _parsed(token)


def _parsed(token: bytes) -> kv_pb2.SessionToken:
    try:
        return kv_pb2.SessionToken.FromString(token)
    except DecodeError as error:
        raise InvalidRequest("session", "these bytes are not a session token; start a new session") from error


def position(token: kv_pb2.SessionToken, shard: Shard) -> kv_pb2.SessionPosition | None:
    """What the session has seen of the shard: the most of everything that the token says about it."""
    said = [p for p in token.positions if p.shard == shard]
    return _most(said) if said else None


def _by_shard(token: kv_pb2.SessionToken) -> dict[Shard, kv_pb2.SessionPosition]:
    """What the session has seen of each shard, in one pass: a token may name very many."""
    said: dict[Shard, list[kv_pb2.SessionPosition]] = {}
    for one in token.positions:
        said.setdefault(one.shard, []).append(one)
    return {shard: _most(positions) for shard, positions in said.items()}


def _most(said: list[kv_pb2.SessionPosition]) -> kv_pb2.SessionPosition:
    shard = said[0].shard
    if len(said) < 2:
        return said[0]
    merged = kv_pb2.SessionPosition(
        shard=shard,
        revision=max(p.revision for p in said),
        hlc=max(p.hlc for p in said),
        history=max(p.history for p in said),
        generation=max(p.generation for p in said),
    )
    needed: dict[Origin, int] = {}
    for origin in (o for p in said for o in p.origins):
        known = Origin(origin.node, origin.incarnation)
        needed[known] = max(needed.get(known, 0), origin.sequence)
    for known, sequence in needed.items():
        merged.origins.add(node=known.node, incarnation=known.incarnation, sequence=sequence)
    return merged


def is_of_other_generation(token: kv_pb2.SessionToken, shard_map: ShardMap) -> bool:
    """Return True if any position is from another cluster, whose shard numbers and log indexes mean nothing here."""
    for position in token.positions:
        if position.generation not in (0, shard_map.generation):
            return True
        # The previous release names only a history. It cannot have made a cluster that `has_lost_history`.
        if position.history and not position.generation and shard_map.has_lost_history:
            return True
    return False


def session_lost() -> SessionLost:
    """Return the error for a token of another generation."""
    return SessionLost(
        "this session belongs to a cluster that no longer exists, or to another one, or to the time before a restore: "
        "what it saw is not here; begin a new session"
    )


def check_history(replica: Replica, seen: kv_pb2.SessionPosition) -> None:
    """Raises `SessionLost` if what the session has seen is no place in the history of the replica's shard.

    Any replica can tell, as soon as it has applied the first entry: nobody need be asked, and no index compared, which the new
    history would reach some day.
    """
    if seen.history and replica.machine.history and seen.history != replica.machine.history:
        raise session_lost()


def is_served_by(replica: Replica, seen: kv_pb2.SessionPosition | None) -> bool:
    """Whether the replica has everything that the session has seen of its shard."""
    if seen is None:
        return True
    if replica.applied < seen.revision:
        return False
    return all(_has(replica, Origin(o.node, o.incarnation), o.sequence) for o in seen.origins)


def _has(replica: Replica, origin: Origin, sequence: int) -> bool:
    return replica.machine.sequenced[origin] >= sequence or replica.holder.shown(origin) >= sequence


def advance(
    token: bytes,
    replica: Replica,
    generation: int,
    revision: Index,
    writes: dict[Origin, int] | None,
    hlc: Hlc,
) -> bytes:
    """The token after an operation on the replica's shard that saw `revision`, eventual `writes` without a place yet, and a
    version stamped `hlc`."""
    if not token:
        return _encode(replica, generation, revision, writes, hlc)
    known = _by_shard(decode(token))
    seen = known.pop(replica.shard, None) or kv_pb2.SessionPosition()
    needed = {Origin(o.node, o.incarnation): o.sequence for o in seen.origins}
    for origin, sequence in (writes or {}).items():
        needed[origin] = max(needed.get(origin, 0), sequence)
    others: bytes = kv_pb2.SessionToken(positions=known.values()).SerializeToString() if known else b""
    return others + _encode(replica, generation, max(seen.revision, revision), needed, max(seen.hlc, hlc))


def joined(tokens: Iterable[bytes]) -> bytes:
    """One token that covers all, each shard once."""
    whole = _parsed(b"".join(tokens))
    return kv_pb2.SessionToken(positions=_by_shard(whole).values()).SerializeToString()


def _encode(
    replica: Replica, generation: int, revision: Index, needed: dict[Origin, int] | None, hlc: Hlc
) -> bytes:
    """A token of one position."""
    origins: list[bytes] = []
    if needed is not None:
        for origin, sequence in needed.items():
            # A write that this replica applied is covered by an index that it has applied.
            if replica.machine.sequenced[origin] >= sequence:
                revision = max(revision, replica.applied)
            else:
                origins.append(_encode_origin(origin, sequence))
    seen = BytesWriter()
    token = BytesWriter()
    protobuf.write_varint(seen, 1, replica.shard)
    protobuf.write_varint(seen, 2, revision)
    for encoded in origins:
        protobuf.write_message(seen, 3, encoded)
    protobuf.fixed(seen, 4, hlc)
    protobuf.fixed(seen, 5, replica.machine.history)
    protobuf.write_varint(seen, 8, generation)
    protobuf.write_message(token, 1, seen.getvalue())
    return token.getvalue()


def _encode_origin(origin: Origin, sequence: int) -> bytes:
    out = BytesWriter()
    protobuf.write_bytes(out, 1, origin.node.encode())
    protobuf.write_varint(out, 2, origin.incarnation)
    protobuf.write_varint(out, 3, sequence)
    return out.getvalue()
