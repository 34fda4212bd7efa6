"""Tracks what a session or a whole client has written and read, as one position for each shard.

Invariants:
- A position covers everything that any response has covered in its shard.
- Its size depends on the nodes that hold pending writes, and not on the number of operations.
"""

from __future__ import annotations

import base64
from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.message import DecodeError

from kvapi.v1 import kv_pb2
from kvclient._requests import token_bytes
from kvclient.errors import SessionInvalid

SEEN_NODES_MAX: Final = 16
"""The number of origins that a server accepts in `PutRequest.seen`."""
NAMED_IN_RANGES_MAX: Final = 64
"""The number of writes in a request's ranges up to which it names their keys, and not only their nodes."""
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
    except ValueError, DecodeError:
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

    def on_watched(self, served: kv_pb2.Served) -> kv_pb2.SessionPosition | None:
        """Add a watch's response and return its position, or None if that is of another generation."""
        watched = _position_in(served)
        old = self.positions.get(served.shard)
        if watched is None or (old is not None and old.generation not in (0, watched.generation)):
            return None
        position = kv_pb2.SessionPosition(
            shard=watched.shard,
            revision=watched.revision,
            origins=watched.origins,
            history=watched.history,
            generation=watched.generation,
        )
        self.positions = dict(self.positions)
        self._merge(position, None)
        return position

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


def _follows(incarnation: int, sequence: int, other: tuple[int, int]) -> bool:
    return incarnation > other[0] or (incarnation == other[0] and sequence > other[1])


class _NodeSeen:
    """The eventual writes that a client has seen of one node in one shard."""

    def __init__(self, message: kv_pb2.OriginPosition) -> None:
        self.message = message
        """The latest write, as a part of `_ShardSeen.message`."""
        self.incarnation = 0
        self.sequence = 0
        self.own: dict[bytes, tuple[int, int]] = {}
        """The incarnation and sequence number of the client's last write of each key that may be pending."""
        self._prune_at = _PRUNED_FROM

    def add(self, incarnation: int, sequence: int) -> None:
        if incarnation > self.incarnation:
            self.sequence = 0
            self.message.incarnation = self.incarnation = incarnation
        if incarnation == self.incarnation and sequence > self.sequence:
            self.message.sequence = self.sequence = sequence

    def on_written(self, key: bytes, sequence: int, served: kv_pb2.Served) -> None:
        """Add a write of the client, and occasionally forget those that the node has applied."""
        incarnation: int = served.incarnation
        self.add(incarnation, sequence)
        last = self.own.get(key)
        if last is None or _follows(incarnation, sequence, last):
            self.own[key] = (incarnation, sequence)
        if len(self.own) >= self._prune_at and served.sequenced:
            settled: tuple[int, int] = (incarnation, served.sequenced)
            self.own = {
                each: write for each, write in self.own.items() if _follows(write[0], write[1], settled)
            }
            self._prune_at = _PRUNED_FROM + 2 * len(self.own)

    def add_awaited(self, position: kv_pb2.SessionPosition, key: bytes, write: tuple[int, int]) -> None:
        origin = kv_pb2.OriginPosition(node=self.message.node, incarnation=write[0], sequence=write[1])
        position.awaited.add(key=key, write=origin)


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

    def has_written(self, key: bytes) -> bool:
        return any(key in node.own for node in self.nodes.values())

    def add_awaited(self, position: kv_pb2.SessionPosition, key: bytes) -> None:
        for node in self.nodes.values():
            if (write := node.own.get(key)) is not None:
                node.add_awaited(position, key, write)


def _targets_of(request: Any) -> tuple[list[bytes], list[Any]]:
    """Return the keys that a request of `fill_shards` names, and the messages with its ranges."""
    if isinstance(request, kv_pb2.DeletePrefixRequest):
        return [], [kv_pb2.RangeRequest(prefix=request.prefix)]
    if not isinstance(request, kv_pb2.TxnRequest):
        key: bytes = getattr(request, "key", b"")
        return ([key], []) if key else ([], [request])
    keys = [compare.key for compare in request.compare]
    ranges = []
    for operation in (*request.then, *request.otherwise):
        kind = operation.WhichOneof("operation") or "get"
        if kind == "range":
            ranges.append(operation.range)
        else:
            keys.append(getattr(operation, kind).key)
    return list(dict.fromkeys(keys)), ranges


