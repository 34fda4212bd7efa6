"""Tracks what a session or a whole client has written and read, as one position for each shard.

Invariants:
- A position covers everything that any response has covered in its shard.
- Its size depends on the nodes that hold pending writes, and not on the number of operations.
"""

from __future__ import annotations

import base64
import time
from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvapi.v1 import kv_pb2
from kvclient._requests import token_bytes
from kvclient.errors import SessionInvalid
from kvcommon.hashing import filter_of, shard_of

SEEN_NODES_MAX: Final = 16
"""The number of origins that a server accepts in `PutRequest.seen`."""
RECENT_S: Final = 1.0
"""For this long, strong reads name an eventual write of their keys. It normally is in the log much sooner."""
_PRUNED_FROM: Final = 64
"""The number of a node's remembered keys at which the client first looks for sequenced ones."""
_STRONG: Final[int] = kv_pb2.CONSISTENCY_STRONG
_SESSION: Final[int] = kv_pb2.CONSISTENCY_SESSION
_parse: Final = kv_pb2.SessionToken.FromString

Positions = dict[int, kv_pb2.SessionPosition]
"""Positions by shard. A position is never modified once it is in such a dictionary."""


def served_by(response: Any) -> Sequence[kv_pb2.Served]:
    """Return a response's metadata of each shard that it has touched."""
    served = getattr(response, "served", ())
    return (served,) if isinstance(served, kv_pb2.Served) else served


def text_of(token: bytes) -> str:
    """Return a token as unpadded base64url (RFC 4648, section 5), which a cookie need not quote."""
    return base64.urlsafe_b64encode(token).rstrip(b"=").decode()


def positions_of(token: bytes | str | None) -> list[kv_pb2.SessionPosition]:
    """Parse a token or its text form. Raise `SessionInvalid` if it is malformed."""
    data = token if isinstance(token, str) else token_bytes("token", b"" if token is None else token)
    try:
        if isinstance(data, str):
            data = base64.b64decode(data + "=" * (-len(data) % 4), b"-_", validate=True)
        return list(_parse(data).positions)
    except (ValueError, DecodeError):
        raise SessionInvalid("the session token is malformed or truncated") from None


def _position_in(served: kv_pb2.Served) -> kv_pb2.SessionPosition | None:
    """Return the position that a response has advanced. A token's other positions repeat the request's."""
    shard = served.shard
    for position in _parse(served.session).positions[::-1]:
        if position.shard == shard:
            return position
    return None


def _origins_of(position: kv_pb2.SessionPosition) -> dict[tuple[str, int], int]:
    return {(origin.node, origin.incarnation): origin.sequence for origin in position.origins}


def _remove_echo(position: kv_pb2.SessionPosition, served: kv_pb2.Served, sent: bytes) -> None:
    """Remove what a node has copied from the request's token without verifying it.

    That token may be a forged cookie, which must not affect the other users of the client.
    """
    position.hlc = min(position.hlc, served.hlc)
    if served.consistency == _SESSION:  # The replica has everything that the token names.
        return
    for claimed in _parse(sent).positions[:]:
        if claimed.shard == position.shard:
            if position.revision <= claimed.revision:
                position.revision = served.revision
            echoed = _origins_of(claimed)
            for origin in position.origins[:]:
                if origin.sequence <= echoed.get((origin.node, origin.incarnation), 0):
                    position.origins.remove(origin)


class SessionToken:
    """The token of one session. Not thread-safe."""

    __slots__ = ("positions",)

    def __init__(self, positions: Sequence[kv_pb2.SessionPosition] = ()) -> None:
        self.positions: Positions = {}
        """The current positions. The dictionary is replaced and never modified."""
        for position in positions:
            self._merge(position, None)

    def current(self) -> bytes:
        """Return the token for the next request."""
        return kv_pb2.SessionToken(positions=self.positions.values()).SerializeToString()

    def on_response(self, sent: Positions, served: Sequence[kv_pb2.Served]) -> None:
        """Add the response to a request that has carried the positions `sent`."""
        self.positions = dict(self.positions)
        for each in served:
            if (position := _position_in(each)) is not None:
                # With several shards, a server may answer each without regard to the request's token.
                self._merge(position, sent.get(position.shard) if len(served) == 1 else None)

    def _merge(self, new: kv_pb2.SessionPosition, covered: kv_pb2.SessionPosition | None) -> None:
        """Add a position. Its revision stands for the writes of `covered` that it does not name."""
        old = self.positions.get(new.shard)
        if old is None or old is covered:
            self.positions[new.shard] = new
            return
        if old.generation and new.generation and old.generation != new.generation:
            raise SessionInvalid("the session token combines tokens of different clusters")
        settled = {} if covered is None else _origins_of(covered)
        merged = kv_pb2.SessionPosition(
            shard=new.shard,
            revision=max(old.revision, new.revision),
            hlc=max(old.hlc, new.hlc),
            history=old.history or new.history,
            generation=old.generation or new.generation,
        )
        merged.origins.extend(new.origins)
        origins = {(origin.node, origin.incarnation): origin for origin in merged.origins}
        for origin in old.origins:
            name = (origin.node, origin.incarnation)
            if (known := origins.get(name)) is not None:
                known.sequence = max(known.sequence, origin.sequence)
                known.keys |= origin.keys
            elif origin.sequence > settled.get(name, 0):
                merged.origins.append(origin)
        self.positions[new.shard] = merged


