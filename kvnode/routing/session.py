"""Encodes and checks session tokens, which give a client read-your-writes and monotonic reads.

For each shard, a token names the log index that a replica must have applied and the eventual writes that it
must have stored. Both are meaningful only in one generation of the cluster, so a restored or recreated
cluster rejects older tokens.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

import xxhash
from google.protobuf.message import DecodeError

from kvnode import limits, rules
from kvnode.codec.messages import OriginPosition, SessionPosition, SessionToken
from kvnode.codec.protobuf import UNLIMITED
from kvnode.errors import InvalidRequest, SessionLost
from kvnode.protocol.eventual.seen import NOTHING_SEEN, Seen, Vector, including, origin_of
from kvnode.protocol.raft.validation import NUMBER_MAX
from kvnode.routing.shard_map import ShardMap
from kvnode.shard.replica import Replica
from kvnode.types import Hlc, Index, NodeName, Origin, Shard

LARGE_TOKEN_SIZE_BYTES: Final = 512
"""The work on a token of at least this size is charged to the meter (invariant 48)."""
_PART_SIZE_BYTES_MIN: Final = 6
_PARTS_FREE: Final = 32
"""On average, the positions and origins of a real token are larger. Tiny ones would only cost time."""


def work_of(token: bytes) -> int:
    """Return the work of parsing a token and encoding its successor."""
    size_bytes = min(len(token), limits.SESSION_TOKEN_SIZE_BYTES_MAX)
    return 0 if size_bytes < LARGE_TOKEN_SIZE_BYTES else size_bytes >> 2


class ParsedToken:
    """A valid token with one merged position for each shard. It is shared, so treat it as immutable."""

    def __init__(self, token: bytes) -> None:
        self.token = token
        self._decoded = decode(token)
        self.positions = _by_shard(self._decoded)

    def is_of_other_generation(self, shard_map: ShardMap) -> bool:
        """Return True if any position is from another generation."""
        return is_of_other_generation(self._decoded, shard_map)


_last_parsed: Final[list[ParsedToken]] = []


def parsed(token: bytes) -> ParsedToken:
    """Return the result of `decode` by shard. The consecutive steps of a request share one result."""
    if not _last_parsed or _last_parsed[0].token != token:
        latest = ParsedToken(token)
        _last_parsed.clear()
        _last_parsed.append(latest)
    return _last_parsed[0]


def part_for(token: bytes, shard: Shard) -> bytes:
    """Return a token with only the session's position in one shard."""
    seen = parsed(token).positions.get(shard)
    return b"" if seen is None else SessionToken(positions=[seen]).encode()