def _keys_in(ranges: list[Any], candidates: dict[bytes, tuple[int, int]]) -> list[bytes]:
    found: dict[bytes, None] = {}
    for bounds in ranges:
        prefix: bytes = bounds.prefix
        start: bytes = bounds.start
        end: bytes = bounds.end
        for key in candidates:
            if key.startswith(prefix) and start <= key and (not end or key < end):
                found[key] = None
    return list(found)


class ClientSeen:
    """All that one client has written and read. Its eventual writes are ordered after that (invariant 11).

    Unlike a session, it makes only strong requests wait, and only for the client's own writes of their keys.
    It starts again by itself when the cluster is restored.

    Args:
        mutex: Guards the state against other threads.
        inherited: The object of the parent process, whose mutex a forked child cannot use.
    """

    def __init__(self, mutex: Any, inherited: ClientSeen | None = None) -> None:
        self._mutex = mutex
        self.has_pending: bool = inherited is not None and inherited.has_pending
        """True once the client has seen a pending write. Until then, strong writes need no `seen`."""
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
                    seen.node(served.node).on_written(request.key, sequence, served)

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

    def fill(self, position: kv_pb2.SessionPosition, shard: int, key: bytes | None = None) -> None:
        """Set the field `seen` of a write to the shard. It names the client's pending writes of `key`."""
        with self._mutex:
            seen = self._shards.get(shard)
            if seen is not None:
                position.CopyFrom(seen.message)
                if key is not None:
                    seen.add_awaited(position, key)

    def token_for(self, prefix: bytes) -> bytes:
        """Return a session token with which a read of the prefix sees all of the client's own writes."""
        token = kv_pb2.SessionToken()
        with self._mutex:
            for shard, seen in self._shards.items():
                position = token.positions.add(
                    shard=shard, generation=seen.generation, revision=seen.revision
                )
                for name, node in seen.nodes.items():
                    if writes := [write for key, write in node.own.items() if key.startswith(prefix)]:
                        incarnation, sequence = max(writes)
                        position.origins.add(node=name, incarnation=incarnation, sequence=sequence)
        return token.SerializeToString()

    def fill_get(self, request: kv_pb2.GetRequest, shard: int) -> None:
        """Let a strong get name the client's pending writes of its key."""
        key: bytes = request.key
        with self._mutex:
            seen = self._shards.get(shard)
            if seen is not None and seen.has_written(key):
                request.seen.CopyFrom(kv_pb2.SessionPosition(shard=shard, generation=seen.generation))
                seen.add_awaited(request.seen, key)

    def fill_shards(self, request: Any, is_write: bool) -> None:
        """Set the repeated field `seen` of a strong transaction, prefix deletion, range or watch.

        It names the client's pending writes of the request's keys and ranges. A write also gets a position
        for each other shard in which the client has seen a pending write.
        """
        keys, ranges = _targets_of(request)
        del request.seen[:]
        room = NAMED_IN_RANGES_MAX
        with self._mutex:
            for shard, seen in self._shards.items():
                written = [key for key in keys if seen.has_written(key)]
                scanned = [
                    (node, found) for node in seen.nodes.values() if (found := _keys_in(ranges, node.own))
                ]
                if not (written or scanned or (is_write and seen.nodes)):
                    continue
                position = request.seen.add(shard=shard, generation=seen.generation)
                if is_write:
                    position.CopyFrom(seen.message)
                for key in written:
                    seen.add_awaited(position, key)
                for node, found in scanned:
                    if len(found) > room:  # A node's writes enter the log in order.
                        node.add_awaited(position, b"", max([node.own[key] for key in found]))
                        continue
                    room -= len(found)
                    for key in found:
                        node.add_awaited(position, key, node.own[key])