_OwnWrite = tuple[int, int, float]
"""The incarnation and sequence number of a write, and the monotonic time until which it is recent."""


def _follows(incarnation: int, sequence: int, other_incarnation: int, other_sequence: int) -> bool:
    return incarnation > other_incarnation or (incarnation == other_incarnation and sequence > other_sequence)


class _NodeSeen:
    """The eventual writes that a client has seen of one node in one shard."""

    def __init__(self, message: kv_pb2.OriginPosition) -> None:
        self.message = message
        """The latest write, as a part of `_ShardSeen.message`."""
        self.incarnation = 0
        self.sequence = 0
        self.own: dict[bytes, _OwnWrite] = {}
        """The client's last write of each key that may be pending."""
        self._prune_at = _PRUNED_FROM

    def add(self, incarnation: int, sequence: int) -> None:
        if incarnation > self.incarnation:
            self.sequence = 0
            self.message.incarnation = self.incarnation = incarnation
        if incarnation == self.incarnation and sequence > self.sequence:
            self.message.sequence = self.sequence = sequence

    def on_written(self, key: bytes, sequence: int, served: kv_pb2.Served, recent_until: float) -> None:
        """Add a write of the client, and occasionally forget those that the node has seen in the log."""
        incarnation: int = served.incarnation
        self.add(incarnation, sequence)
        last = self.own.get(key)
        if last is None or _follows(incarnation, sequence, last[0], last[1]):
            self.own[key] = (incarnation, sequence, recent_until)
        if len(self.own) >= self._prune_at and served.sequenced:
            sequenced: int = served.sequenced
            self.own = {
                each: write
                for each, write in self.own.items()
                if _follows(write[0], write[1], incarnation, sequenced)
            }
            self._prune_at = _PRUNED_FROM + 2 * len(self.own)

    def recent(self, keys: list[bytes], now: float) -> kv_pb2.OriginPosition | None:
        """Return the position of the client's recent writes of these keys, or None if there are none."""
        sequence = 0
        written = 0
        for key in keys:
            write = self.own.get(key)
            if write is not None and write[2] > now and write[0] == self.incarnation:
                sequence = max(sequence, write[1])
                written |= filter_of(key)
        if not sequence:
            return None
        node: str = self.message.node
        return kv_pb2.OriginPosition(node=node, incarnation=self.incarnation, sequence=sequence, keys=written)


class _ShardSeen:
    def __init__(self, shard: int, generation: int) -> None:
        self.generation = generation
        self.suffix = kv_pb2.SessionPosition(generation=generation).SerializeToString()
        """The usual end of the tokens of this generation."""
        self.message = kv_pb2.SessionPosition(shard=shard, generation=generation)
        """The field `seen` of the next write. It is updated in place."""
        self.revision = 0
        self.nodes: dict[str, _NodeSeen] = {}
        """The most recently seen node is last."""
        self.token = b""
        """The token that was parsed last. Concurrent responses often repeat it."""

    def add_revision(self, revision: int) -> None:
        if revision > self.revision:
            self.message.revision = self.revision = revision

    def node(self, name: str) -> _NodeSeen:
        known = self.nodes.pop(name, None)
        if known is None:
            if len(self.nodes) >= SEEN_NODES_MAX:
                self.message.origins.remove(self.nodes.pop(next(iter(self.nodes))).message)
            known = _NodeSeen(self.message.origins.add(node=name))
        self.nodes[name] = known
        return known


def _keys_of(request: kv_pb2.TxnRequest) -> list[bytes]:
    keys = [compare.key for compare in request.compare]
    for operation in (*request.then, *request.otherwise):
        keys.append(getattr(getattr(operation, operation.WhichOneof("operation") or "get"), "key", b""))
    return list(dict.fromkeys(keys))


def _read_by(request: Any) -> tuple[list[bytes], list[Any]]:
    """Return the keys and the ranges that a request reads."""
    if isinstance(request, (kv_pb2.GetRequest, kv_pb2.WatchRequest)) and request.key:
        return [request.key], []
    if isinstance(request, (kv_pb2.RangeRequest, kv_pb2.WatchRequest)):
        return [], [request]
    if isinstance(request, kv_pb2.TxnRequest):
        operations = [*request.then, *request.otherwise]
        keys = [each.get.key for each in operations if each.HasField("get")]
        return keys, [each.range for each in operations if each.HasField("range")]
    return [], []