def decode(token: bytes) -> SessionToken:
    """Parse a session token. Raise `InvalidRequest` if it is malformed or too large.

    A shard may occur more than once, because clients concatenate the tokens of concurrent operations.
    """
    if len(token) > limits.SESSION_TOKEN_SIZE_BYTES_MAX:
        raise InvalidRequest(
            "session",
            f"the token has {len(token)} bytes, but the limit is {limits.SESSION_TOKEN_SIZE_BYTES_MAX}; "
            "start a new session",
        )
    return _parse(token, _PARTS_FREE + len(token) // _PART_SIZE_BYTES_MIN)


def _parse(token: bytes, parts_max: int) -> SessionToken:
    try:
        return SessionToken.decode(token, parts_max)
    except DecodeError as error:
        raise InvalidRequest("session", "not a valid session token; start a new session") from error


def position(token: SessionToken, shard: Shard) -> SessionPosition | None:
    """Return the session's merged position in a shard, or None if the token has none."""
    positions = [p for p in token.positions if p.shard == shard]
    return _merge_positions(positions) if positions else None


def _by_shard(token: SessionToken) -> dict[Shard, SessionPosition]:
    """Return the merged position of each shard. A token may have many positions, so this makes one pass."""
    positions: dict[Shard, list[SessionPosition]] = {}
    for entry in token.positions:
        positions.setdefault(entry.shard, []).append(entry)
    return {shard: _merge_positions(group) for shard, group in positions.items()}


def _merge_positions(positions: list[SessionPosition]) -> SessionPosition:
    shard = positions[0].shard
    if len(positions) < 2:
        return positions[0]
    merged = SessionPosition(
        shard=shard,
        revision=max(p.revision for p in positions),
        hlc=max(p.hlc for p in positions),
        history=max(p.history for p in positions),
        generation=max(p.generation for p in positions),
    )
    merged.origins = _merge_origins([origin for p in positions for origin in p.origins])
    return merged


def _merge_origins(positions: list[OriginPosition]) -> list[OriginPosition]:
    merged: dict[Origin, OriginPosition] = {}
    for each in positions:
        known = merged.setdefault(
            origin_of(each), OriginPosition(node=each.node, incarnation=each.incarnation)
        )
        known.sequence = max(known.sequence, each.sequence)
        known.keys |= each.keys
    return list(merged.values())


def is_of_other_generation(token: SessionToken, shard_map: ShardMap) -> bool:
    """Return True if any position is from another generation, whose log indexes do not apply here.

    Every position that a node issues has a generation. The SDK appends positions without one, which only tell
    a session's watch where to start.
    """
    return any(position.generation not in (0, shard_map.generation) for position in token.positions)


def check_shards_known(positions: Iterable[SessionPosition], shard_map: ShardMap) -> None:
    """Raise `StaleShardMap` if a position of this generation is from a split that this node has missed."""
    for each in positions:
        last = max(each.shard, each.shards - 1)
        if last >= shard_map.shards:
            if each.generation:  # A node has issued it, which proves the split.
                raise shard_map.missed_split(last)
            shard_map.check_not_missed(last)


def session_lost() -> SessionLost:
    """Return the error for a token from another generation."""
    return SessionLost(
        "the session token is from another cluster, or from before a restore or recreation of this cluster; "
        "start a new session"
    )


def check_history(replica: Replica, seen: SessionPosition) -> None:
    """Raise `SessionLost` if the position belongs to another generation of the replica's shard.

    A replica can check this locally once it has applied its first entry. Comparing log indexes would not
    work, because the new generation eventually reaches the same indexes.
    """
    if seen.history and replica.machine.generation and seen.history != replica.machine.generation:
        raise session_lost()


def is_served_by(replica: Replica, seen: SessionPosition | None) -> bool:
    """Return True if the replica has everything that the session has seen of its shard."""
    if seen is None:
        return True
    if replica.applied < seen.revision:
        return False
    return all(has_write(replica, Origin(o.node, o.incarnation), o.sequence) for o in seen.origins)


def has_write(replica: Replica, origin: Origin, sequence: int) -> bool:
    """Return True if reads of the replica reflect the origin's writes up to `sequence`."""
    sequenced = replica.machine.eventual.sequenced
    return sequenced.reflects(origin, sequence) or replica.pending_writes.reflects(
        origin, max(sequence, sequenced.needed(origin))
    )


def lacking_origin(replica: Replica, seen: SessionPosition | None) -> NodeName:
    """Return a node whose write the session has seen and the replica lacks, or an empty string."""
    for each in [] if seen is None else seen.origins:
        if not has_write(replica, origin_of(each), each.sequence):
            return each.node[: limits.MEMBER_NAME_SIZE_MAX]
    return ""


def departed_origin(replica: Replica, seen: SessionPosition | None, shard_map: ShardMap) -> NodeName:
    """Return a former member whose write the session has seen and the replica lacks, or an empty string."""
    for each in [] if seen is None else seen.origins:
        if is_lost(replica, each, shard_map):
            return each.node
    return ""


def is_lost(replica: Replica, write: OriginPosition, shard_map: ShardMap) -> bool:
    """Return True if the replica lacks a write whose origin has left the cluster."""
    is_member = write.node in shard_map.members or write.node in replica.raft.configuration.replicas
    return not is_member and not has_write(replica, origin_of(write), write.sequence)


def write_lost(shard: Shard, origin: NodeName) -> SessionLost:
    """Return the error for a token that names a write which was lost with its node."""
    return SessionLost(
        f"shard {shard}: the session has seen an eventual write that {origin[: limits.MEMBER_NAME_SIZE_MAX]} "
        "had not replicated when it left the cluster; start a new session",
        shard=shard,
    )


def seen_by(
    token: bytes, client: SessionPosition | None, shard: Shard, generation: int
) -> SessionPosition | None:
    """Merge the fields `session` and `seen` of a write into one position in its shard."""
    own = parsed(token).positions.get(shard) if len(token) else None
    if client is None or client.shard != shard or client.generation != generation:
        return own
    if len(client.origins) > rules.SEEN_NODES_MAX:
        raise InvalidRequest(
            "seen", f"has {len(client.origins)} origins; send only the latest {rules.SEEN_NODES_MAX} nodes"
        )
    return client if own is None else _merge_positions([own, client])


def position_in(client: list[SessionPosition], shard: Shard) -> SessionPosition | None:
    """Return the shard's position in the repeated field `seen` of a request."""
    return next((each for each in client[: limits.SHARDS_MAX] if each.shard == shard), None)


def pending_seen(token: bytes, client: SessionPosition | None, shard: Shard, generation: int) -> Vector:
    """Return the eventual writes that the client of a strong write has seen in a shard."""
    return preceding(seen_by(token, client, shard, generation)).after


def filter_of(key: bytes) -> int:
    """Return the `OriginPosition.keys` that contains one key (Bloom, CACM 1970, with three hashes)."""
    digest: int = xxhash.xxh32_intdigest(key)
    return 1 << (digest & 63) | 1 << (digest >> 6 & 63) | 1 << (digest >> 12 & 63)


def preceding(seen: SessionPosition | None, me: NodeName = "") -> Seen:
    """Return what precedes the write of a client at this position, apart from the writes of node `me`.

    The position is untrusted input. A forged one affects only the key that the client may write anyway.
    """
    if seen is None:
        return NOTHING_SEEN
    after: Vector = []
    for each in seen.origins:
        if each.node != me and 0 < len(each.node) <= limits.MEMBER_NAME_SIZE_MAX:
            after = including(after, Origin(each.node, each.incarnation), each.sequence)
    return Seen(min(seen.revision, NUMBER_MAX), after)


def advance(
    token: bytes,
    replica: Replica,
    generation: int,
    revision: Index,
    writes: dict[Origin, int] | None,
    hlc: Hlc,
    keys: int = 0,
) -> bytes:
    """Return the session token after an operation on the replica's shard.

    The operation saw `revision`, the pending eventual `writes`, and a version with the timestamp `hlc`. If it
    has made those writes itself, `keys` is the filter of their key.
    """
    needed: list[OriginPosition] = []
    if writes is not None:
        for origin, sequence in writes.items():
            needed.append(
                OriginPosition(node=origin.node, incarnation=origin.incarnation, sequence=sequence, keys=keys)
            )
    if not token:
        return _encode(replica, generation, revision, needed, hlc)
    replica.machine.meter.total += work_of(token)
    known = parsed(token).positions.copy()
    seen = known.pop(replica.shard, None) or SessionPosition()
    others = SessionToken(positions=list(known.values())).encode()
    return others + _encode(
        replica, generation, max(seen.revision, revision), seen.origins + needed, max(seen.hlc, hlc)
    )


def merge(tokens: Iterable[bytes]) -> bytes:
    """Merge tokens into one token that has one position for each shard."""
    combined = _parse(b"".join(tokens), UNLIMITED)
    return SessionToken(positions=list(_by_shard(combined).values())).encode()


def _encode(
    replica: Replica, generation: int, revision: Index, needed: list[OriginPosition], hlc: Hlc
) -> bytes:
    """Encode a token with a single position."""
    origins: list[OriginPosition] = []
    for each in needed:
        # The applied index covers every write that this replica has applied.
        if replica.machine.eventual.has_applied(origin_of(each), each.sequence):
            revision = max(revision, replica.applied)
        else:
            origins.append(each)
    seen = SessionPosition(
        shard=replica.shard,
        revision=revision,
        origins=_merge_origins(origins) if len(origins) > 1 else origins,
        hlc=hlc,
        history=replica.machine.generation,
        generation=generation,
    )
    return SessionToken(positions=[seen]).encode()