def _is_in(key: bytes, bounds: Any) -> bool:
    start: bytes = bounds.start
    end: bytes = bounds.end
    return key.startswith(bounds.prefix) and start <= key and (not end or key < end)


class ClientSeen:
    """All that one client has written and read. Its eventual writes are ordered after that (invariant 11).

    Unlike a session, it makes only strong reads wait, and only briefly. It starts again by itself when the
    cluster is restored.

    Args:
        mutex: Guards the state against other threads.
        inherited: The object of the parent process, whose mutex a forked child cannot use.
    """

    def __init__(self, mutex: Any, inherited: ClientSeen | None = None) -> None:
        self._mutex = mutex
        self.has_pending: bool = inherited is not None and inherited.has_pending
        """True once the client has seen a pending write. Until then, strong writes need no `seen`."""
        self.recent_until: float = 0.0 if inherited is None else inherited.recent_until
        """The monotonic time after which none of the client's eventual writes is recent."""
        self._shards: dict[int, _ShardSeen] = {} if inherited is None else inherited._shards

    def on_served(self, served: kv_pb2.Served, request: Any = None) -> None:
        """Add what the response to `request` has shown of one shard."""
        shard: int = served.shard
        token: bytes = served.session
        seen = self._shards.get(shard)
        if seen is not None and seen.token == token:
            return
        is_strong: bool = served.consistency == _STRONG
        sequence: int = 0 if is_strong else served.sequence
        # Only the token of a read that may see pending writes says more than the other fields do.
        if seen is None or not ((is_strong or sequence) and token.endswith(seen.suffix)):
            self._add_token(served, request)
            seen = self._shards.get(shard)
            if seen is None or not sequence:
                return
        revision: int = served.revision
        if sequence or revision > seen.revision:
            with self._mutex:
                seen.add_revision(revision)
                if sequence:
                    self.has_pending = True
                    self.recent_until = time.monotonic() + RECENT_S
                    seen.node(served.node).on_written(request.key, sequence, served, self.recent_until)

    def _add_token(self, served: kv_pb2.Served, request: Any) -> None:
        shard: int = served.shard
        position = _position_in(served)
        if position is None:
            return
        sent: bytes = getattr(request, "session", b"")
        if isinstance(request, kv_pb2.WatchRequest):
            sent += request.resume
        if sent:
            _remove_echo(position, served, sent)
        with self._mutex:
            seen = self._shards.get(shard)
            if seen is None or seen.generation != position.generation:
                seen = self._shards[shard] = _ShardSeen(shard, position.generation)
            seen.add_revision(position.revision)
            seen.message.hlc = max(seen.message.hlc, position.hlc)
            for origin in position.origins[:]:
                self.has_pending = True
                seen.node(origin.node).add(origin.incarnation, origin.sequence)
            seen.token = b"" if sent else served.session

    def fill(self, position: kv_pb2.SessionPosition, shard: int, keys: Sequence[bytes] = ()) -> None:
        """Set the field `seen` of a write to the shard. It names the client's pending writes of `keys`."""
        with self._mutex:
            seen = self._shards.get(shard)
            if seen is None:
                return
            position.CopyFrom(seen.message)
            for key in keys:
                for name, node in seen.nodes.items():
                    if (last := node.own.get(key)) is not None:
                        write = kv_pb2.OriginPosition(node=name, incarnation=last[0], sequence=last[1])
                        position.awaited.add(key=key, write=write)

    def fill_pending(self, request: kv_pb2.TxnRequest | kv_pb2.DeletePrefixRequest) -> None:
        """Give the request a position for each shard in which the client has seen a pending write."""
        keys = _keys_of(request) if isinstance(request, kv_pb2.TxnRequest) else []
        del request.seen[:]
        for shard, seen in list(self._shards.items()):
            if seen.nodes:
                self.fill(request.seen.add(), shard, keys)

    def recent_token(self, request: Any, shards: int) -> bytes:
        """Return a session token that names the client's recent eventual writes of what a request reads."""
        now = time.monotonic()
        keys, ranges = _read_by(request)
        token = kv_pb2.SessionToken()
        with self._mutex:
            by_shard: dict[int, list[bytes]] = {shard: [] for shard in self._shards} if ranges else {}
            for key in keys:
                by_shard.setdefault(shard_of(key, shards), []).append(key)
            for shard, wanted in by_shard.items():
                seen = self._shards.get(shard)
                for node in [] if seen is None else list(seen.nodes.values()):
                    scanned = [key for bounds in ranges for key in node.own if _is_in(key, bounds)]
                    if (origin := node.recent(wanted + scanned, now)) is not None:
                        token.positions.add(shard=shard, origins=[origin])
        return token.SerializeToString()
