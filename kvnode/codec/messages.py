"""The messages that requests use often, as plain classes with fast codecs.

tools/codec.py generates this file from the protos, which document the fields. Do not edit it.

A field that can be absent is None if it is: a message, an `optional` field, or a member of a oneof. At most
one member of a oneof may be set. Enums are integers. `NAME_FIELD` is the number of a message field, for code
that embeds a message that is already encoded.
"""

from __future__ import annotations

from typing import Final

from librt.strings import BytesWriter

from kvapi.v1 import (
    etcd_pb2,
    failure_detection_pb2,
    keyspaces_pb2,
    kv_pb2,
    members_pb2,
    message_pb2,
    relay_pb2,
    replication_pb2,
    two_phase_commit_pb2,
)
from kvnode.codec import protobuf
from kvnode.codec.protobuf import Reader, UnusualEncoding


class TraceContext(protobuf.Message):
    """The message `kvapi.v1.TraceContext`."""

    __slots__ = ("traceparent",)

    def __init__(self, *, traceparent: str = "") -> None:
        self.traceparent = traceparent

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.traceparent:
            protobuf.write_text(out, 1, self.traceparent)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TraceContext:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TraceContext.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(message_pb2.TraceContext, data, parts_max)
        return TraceContext.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TraceContext:
        """Read the message that extends to the offset `end`."""
        decoded = TraceContext()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.traceparent = reader.text()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class Message(protobuf.Message):
    """The message `kvapi.v1.Message`."""

    __slots__ = (
        "cluster_id",
        "from_incarnation",
        "from_node",
        "from_uid",
        "history",
        "id",
        "map_epoch",
        "protocol_version",
        "rules_digest",
        "sent_at",
        "splits",
        "to_node",
        "trace",
        "type",
    )
    TRACE_FIELD: Final = 6

    def __init__(
        self,
        *,
        id: int = 0,
        from_node: str = "",
        to_node: str = "",
        type: int = 0,
        sent_at: int = 0,
        trace: TraceContext | None = None,
        cluster_id: str = "",
        protocol_version: int = 0,
        from_incarnation: int = 0,
        from_uid: str = "",
        history: int = 0,
        rules_digest: int = 0,
        splits: int = 0,
        map_epoch: int = 0,
    ) -> None:
        self.id = id
        self.from_node = from_node
        self.to_node = to_node
        self.type = type
        self.sent_at = sent_at
        self.trace = trace
        self.cluster_id = cluster_id
        self.protocol_version = protocol_version
        self.from_incarnation = from_incarnation
        self.from_uid = from_uid
        self.history = history
        self.rules_digest = rules_digest
        self.splits = splits
        self.map_epoch = map_epoch

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.id:
            protobuf.write_uint64(out, 1, self.id)
        if self.from_node:
            protobuf.write_text(out, 2, self.from_node)
        if self.to_node:
            protobuf.write_text(out, 3, self.to_node)
        if self.type:
            protobuf.write_int32(out, 4, self.type)
        if self.sent_at:
            protobuf.write_fixed64(out, 5, self.sent_at)
        if self.trace is not None:
            protobuf.write_blob(out, 6, self.trace.encode())
        if self.cluster_id:
            protobuf.write_text(out, 7, self.cluster_id)
        if self.protocol_version:
            protobuf.write_uint32(out, 8, self.protocol_version)
        if self.from_incarnation:
            protobuf.write_uint64(out, 9, self.from_incarnation)
        if self.from_uid:
            protobuf.write_text(out, 10, self.from_uid)
        if self.history:
            protobuf.write_fixed64(out, 11, self.history)
        if self.rules_digest:
            protobuf.write_uint32(out, 12, self.rules_digest)
        if self.splits:
            protobuf.write_uint32(out, 13, self.splits)
        if self.map_epoch:
            protobuf.write_uint64(out, 30, self.map_epoch)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> Message:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return Message.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(message_pb2.Message, data, parts_max)
        return Message.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> Message:
        """Read the message that extends to the offset `end`."""
        decoded = Message()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.id = reader.uint64()
            elif tag == 18:
                decoded.from_node = reader.text()
            elif tag == 26:
                decoded.to_node = reader.text()
            elif tag == 32:
                decoded.type = reader.int32()
            elif tag == 41:
                decoded.sent_at = reader.fixed64()
            elif tag == 50 and decoded.trace is None:
                decoded.trace = TraceContext.read(reader, reader.enter())
            elif tag == 58:
                decoded.cluster_id = reader.text()
            elif tag == 64:
                decoded.protocol_version = reader.uint32()
            elif tag == 72:
                decoded.from_incarnation = reader.uint64()
            elif tag == 82:
                decoded.from_uid = reader.text()
            elif tag == 89:
                decoded.history = reader.fixed64()
            elif tag == 96:
                decoded.rules_digest = reader.uint32()
            elif tag == 104:
                decoded.splits = reader.uint32()
            elif tag == 240:
                decoded.map_epoch = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ShardHeartbeat(protobuf.Message):
    """The message `kvapi.v1.ShardHeartbeat`."""

    __slots__ = (
        "acknowledged_term",
        "commit",
        "match",
        "needed_after",
        "quorum_age_ms",
        "shard",
        "term",
        "without_lease",
    )

    def __init__(
        self,
        *,
        shard: int = 0,
        term: int = 0,
        commit: int = 0,
        match: int = 0,
        quorum_age_ms: int = 0,
        without_lease: bool = False,
        needed_after: int = 0,
        acknowledged_term: int = 0,
    ) -> None:
        self.shard = shard
        self.term = term
        self.commit = commit
        self.match = match
        self.quorum_age_ms = quorum_age_ms
        self.without_lease = without_lease
        self.needed_after = needed_after
        self.acknowledged_term = acknowledged_term

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.shard:
            protobuf.write_uint32(out, 1, self.shard)
        if self.term:
            protobuf.write_uint64(out, 2, self.term)
        if self.commit:
            protobuf.write_uint64(out, 3, self.commit)
        if self.match:
            protobuf.write_uint64(out, 4, self.match)
        if self.quorum_age_ms:
            protobuf.write_uint64(out, 5, self.quorum_age_ms)
        if self.without_lease:
            protobuf.write_boolean(out, 6, self.without_lease)
        if self.needed_after:
            protobuf.write_uint64(out, 7, self.needed_after)
        if self.acknowledged_term:
            protobuf.write_uint64(out, 8, self.acknowledged_term)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ShardHeartbeat:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ShardHeartbeat.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(failure_detection_pb2.ShardHeartbeat, data, parts_max)
        return ShardHeartbeat.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ShardHeartbeat:
        """Read the message that extends to the offset `end`."""
        decoded = ShardHeartbeat()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.shard = reader.uint32()
            elif tag == 16:
                decoded.term = reader.uint64()
            elif tag == 24:
                decoded.commit = reader.uint64()
            elif tag == 32:
                decoded.match = reader.uint64()
            elif tag == 40:
                decoded.quorum_age_ms = reader.uint64()
            elif tag == 48:
                decoded.without_lease = reader.boolean()
            elif tag == 56:
                decoded.needed_after = reader.uint64()
            elif tag == 64:
                decoded.acknowledged_term = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class HeartbeatRequest(protobuf.Message):
    """The message `kvapi.v1.HeartbeatRequest`."""

    __slots__ = (
        "accepted_incarnation",
        "address",
        "avoids_leading",
        "broken_links",
        "called_address",
        "echo",
        "failing_peers",
        "leads",
        "lives",
        "message",
        "progress",
        "recently_broken_links",
        "round",
        "state",
    )
    MESSAGE_FIELD: Final = 1
    LEADS_FIELD: Final = 3
    PROGRESS_FIELD: Final = 5

    def __init__(
        self,
        *,
        message: Message | None = None,
        round: int = 0,
        leads: list[ShardHeartbeat] | None = None,
        echo: int = 0,
        progress: failure_detection_pb2.Progress | None = None,
        state: int = 0,
        lives: list[int] | None = None,
        address: str = "",
        called_address: str = "",
        avoids_leading: bool = False,
        failing_peers: list[str] | None = None,
        broken_links: int = 0,
        recently_broken_links: int = 0,
        accepted_incarnation: int = 0,
    ) -> None:
        self.message = message
        self.round = round
        self.leads: list[ShardHeartbeat] = [] if leads is None else leads
        self.echo = echo
        self.progress = progress
        self.state = state
        self.lives: list[int] = [] if lives is None else lives
        self.address = address
        self.called_address = called_address
        self.avoids_leading = avoids_leading
        self.failing_peers: list[str] = [] if failing_peers is None else failing_peers
        self.broken_links = broken_links
        self.recently_broken_links = recently_broken_links
        self.accepted_incarnation = accepted_incarnation

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.round:
            protobuf.write_uint64(out, 2, self.round)
        for leads_item in self.leads:
            protobuf.write_blob(out, 3, leads_item.encode())
        if self.echo:
            protobuf.write_uint64(out, 4, self.echo)
        if self.progress is not None:
            protobuf.write_blob(out, 5, self.progress.SerializeToString())
        if self.state:
            protobuf.write_int32(out, 6, self.state)
        protobuf.write_packed_fixed64(out, 7, self.lives)
        if self.address:
            protobuf.write_text(out, 12, self.address)
        if self.called_address:
            protobuf.write_text(out, 13, self.called_address)
        if self.avoids_leading:
            protobuf.write_boolean(out, 14, self.avoids_leading)
        for failing_peers_item in self.failing_peers:
            protobuf.write_text(out, 15, failing_peers_item)
        if self.broken_links:
            protobuf.write_uint32(out, 16, self.broken_links)
        if self.recently_broken_links:
            protobuf.write_uint32(out, 17, self.recently_broken_links)
        if self.accepted_incarnation:
            protobuf.write_uint64(out, 18, self.accepted_incarnation)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> HeartbeatRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return HeartbeatRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(failure_detection_pb2.HeartbeatRequest, data, parts_max)
        return HeartbeatRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> HeartbeatRequest:
        """Read the message that extends to the offset `end`."""
        decoded = HeartbeatRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.round = reader.uint64()
            elif tag == 26:
                decoded.leads.append(ShardHeartbeat.read(reader, reader.enter()))
            elif tag == 32:
                decoded.echo = reader.uint64()
            elif tag == 42 and decoded.progress is None:
                decoded.progress = failure_detection_pb2.Progress.FromString(reader.blob())
            elif tag == 48:
                decoded.state = reader.int32()
            elif tag == 58:
                reader.packed_fixed64(decoded.lives)
            elif tag == 98:
                decoded.address = reader.text()
            elif tag == 106:
                decoded.called_address = reader.text()
            elif tag == 112:
                decoded.avoids_leading = reader.boolean()
            elif tag == 122:
                reader.count_part()
                decoded.failing_peers.append(reader.text())
            elif tag == 128:
                decoded.broken_links = reader.uint32()
            elif tag == 136:
                decoded.recently_broken_links = reader.uint32()
            elif tag == 144:
                decoded.accepted_incarnation = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ShardAck(protobuf.Message):
    """The message `kvapi.v1.ShardAck`."""

    __slots__ = ("accepted", "has_lost_log", "shard", "term")

    def __init__(
        self, *, shard: int = 0, term: int = 0, accepted: bool = False, has_lost_log: bool = False
    ) -> None:
        self.shard = shard
        self.term = term
        self.accepted = accepted
        self.has_lost_log = has_lost_log

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.shard:
            protobuf.write_uint32(out, 1, self.shard)
        if self.term:
            protobuf.write_uint64(out, 2, self.term)
        if self.accepted:
            protobuf.write_boolean(out, 3, self.accepted)
        if self.has_lost_log:
            protobuf.write_boolean(out, 4, self.has_lost_log)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ShardAck:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ShardAck.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(failure_detection_pb2.ShardAck, data, parts_max)
        return ShardAck.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ShardAck:
        """Read the message that extends to the offset `end`."""
        decoded = ShardAck()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.shard = reader.uint32()
            elif tag == 16:
                decoded.term = reader.uint64()
            elif tag == 24:
                decoded.accepted = reader.boolean()
            elif tag == 32:
                decoded.has_lost_log = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class HeartbeatResponse(protobuf.Message):
    """The message `kvapi.v1.HeartbeatResponse`."""

    __slots__ = (
        "accepted_incarnation",
        "acks",
        "address",
        "callable_instead",
        "link_broken",
        "link_recently_broken",
        "lives",
        "map",
        "message",
        "progress",
        "reached_peers",
        "round",
        "stamp",
        "state",
    )
    MESSAGE_FIELD: Final = 1
    ACKS_FIELD: Final = 3
    PROGRESS_FIELD: Final = 5
    MAP_FIELD: Final = 30

    def __init__(
        self,
        *,
        message: Message | None = None,
        round: int = 0,
        acks: list[ShardAck] | None = None,
        stamp: int = 0,
        progress: failure_detection_pb2.Progress | None = None,
        state: int = 0,
        lives: list[int] | None = None,
        address: str = "",
        callable_instead: list[str] | None = None,
        reached_peers: list[str] | None = None,
        link_broken: bool = False,
        link_recently_broken: bool = False,
        accepted_incarnation: int = 0,
        map: members_pb2.ClusterMap | None = None,
    ) -> None:
        self.message = message
        self.round = round
        self.acks: list[ShardAck] = [] if acks is None else acks
        self.stamp = stamp
        self.progress = progress
        self.state = state
        self.lives: list[int] = [] if lives is None else lives
        self.address = address
        self.callable_instead: list[str] = [] if callable_instead is None else callable_instead
        self.reached_peers: list[str] = [] if reached_peers is None else reached_peers
        self.link_broken = link_broken
        self.link_recently_broken = link_recently_broken
        self.accepted_incarnation = accepted_incarnation
        self.map = map

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.round:
            protobuf.write_uint64(out, 2, self.round)
        for acks_item in self.acks:
            protobuf.write_blob(out, 3, acks_item.encode())
        if self.stamp:
            protobuf.write_uint64(out, 4, self.stamp)
        if self.progress is not None:
            protobuf.write_blob(out, 5, self.progress.SerializeToString())
        if self.state:
            protobuf.write_int32(out, 6, self.state)
        protobuf.write_packed_fixed64(out, 7, self.lives)
        if self.address:
            protobuf.write_text(out, 12, self.address)
        for callable_instead_item in self.callable_instead:
            protobuf.write_text(out, 13, callable_instead_item)
        for reached_peers_item in self.reached_peers:
            protobuf.write_text(out, 14, reached_peers_item)
        if self.link_broken:
            protobuf.write_boolean(out, 15, self.link_broken)
        if self.link_recently_broken:
            protobuf.write_boolean(out, 16, self.link_recently_broken)
        if self.accepted_incarnation:
            protobuf.write_uint64(out, 18, self.accepted_incarnation)
        if self.map is not None:
            protobuf.write_blob(out, 30, self.map.SerializeToString())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> HeartbeatResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return HeartbeatResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(failure_detection_pb2.HeartbeatResponse, data, parts_max)
        return HeartbeatResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> HeartbeatResponse:
        """Read the message that extends to the offset `end`."""
        decoded = HeartbeatResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.round = reader.uint64()
            elif tag == 26:
                decoded.acks.append(ShardAck.read(reader, reader.enter()))
            elif tag == 32:
                decoded.stamp = reader.uint64()
            elif tag == 42 and decoded.progress is None:
                decoded.progress = failure_detection_pb2.Progress.FromString(reader.blob())
            elif tag == 48:
                decoded.state = reader.int32()
            elif tag == 58:
                reader.packed_fixed64(decoded.lives)
            elif tag == 98:
                decoded.address = reader.text()
            elif tag == 106:
                reader.count_part()
                decoded.callable_instead.append(reader.text())
            elif tag == 114:
                reader.count_part()
                decoded.reached_peers.append(reader.text())
            elif tag == 120:
                decoded.link_broken = reader.boolean()
            elif tag == 128:
                decoded.link_recently_broken = reader.boolean()
            elif tag == 144:
                decoded.accepted_incarnation = reader.uint64()
            elif tag == 242 and decoded.map is None:
                decoded.map = members_pb2.ClusterMap.FromString(reader.blob())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdResponseHeader(protobuf.Message):
    """The message `kvapi.v1.EtcdResponseHeader`."""

    __slots__ = ("cluster_id", "member_id", "raft_term", "revision")

    def __init__(
        self, *, cluster_id: int = 0, member_id: int = 0, revision: int = 0, raft_term: int = 0
    ) -> None:
        self.cluster_id = cluster_id
        self.member_id = member_id
        self.revision = revision
        self.raft_term = raft_term

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.cluster_id:
            protobuf.write_uint64(out, 1, self.cluster_id)
        if self.member_id:
            protobuf.write_uint64(out, 2, self.member_id)
        if self.revision:
            protobuf.write_int64(out, 3, self.revision)
        if self.raft_term:
            protobuf.write_uint64(out, 4, self.raft_term)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdResponseHeader:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdResponseHeader.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdResponseHeader, data, parts_max)
        return EtcdResponseHeader.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdResponseHeader:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdResponseHeader()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.cluster_id = reader.uint64()
            elif tag == 16:
                decoded.member_id = reader.uint64()
            elif tag == 24:
                decoded.revision = reader.int64()
            elif tag == 32:
                decoded.raft_term = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdKeyValue(protobuf.Message):
    """The message `kvapi.v1.EtcdKeyValue`."""

    __slots__ = ("create_revision", "key", "lease", "mod_revision", "value", "version")

    def __init__(
        self,
        *,
        key: bytes = b"",
        create_revision: int = 0,
        mod_revision: int = 0,
        version: int = 0,
        value: bytes = b"",
        lease: int = 0,
    ) -> None:
        self.key = key
        self.create_revision = create_revision
        self.mod_revision = mod_revision
        self.version = version
        self.value = value
        self.lease = lease

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if self.create_revision:
            protobuf.write_int64(out, 2, self.create_revision)
        if self.mod_revision:
            protobuf.write_int64(out, 3, self.mod_revision)
        if self.version:
            protobuf.write_int64(out, 4, self.version)
        if len(self.value):
            protobuf.write_blob(out, 5, self.value)
        if self.lease:
            protobuf.write_int64(out, 6, self.lease)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdKeyValue:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdKeyValue.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdKeyValue, data, parts_max)
        return EtcdKeyValue.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdKeyValue:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdKeyValue()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 16:
                decoded.create_revision = reader.int64()
            elif tag == 24:
                decoded.mod_revision = reader.int64()
            elif tag == 32:
                decoded.version = reader.int64()
            elif tag == 42:
                decoded.value = reader.blob()
            elif tag == 48:
                decoded.lease = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdRangeResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdRangeResponse`."""

    __slots__ = ("count", "header", "kvs", "more")
    HEADER_FIELD: Final = 1
    KVS_FIELD: Final = 2

    def __init__(
        self,
        *,
        header: EtcdResponseHeader | None = None,
        kvs: list[EtcdKeyValue] | None = None,
        more: bool = False,
        count: int = 0,
    ) -> None:
        self.header = header
        self.kvs: list[EtcdKeyValue] = [] if kvs is None else kvs
        self.more = more
        self.count = count

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        for kvs_item in self.kvs:
            protobuf.write_blob(out, 2, kvs_item.encode())
        if self.more:
            protobuf.write_boolean(out, 3, self.more)
        if self.count:
            protobuf.write_int64(out, 4, self.count)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdRangeResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdRangeResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdRangeResponse, data, parts_max)
        return EtcdRangeResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdRangeResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdRangeResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 18:
                decoded.kvs.append(EtcdKeyValue.read(reader, reader.enter()))
            elif tag == 24:
                decoded.more = reader.boolean()
            elif tag == 32:
                decoded.count = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdPutResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdPutResponse`."""

    __slots__ = ("header", "prev_kv")
    HEADER_FIELD: Final = 1
    PREV_KV_FIELD: Final = 2

    def __init__(
        self, *, header: EtcdResponseHeader | None = None, prev_kv: EtcdKeyValue | None = None
    ) -> None:
        self.header = header
        self.prev_kv = prev_kv

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        if self.prev_kv is not None:
            protobuf.write_blob(out, 2, self.prev_kv.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdPutResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdPutResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdPutResponse, data, parts_max)
        return EtcdPutResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdPutResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdPutResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 18 and decoded.prev_kv is None:
                decoded.prev_kv = EtcdKeyValue.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdDeleteRangeResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdDeleteRangeResponse`."""

    __slots__ = ("deleted", "header", "prev_kvs")
    HEADER_FIELD: Final = 1
    PREV_KVS_FIELD: Final = 3

    def __init__(
        self,
        *,
        header: EtcdResponseHeader | None = None,
        deleted: int = 0,
        prev_kvs: list[EtcdKeyValue] | None = None,
    ) -> None:
        self.header = header
        self.deleted = deleted
        self.prev_kvs: list[EtcdKeyValue] = [] if prev_kvs is None else prev_kvs

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        if self.deleted:
            protobuf.write_int64(out, 2, self.deleted)
        for prev_kvs_item in self.prev_kvs:
            protobuf.write_blob(out, 3, prev_kvs_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdDeleteRangeResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdDeleteRangeResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdDeleteRangeResponse, data, parts_max)
        return EtcdDeleteRangeResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdDeleteRangeResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdDeleteRangeResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 16:
                decoded.deleted = reader.int64()
            elif tag == 26:
                decoded.prev_kvs.append(EtcdKeyValue.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdResponseOp(protobuf.Message):
    """The message `kvapi.v1.EtcdResponseOp`."""

    __slots__ = ("response_delete_range", "response_put", "response_range", "response_txn")
    RESPONSE_RANGE_FIELD: Final = 1
    RESPONSE_PUT_FIELD: Final = 2
    RESPONSE_DELETE_RANGE_FIELD: Final = 3
    RESPONSE_TXN_FIELD: Final = 4

    def __init__(
        self,
        *,
        response_range: EtcdRangeResponse | None = None,
        response_put: EtcdPutResponse | None = None,
        response_delete_range: EtcdDeleteRangeResponse | None = None,
        response_txn: EtcdTxnResponse | None = None,
    ) -> None:
        self.response_range = response_range
        self.response_put = response_put
        self.response_delete_range = response_delete_range
        self.response_txn = response_txn

    @property
    def which_response(self) -> str:
        """The name of the member of the oneof `response` that is set, or an empty string."""
        if self.response_range is not None:
            return "response_range"
        if self.response_put is not None:
            return "response_put"
        if self.response_delete_range is not None:
            return "response_delete_range"
        if self.response_txn is not None:
            return "response_txn"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.response_range is not None:
            protobuf.write_blob(out, 1, self.response_range.encode())
        if self.response_put is not None:
            protobuf.write_blob(out, 2, self.response_put.encode())
        if self.response_delete_range is not None:
            protobuf.write_blob(out, 3, self.response_delete_range.encode())
        if self.response_txn is not None:
            protobuf.write_blob(out, 4, self.response_txn.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdResponseOp:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdResponseOp.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdResponseOp, data, parts_max)
        return EtcdResponseOp.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdResponseOp:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdResponseOp()
        has_response = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and not has_response:
                has_response = True
                decoded.response_range = EtcdRangeResponse.read(reader, reader.enter())
            elif tag == 18 and not has_response:
                has_response = True
                decoded.response_put = EtcdPutResponse.read(reader, reader.enter())
            elif tag == 26 and not has_response:
                has_response = True
                decoded.response_delete_range = EtcdDeleteRangeResponse.read(reader, reader.enter())
            elif tag == 34 and not has_response:
                has_response = True
                decoded.response_txn = EtcdTxnResponse.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdTxnResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdTxnResponse`."""

    __slots__ = ("header", "responses", "succeeded")
    HEADER_FIELD: Final = 1
    RESPONSES_FIELD: Final = 3

    def __init__(
        self,
        *,
        header: EtcdResponseHeader | None = None,
        succeeded: bool = False,
        responses: list[EtcdResponseOp] | None = None,
    ) -> None:
        self.header = header
        self.succeeded = succeeded
        self.responses: list[EtcdResponseOp] = [] if responses is None else responses

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        if self.succeeded:
            protobuf.write_boolean(out, 2, self.succeeded)
        for responses_item in self.responses:
            protobuf.write_blob(out, 3, responses_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdTxnResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdTxnResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdTxnResponse, data, parts_max)
        return EtcdTxnResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdTxnResponse:
        """Read the message that extends to the offset `end`."""
        reader.nest(1)
        decoded = EtcdTxnResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 16:
                decoded.succeeded = reader.boolean()
            elif tag == 26:
                decoded.responses.append(EtcdResponseOp.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        reader.nest(-1)
        return decoded


class EtcdLeaseResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdLeaseResponse`."""

    __slots__ = ("ID", "TTL", "header")
    HEADER_FIELD: Final = 1

    def __init__(self, *, header: EtcdResponseHeader | None = None, ID: int = 0, TTL: int = 0) -> None:
        self.header = header
        self.ID = ID
        self.TTL = TTL

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        if self.ID:
            protobuf.write_int64(out, 2, self.ID)
        if self.TTL:
            protobuf.write_int64(out, 3, self.TTL)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdLeaseResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdLeaseResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdLeaseResponse, data, parts_max)
        return EtcdLeaseResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdLeaseResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdLeaseResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 16:
                decoded.ID = reader.int64()
            elif tag == 24:
                decoded.TTL = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdLeaseTimeToLiveResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdLeaseTimeToLiveResponse`."""

    __slots__ = ("ID", "TTL", "grantedTTL", "header", "keys")
    HEADER_FIELD: Final = 1

    def __init__(
        self,
        *,
        header: EtcdResponseHeader | None = None,
        ID: int = 0,
        TTL: int = 0,
        grantedTTL: int = 0,
        keys: list[bytes] | None = None,
    ) -> None:
        self.header = header
        self.ID = ID
        self.TTL = TTL
        self.grantedTTL = grantedTTL
        self.keys: list[bytes] = [] if keys is None else keys

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        if self.ID:
            protobuf.write_int64(out, 2, self.ID)
        if self.TTL:
            protobuf.write_int64(out, 3, self.TTL)
        if self.grantedTTL:
            protobuf.write_int64(out, 4, self.grantedTTL)
        for keys_item in self.keys:
            protobuf.write_blob(out, 5, keys_item)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdLeaseTimeToLiveResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdLeaseTimeToLiveResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdLeaseTimeToLiveResponse, data, parts_max)
        return EtcdLeaseTimeToLiveResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdLeaseTimeToLiveResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdLeaseTimeToLiveResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 16:
                decoded.ID = reader.int64()
            elif tag == 24:
                decoded.TTL = reader.int64()
            elif tag == 32:
                decoded.grantedTTL = reader.int64()
            elif tag == 42:
                reader.count_part()
                decoded.keys.append(reader.blob())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdLeaseRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdLeaseRequest`."""

    __slots__ = ("ID",)

    def __init__(self, *, ID: int = 0) -> None:
        self.ID = ID

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.ID:
            protobuf.write_int64(out, 1, self.ID)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdLeaseRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdLeaseRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdLeaseRequest, data, parts_max)
        return EtcdLeaseRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdLeaseRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdLeaseRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.ID = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdLeaseLeasesResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdLeaseLeasesResponse`."""

    __slots__ = ("header", "leases")
    HEADER_FIELD: Final = 1
    LEASES_FIELD: Final = 2

    def __init__(
        self, *, header: EtcdResponseHeader | None = None, leases: list[EtcdLeaseRequest] | None = None
    ) -> None:
        self.header = header
        self.leases: list[EtcdLeaseRequest] = [] if leases is None else leases

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        for leases_item in self.leases:
            protobuf.write_blob(out, 2, leases_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdLeaseLeasesResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdLeaseLeasesResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdLeaseLeasesResponse, data, parts_max)
        return EtcdLeaseLeasesResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdLeaseLeasesResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdLeaseLeasesResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 18:
                decoded.leases.append(EtcdLeaseRequest.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdHashResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdHashResponse`."""

    __slots__ = ("compact_revision", "hash", "hash_revision", "header")
    HEADER_FIELD: Final = 1

    def __init__(
        self,
        *,
        header: EtcdResponseHeader | None = None,
        hash: int = 0,
        compact_revision: int = 0,
        hash_revision: int = 0,
    ) -> None:
        self.header = header
        self.hash = hash
        self.compact_revision = compact_revision
        self.hash_revision = hash_revision

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        if self.hash:
            protobuf.write_uint32(out, 2, self.hash)
        if self.compact_revision:
            protobuf.write_int64(out, 3, self.compact_revision)
        if self.hash_revision:
            protobuf.write_int64(out, 4, self.hash_revision)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdHashResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdHashResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdHashResponse, data, parts_max)
        return EtcdHashResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdHashResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdHashResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 16:
                decoded.hash = reader.uint32()
            elif tag == 24:
                decoded.compact_revision = reader.int64()
            elif tag == 32:
                decoded.hash_revision = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdEvent(protobuf.Message):
    """The message `kvapi.v1.EtcdEvent`."""

    __slots__ = ("kv", "prev_kv", "type")
    KV_FIELD: Final = 2
    PREV_KV_FIELD: Final = 3

    def __init__(
        self, *, type: int = 0, kv: EtcdKeyValue | None = None, prev_kv: EtcdKeyValue | None = None
    ) -> None:
        self.type = type
        self.kv = kv
        self.prev_kv = prev_kv

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.type:
            protobuf.write_int32(out, 1, self.type)
        if self.kv is not None:
            protobuf.write_blob(out, 2, self.kv.encode())
        if self.prev_kv is not None:
            protobuf.write_blob(out, 3, self.prev_kv.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdEvent:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdEvent.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdEvent, data, parts_max)
        return EtcdEvent.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdEvent:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdEvent()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.type = reader.int32()
            elif tag == 18 and decoded.kv is None:
                decoded.kv = EtcdKeyValue.read(reader, reader.enter())
            elif tag == 26 and decoded.prev_kv is None:
                decoded.prev_kv = EtcdKeyValue.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdWatchResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdWatchResponse`."""

    __slots__ = (
        "cancel_reason",
        "canceled",
        "compact_revision",
        "created",
        "events",
        "fragment",
        "header",
        "watch_id",
    )
    HEADER_FIELD: Final = 1
    EVENTS_FIELD: Final = 11

    def __init__(
        self,
        *,
        header: EtcdResponseHeader | None = None,
        watch_id: int = 0,
        created: bool = False,
        canceled: bool = False,
        compact_revision: int = 0,
        cancel_reason: str = "",
        fragment: bool = False,
        events: list[EtcdEvent] | None = None,
    ) -> None:
        self.header = header
        self.watch_id = watch_id
        self.created = created
        self.canceled = canceled
        self.compact_revision = compact_revision
        self.cancel_reason = cancel_reason
        self.fragment = fragment
        self.events: list[EtcdEvent] = [] if events is None else events

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        if self.watch_id:
            protobuf.write_int64(out, 2, self.watch_id)
        if self.created:
            protobuf.write_boolean(out, 3, self.created)
        if self.canceled:
            protobuf.write_boolean(out, 4, self.canceled)
        if self.compact_revision:
            protobuf.write_int64(out, 5, self.compact_revision)
        if self.cancel_reason:
            protobuf.write_text(out, 6, self.cancel_reason)
        if self.fragment:
            protobuf.write_boolean(out, 7, self.fragment)
        for events_item in self.events:
            protobuf.write_blob(out, 11, events_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdWatchResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdWatchResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdWatchResponse, data, parts_max)
        return EtcdWatchResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdWatchResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdWatchResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 16:
                decoded.watch_id = reader.int64()
            elif tag == 24:
                decoded.created = reader.boolean()
            elif tag == 32:
                decoded.canceled = reader.boolean()
            elif tag == 40:
                decoded.compact_revision = reader.int64()
            elif tag == 50:
                decoded.cancel_reason = reader.text()
            elif tag == 56:
                decoded.fragment = reader.boolean()
            elif tag == 90:
                decoded.events.append(EtcdEvent.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceRetention(protobuf.Message):
    """The message `kvapi.v1.KeyspaceRetention`."""

    __slots__ = ("age_ms", "revisions", "size_bytes_max")

    def __init__(self, *, age_ms: int = 0, revisions: int = 0, size_bytes_max: int = 0) -> None:
        self.age_ms = age_ms
        self.revisions = revisions
        self.size_bytes_max = size_bytes_max

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.age_ms:
            protobuf.write_uint64(out, 1, self.age_ms)
        if self.revisions:
            protobuf.write_uint64(out, 2, self.revisions)
        if self.size_bytes_max:
            protobuf.write_uint64(out, 3, self.size_bytes_max)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceRetention:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceRetention.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceRetention, data, parts_max)
        return KeyspaceRetention.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceRetention:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceRetention()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.age_ms = reader.uint64()
            elif tag == 16:
                decoded.revisions = reader.uint64()
            elif tag == 24:
                decoded.size_bytes_max = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceEndpoint(protobuf.Message):
    """The message `kvapi.v1.KeyspaceEndpoint`."""

    __slots__ = ("access", "node", "requires_certificate", "url")

    def __init__(
        self, *, node: str = "", url: str = "", access: str = "", requires_certificate: bool = False
    ) -> None:
        self.node = node
        self.url = url
        self.access = access
        self.requires_certificate = requires_certificate

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.node:
            protobuf.write_text(out, 1, self.node)
        if self.url:
            protobuf.write_text(out, 2, self.url)
        if self.access:
            protobuf.write_text(out, 35, self.access)
        if self.requires_certificate:
            protobuf.write_boolean(out, 36, self.requires_certificate)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceEndpoint:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceEndpoint.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceEndpoint, data, parts_max)
        return KeyspaceEndpoint.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceEndpoint:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceEndpoint()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.node = reader.text()
            elif tag == 18:
                decoded.url = reader.text()
            elif tag == 282:
                decoded.access = reader.text()
            elif tag == 288:
                decoded.requires_certificate = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceLimits(protobuf.Message):
    """The message `kvapi.v1.KeyspaceLimits`."""

    __slots__ = ("request_size_bytes_max", "txn_operations_max")

    def __init__(self, *, txn_operations_max: int = 0, request_size_bytes_max: int = 0) -> None:
        self.txn_operations_max = txn_operations_max
        self.request_size_bytes_max = request_size_bytes_max

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.txn_operations_max:
            protobuf.write_uint64(out, 1, self.txn_operations_max)
        if self.request_size_bytes_max:
            protobuf.write_uint64(out, 2, self.request_size_bytes_max)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceLimits:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceLimits.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceLimits, data, parts_max)
        return KeyspaceLimits.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceLimits:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceLimits()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.txn_operations_max = reader.uint64()
            elif tag == 16:
                decoded.request_size_bytes_max = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceInfo(protobuf.Message):
    """The message `kvapi.v1.KeyspaceInfo`."""

    __slots__ = (
        "compacted",
        "created",
        "dropped_up_to",
        "endpoints",
        "history_size_bytes",
        "keys",
        "name",
        "oldest_ordinal",
        "oldest_revision",
        "promoted_revision",
        "request_limits",
        "retention",
        "revision",
        "size_bytes",
        "skips_at_promotion",
        "state",
    )
    RETENTION_FIELD: Final = 3
    ENDPOINTS_FIELD: Final = 12
    REQUEST_LIMITS_FIELD: Final = 50

    def __init__(
        self,
        *,
        name: str = "",
        state: int = 0,
        retention: KeyspaceRetention | None = None,
        created: int = 0,
        revision: int = 0,
        compacted: int = 0,
        oldest_revision: int = 0,
        oldest_ordinal: int = 0,
        keys: int = 0,
        size_bytes: int = 0,
        history_size_bytes: int = 0,
        endpoints: list[KeyspaceEndpoint] | None = None,
        dropped_up_to: bytes = b"",
        skips_at_promotion: bool = False,
        request_limits: KeyspaceLimits | None = None,
        promoted_revision: int = 0,
    ) -> None:
        self.name = name
        self.state = state
        self.retention = retention
        self.created = created
        self.revision = revision
        self.compacted = compacted
        self.oldest_revision = oldest_revision
        self.oldest_ordinal = oldest_ordinal
        self.keys = keys
        self.size_bytes = size_bytes
        self.history_size_bytes = history_size_bytes
        self.endpoints: list[KeyspaceEndpoint] = [] if endpoints is None else endpoints
        self.dropped_up_to = dropped_up_to
        self.skips_at_promotion = skips_at_promotion
        self.request_limits = request_limits
        self.promoted_revision = promoted_revision

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.name:
            protobuf.write_text(out, 1, self.name)
        if self.state:
            protobuf.write_int32(out, 2, self.state)
        if self.retention is not None:
            protobuf.write_blob(out, 3, self.retention.encode())
        if self.created:
            protobuf.write_fixed64(out, 4, self.created)
        if self.revision:
            protobuf.write_int64(out, 5, self.revision)
        if self.compacted:
            protobuf.write_int64(out, 6, self.compacted)
        if self.oldest_revision:
            protobuf.write_int64(out, 7, self.oldest_revision)
        if self.oldest_ordinal:
            protobuf.write_uint64(out, 8, self.oldest_ordinal)
        if self.keys:
            protobuf.write_uint64(out, 9, self.keys)
        if self.size_bytes:
            protobuf.write_uint64(out, 10, self.size_bytes)
        if self.history_size_bytes:
            protobuf.write_uint64(out, 11, self.history_size_bytes)
        for endpoints_item in self.endpoints:
            protobuf.write_blob(out, 12, endpoints_item.encode())
        if len(self.dropped_up_to):
            protobuf.write_blob(out, 13, self.dropped_up_to)
        if self.skips_at_promotion:
            protobuf.write_boolean(out, 20, self.skips_at_promotion)
        if self.request_limits is not None:
            protobuf.write_blob(out, 50, self.request_limits.encode())
        if self.promoted_revision:
            protobuf.write_int64(out, 51, self.promoted_revision)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceInfo:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceInfo.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceInfo, data, parts_max)
        return KeyspaceInfo.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceInfo:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceInfo()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.name = reader.text()
            elif tag == 16:
                decoded.state = reader.int32()
            elif tag == 26 and decoded.retention is None:
                decoded.retention = KeyspaceRetention.read(reader, reader.enter())
            elif tag == 33:
                decoded.created = reader.fixed64()
            elif tag == 40:
                decoded.revision = reader.int64()
            elif tag == 48:
                decoded.compacted = reader.int64()
            elif tag == 56:
                decoded.oldest_revision = reader.int64()
            elif tag == 64:
                decoded.oldest_ordinal = reader.uint64()
            elif tag == 72:
                decoded.keys = reader.uint64()
            elif tag == 80:
                decoded.size_bytes = reader.uint64()
            elif tag == 88:
                decoded.history_size_bytes = reader.uint64()
            elif tag == 98:
                decoded.endpoints.append(KeyspaceEndpoint.read(reader, reader.enter()))
            elif tag == 106:
                decoded.dropped_up_to = reader.blob()
            elif tag == 160:
                decoded.skips_at_promotion = reader.boolean()
            elif tag == 402 and decoded.request_limits is None:
                decoded.request_limits = KeyspaceLimits.read(reader, reader.enter())
            elif tag == 408:
                decoded.promoted_revision = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceStatus(protobuf.Message):
    """The message `kvapi.v1.KeyspaceStatus`."""

    __slots__ = ("applied_index", "commit_index", "header", "info", "is_full", "leader", "shard")
    HEADER_FIELD: Final = 1
    INFO_FIELD: Final = 2

    def __init__(
        self,
        *,
        header: EtcdResponseHeader | None = None,
        info: KeyspaceInfo | None = None,
        shard: int = 0,
        leader: str = "",
        commit_index: int = 0,
        applied_index: int = 0,
        is_full: bool = False,
    ) -> None:
        self.header = header
        self.info = info
        self.shard = shard
        self.leader = leader
        self.commit_index = commit_index
        self.applied_index = applied_index
        self.is_full = is_full

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        if self.info is not None:
            protobuf.write_blob(out, 2, self.info.encode())
        if self.shard:
            protobuf.write_uint32(out, 3, self.shard)
        if self.leader:
            protobuf.write_text(out, 4, self.leader)
        if self.commit_index:
            protobuf.write_uint64(out, 5, self.commit_index)
        if self.applied_index:
            protobuf.write_uint64(out, 6, self.applied_index)
        if self.is_full:
            protobuf.write_boolean(out, 7, self.is_full)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceStatus:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceStatus.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceStatus, data, parts_max)
        return KeyspaceStatus.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceStatus:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceStatus()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            elif tag == 18 and decoded.info is None:
                decoded.info = KeyspaceInfo.read(reader, reader.enter())
            elif tag == 24:
                decoded.shard = reader.uint32()
            elif tag == 34:
                decoded.leader = reader.text()
            elif tag == 40:
                decoded.commit_index = reader.uint64()
            elif tag == 48:
                decoded.applied_index = reader.uint64()
            elif tag == 56:
                decoded.is_full = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceList(protobuf.Message):
    """The message `kvapi.v1.KeyspaceList`."""

    __slots__ = ("keyspaces",)
    KEYSPACES_FIELD: Final = 1

    def __init__(self, *, keyspaces: list[KeyspaceStatus] | None = None) -> None:
        self.keyspaces: list[KeyspaceStatus] = [] if keyspaces is None else keyspaces

    def encode(self) -> bytes:
        out = BytesWriter()
        for keyspaces_item in self.keyspaces:
            protobuf.write_blob(out, 1, keyspaces_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceList:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceList.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceList, data, parts_max)
        return KeyspaceList.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceList:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceList()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.keyspaces.append(KeyspaceStatus.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdHeaderResponse(protobuf.Message):
    """The message `kvapi.v1.EtcdHeaderResponse`."""

    __slots__ = ("header",)
    HEADER_FIELD: Final = 1

    def __init__(self, *, header: EtcdResponseHeader | None = None) -> None:
        self.header = header

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.header is not None:
            protobuf.write_blob(out, 1, self.header.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdHeaderResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdHeaderResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdHeaderResponse, data, parts_max)
        return EtcdHeaderResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdHeaderResponse:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdHeaderResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.header is None:
                decoded.header = EtcdResponseHeader.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceResponse(protobuf.Message):
    """The message `kvapi.v1.KeyspaceResponse`."""

    __slots__ = (
        "changes",
        "delete_range",
        "done",
        "hash",
        "keyspaces",
        "lease",
        "lease_leases",
        "lease_time_to_live",
        "put",
        "range",
        "status",
        "txn",
    )
    RANGE_FIELD: Final = 1
    PUT_FIELD: Final = 2
    DELETE_RANGE_FIELD: Final = 3
    TXN_FIELD: Final = 4
    LEASE_FIELD: Final = 5
    LEASE_TIME_TO_LIVE_FIELD: Final = 6
    LEASE_LEASES_FIELD: Final = 7
    HASH_FIELD: Final = 8
    CHANGES_FIELD: Final = 9
    STATUS_FIELD: Final = 10
    KEYSPACES_FIELD: Final = 11
    DONE_FIELD: Final = 12

    def __init__(
        self,
        *,
        range: EtcdRangeResponse | None = None,
        put: EtcdPutResponse | None = None,
        delete_range: EtcdDeleteRangeResponse | None = None,
        txn: EtcdTxnResponse | None = None,
        lease: EtcdLeaseResponse | None = None,
        lease_time_to_live: EtcdLeaseTimeToLiveResponse | None = None,
        lease_leases: EtcdLeaseLeasesResponse | None = None,
        hash: EtcdHashResponse | None = None,
        changes: EtcdWatchResponse | None = None,
        status: KeyspaceStatus | None = None,
        keyspaces: KeyspaceList | None = None,
        done: EtcdHeaderResponse | None = None,
    ) -> None:
        self.range = range
        self.put = put
        self.delete_range = delete_range
        self.txn = txn
        self.lease = lease
        self.lease_time_to_live = lease_time_to_live
        self.lease_leases = lease_leases
        self.hash = hash
        self.changes = changes
        self.status = status
        self.keyspaces = keyspaces
        self.done = done

    @property
    def which_result(self) -> str:
        """The name of the member of the oneof `result` that is set, or an empty string."""
        if self.range is not None:
            return "range"
        if self.put is not None:
            return "put"
        if self.delete_range is not None:
            return "delete_range"
        if self.txn is not None:
            return "txn"
        if self.lease is not None:
            return "lease"
        if self.lease_time_to_live is not None:
            return "lease_time_to_live"
        if self.lease_leases is not None:
            return "lease_leases"
        if self.hash is not None:
            return "hash"
        if self.changes is not None:
            return "changes"
        if self.status is not None:
            return "status"
        if self.keyspaces is not None:
            return "keyspaces"
        if self.done is not None:
            return "done"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.range is not None:
            protobuf.write_blob(out, 1, self.range.encode())
        if self.put is not None:
            protobuf.write_blob(out, 2, self.put.encode())
        if self.delete_range is not None:
            protobuf.write_blob(out, 3, self.delete_range.encode())
        if self.txn is not None:
            protobuf.write_blob(out, 4, self.txn.encode())
        if self.lease is not None:
            protobuf.write_blob(out, 5, self.lease.encode())
        if self.lease_time_to_live is not None:
            protobuf.write_blob(out, 6, self.lease_time_to_live.encode())
        if self.lease_leases is not None:
            protobuf.write_blob(out, 7, self.lease_leases.encode())
        if self.hash is not None:
            protobuf.write_blob(out, 8, self.hash.encode())
        if self.changes is not None:
            protobuf.write_blob(out, 9, self.changes.encode())
        if self.status is not None:
            protobuf.write_blob(out, 10, self.status.encode())
        if self.keyspaces is not None:
            protobuf.write_blob(out, 11, self.keyspaces.encode())
        if self.done is not None:
            protobuf.write_blob(out, 12, self.done.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceResponse, data, parts_max)
        return KeyspaceResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceResponse:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceResponse()
        has_result = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and not has_result:
                has_result = True
                decoded.range = EtcdRangeResponse.read(reader, reader.enter())
            elif tag == 18 and not has_result:
                has_result = True
                decoded.put = EtcdPutResponse.read(reader, reader.enter())
            elif tag == 26 and not has_result:
                has_result = True
                decoded.delete_range = EtcdDeleteRangeResponse.read(reader, reader.enter())
            elif tag == 34 and not has_result:
                has_result = True
                decoded.txn = EtcdTxnResponse.read(reader, reader.enter())
            elif tag == 42 and not has_result:
                has_result = True
                decoded.lease = EtcdLeaseResponse.read(reader, reader.enter())
            elif tag == 50 and not has_result:
                has_result = True
                decoded.lease_time_to_live = EtcdLeaseTimeToLiveResponse.read(reader, reader.enter())
            elif tag == 58 and not has_result:
                has_result = True
                decoded.lease_leases = EtcdLeaseLeasesResponse.read(reader, reader.enter())
            elif tag == 66 and not has_result:
                has_result = True
                decoded.hash = EtcdHashResponse.read(reader, reader.enter())
            elif tag == 74 and not has_result:
                has_result = True
                decoded.changes = EtcdWatchResponse.read(reader, reader.enter())
            elif tag == 82 and not has_result:
                has_result = True
                decoded.status = KeyspaceStatus.read(reader, reader.enter())
            elif tag == 90 and not has_result:
                has_result = True
                decoded.keyspaces = KeyspaceList.read(reader, reader.enter())
            elif tag == 98 and not has_result:
                has_result = True
                decoded.done = EtcdHeaderResponse.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RequestId(protobuf.Message):
    """The message `kvapi.v1.RequestId`."""

    __slots__ = ("acknowledged", "keys_digest", "owner", "sequence", "session", "started")

    def __init__(
        self,
        *,
        session: bytes = b"",
        sequence: int = 0,
        acknowledged: int = 0,
        started: int = 0,
        owner: int = 0,
        keys_digest: int = 0,
    ) -> None:
        self.session = session
        self.sequence = sequence
        self.acknowledged = acknowledged
        self.started = started
        self.owner = owner
        self.keys_digest = keys_digest

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.session):
            protobuf.write_blob(out, 1, self.session)
        if self.sequence:
            protobuf.write_uint64(out, 2, self.sequence)
        if self.acknowledged:
            protobuf.write_uint64(out, 3, self.acknowledged)
        if self.started:
            protobuf.write_fixed64(out, 4, self.started)
        if self.owner:
            protobuf.write_uint32(out, 5, self.owner)
        if self.keys_digest:
            protobuf.write_fixed64(out, 6, self.keys_digest)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RequestId:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RequestId.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.RequestId, data, parts_max)
        return RequestId.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RequestId:
        """Read the message that extends to the offset `end`."""
        decoded = RequestId()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.session = reader.blob()
            elif tag == 16:
                decoded.sequence = reader.uint64()
            elif tag == 24:
                decoded.acknowledged = reader.uint64()
            elif tag == 33:
                decoded.started = reader.fixed64()
            elif tag == 40:
                decoded.owner = reader.uint32()
            elif tag == 49:
                decoded.keys_digest = reader.fixed64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class NewLease(protobuf.Message):
    """The message `kvapi.v1.NewLease`."""

    __slots__ = ("owner", "ttl_ms")

    def __init__(self, *, ttl_ms: int = 0, owner: int = 0) -> None:
        self.ttl_ms = ttl_ms
        self.owner = owner

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.ttl_ms:
            protobuf.write_uint64(out, 1, self.ttl_ms)
        if self.owner:
            protobuf.write_uint32(out, 2, self.owner)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> NewLease:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return NewLease.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.NewLease, data, parts_max)
        return NewLease.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> NewLease:
        """Read the message that extends to the offset `end`."""
        decoded = NewLease()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.ttl_ms = reader.uint64()
            elif tag == 16:
                decoded.owner = reader.uint32()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class OriginPosition(protobuf.Message):
    """The message `kvapi.v1.OriginPosition`."""

    __slots__ = ("incarnation", "keys", "node", "sequence")

    def __init__(self, *, node: str = "", incarnation: int = 0, sequence: int = 0, keys: int = 0) -> None:
        self.node = node
        self.incarnation = incarnation
        self.sequence = sequence
        self.keys = keys

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.node:
            protobuf.write_text(out, 1, self.node)
        if self.incarnation:
            protobuf.write_uint64(out, 2, self.incarnation)
        if self.sequence:
            protobuf.write_uint64(out, 3, self.sequence)
        if self.keys:
            protobuf.write_fixed64(out, 4, self.keys)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> OriginPosition:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return OriginPosition.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.OriginPosition, data, parts_max)
        return OriginPosition.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> OriginPosition:
        """Read the message that extends to the offset `end`."""
        decoded = OriginPosition()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.node = reader.text()
            elif tag == 16:
                decoded.incarnation = reader.uint64()
            elif tag == 24:
                decoded.sequence = reader.uint64()
            elif tag == 33:
                decoded.keys = reader.fixed64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class AwaitedWrite(protobuf.Message):
    """The message `kvapi.v1.AwaitedWrite`."""

    __slots__ = ("key", "write")
    WRITE_FIELD: Final = 2

    def __init__(self, *, key: bytes = b"", write: OriginPosition | None = None) -> None:
        self.key = key
        self.write = write

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if self.write is not None:
            protobuf.write_blob(out, 2, self.write.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> AwaitedWrite:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return AwaitedWrite.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.AwaitedWrite, data, parts_max)
        return AwaitedWrite.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> AwaitedWrite:
        """Read the message that extends to the offset `end`."""
        decoded = AwaitedWrite()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18 and decoded.write is None:
                decoded.write = OriginPosition.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class SessionPosition(protobuf.Message):
    """The message `kvapi.v1.SessionPosition`."""

    __slots__ = (
        "awaited",
        "generation",
        "history",
        "hlc",
        "ordinal",
        "origins",
        "revision",
        "shard",
        "shards",
        "synced",
        "voted",
        "voted_ordinal",
    )
    ORIGINS_FIELD: Final = 3
    AWAITED_FIELD: Final = 11

    def __init__(
        self,
        *,
        shard: int = 0,
        revision: int = 0,
        origins: list[OriginPosition] | None = None,
        hlc: int = 0,
        history: int = 0,
        ordinal: int = 0,
        synced: int | None = None,
        generation: int = 0,
        voted: int = 0,
        voted_ordinal: int = 0,
        awaited: list[AwaitedWrite] | None = None,
        shards: int = 0,
    ) -> None:
        self.shard = shard
        self.revision = revision
        self.origins: list[OriginPosition] = [] if origins is None else origins
        self.hlc = hlc
        self.history = history
        self.ordinal = ordinal
        self.synced = synced
        self.generation = generation
        self.voted = voted
        self.voted_ordinal = voted_ordinal
        self.awaited: list[AwaitedWrite] = [] if awaited is None else awaited
        self.shards = shards

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.shard:
            protobuf.write_uint32(out, 1, self.shard)
        if self.revision:
            protobuf.write_uint64(out, 2, self.revision)
        for origins_item in self.origins:
            protobuf.write_blob(out, 3, origins_item.encode())
        if self.hlc:
            protobuf.write_fixed64(out, 4, self.hlc)
        if self.history:
            protobuf.write_fixed64(out, 5, self.history)
        if self.ordinal:
            protobuf.write_uint32(out, 6, self.ordinal)
        if self.synced is not None:
            protobuf.write_uint64(out, 7, self.synced)
        if self.generation:
            protobuf.write_uint32(out, 8, self.generation)
        if self.voted:
            protobuf.write_uint64(out, 9, self.voted)
        if self.voted_ordinal:
            protobuf.write_uint32(out, 10, self.voted_ordinal)
        for awaited_item in self.awaited:
            protobuf.write_blob(out, 11, awaited_item.encode())
        if self.shards:
            protobuf.write_uint32(out, 12, self.shards)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> SessionPosition:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return SessionPosition.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.SessionPosition, data, parts_max)
        return SessionPosition.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> SessionPosition:
        """Read the message that extends to the offset `end`."""
        decoded = SessionPosition()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.shard = reader.uint32()
            elif tag == 16:
                decoded.revision = reader.uint64()
            elif tag == 26:
                decoded.origins.append(OriginPosition.read(reader, reader.enter()))
            elif tag == 33:
                decoded.hlc = reader.fixed64()
            elif tag == 41:
                decoded.history = reader.fixed64()
            elif tag == 48:
                decoded.ordinal = reader.uint32()
            elif tag == 56:
                decoded.synced = reader.uint64()
            elif tag == 64:
                decoded.generation = reader.uint32()
            elif tag == 72:
                decoded.voted = reader.uint64()
            elif tag == 80:
                decoded.voted_ordinal = reader.uint32()
            elif tag == 90:
                decoded.awaited.append(AwaitedWrite.read(reader, reader.enter()))
            elif tag == 96:
                decoded.shards = reader.uint32()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class PutRequest(protobuf.Message):
    """The message `kvapi.v1.PutRequest`."""

    __slots__ = (
        "acks",
        "consistency",
        "extend_only",
        "if_revision",
        "keep_ttl",
        "keep_value",
        "key",
        "key_text",
        "lease",
        "new_lease",
        "request",
        "seen",
        "sequential",
        "session",
        "text",
        "ttl_ms",
        "value",
        "value_text",
    )
    REQUEST_FIELD: Final = 10
    NEW_LEASE_FIELD: Final = 17
    SEEN_FIELD: Final = 18

    def __init__(
        self,
        *,
        key: bytes = b"",
        value: bytes = b"",
        consistency: int = 0,
        key_text: str = "",
        value_text: str = "",
        text: bool = False,
        if_revision: int | None = None,
        acks: int = 0,
        session: bytes = b"",
        request: RequestId | None = None,
        lease: int = 0,
        ttl_ms: int = 0,
        sequential: bool = False,
        keep_ttl: bool = False,
        keep_value: bool = False,
        extend_only: bool = False,
        new_lease: NewLease | None = None,
        seen: SessionPosition | None = None,
    ) -> None:
        self.key = key
        self.value = value
        self.consistency = consistency
        self.key_text = key_text
        self.value_text = value_text
        self.text = text
        self.if_revision = if_revision
        self.acks = acks
        self.session = session
        self.request = request
        self.lease = lease
        self.ttl_ms = ttl_ms
        self.sequential = sequential
        self.keep_ttl = keep_ttl
        self.keep_value = keep_value
        self.extend_only = extend_only
        self.new_lease = new_lease
        self.seen = seen

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if len(self.value):
            protobuf.write_blob(out, 2, self.value)
        if self.consistency:
            protobuf.write_int32(out, 3, self.consistency)
        if self.key_text:
            protobuf.write_text(out, 4, self.key_text)
        if self.value_text:
            protobuf.write_text(out, 5, self.value_text)
        if self.text:
            protobuf.write_boolean(out, 6, self.text)
        if self.if_revision is not None:
            protobuf.write_uint64(out, 7, self.if_revision)
        if self.acks:
            protobuf.write_uint32(out, 8, self.acks)
        if len(self.session):
            protobuf.write_blob(out, 9, self.session)
        if self.request is not None:
            protobuf.write_blob(out, 10, self.request.encode())
        if self.lease:
            protobuf.write_uint64(out, 11, self.lease)
        if self.ttl_ms:
            protobuf.write_uint64(out, 12, self.ttl_ms)
        if self.sequential:
            protobuf.write_boolean(out, 13, self.sequential)
        if self.keep_ttl:
            protobuf.write_boolean(out, 14, self.keep_ttl)
        if self.keep_value:
            protobuf.write_boolean(out, 15, self.keep_value)
        if self.extend_only:
            protobuf.write_boolean(out, 16, self.extend_only)
        if self.new_lease is not None:
            protobuf.write_blob(out, 17, self.new_lease.encode())
        if self.seen is not None:
            protobuf.write_blob(out, 18, self.seen.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> PutRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return PutRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.PutRequest, data, parts_max)
        return PutRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> PutRequest:
        """Read the message that extends to the offset `end`."""
        decoded = PutRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.value = reader.blob()
            elif tag == 24:
                decoded.consistency = reader.int32()
            elif tag == 34:
                decoded.key_text = reader.text()
            elif tag == 42:
                decoded.value_text = reader.text()
            elif tag == 48:
                decoded.text = reader.boolean()
            elif tag == 56:
                decoded.if_revision = reader.uint64()
            elif tag == 64:
                decoded.acks = reader.uint32()
            elif tag == 74:
                decoded.session = reader.blob()
            elif tag == 82 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 88:
                decoded.lease = reader.uint64()
            elif tag == 96:
                decoded.ttl_ms = reader.uint64()
            elif tag == 104:
                decoded.sequential = reader.boolean()
            elif tag == 112:
                decoded.keep_ttl = reader.boolean()
            elif tag == 120:
                decoded.keep_value = reader.boolean()
            elif tag == 128:
                decoded.extend_only = reader.boolean()
            elif tag == 138 and decoded.new_lease is None:
                decoded.new_lease = NewLease.read(reader, reader.enter())
            elif tag == 146 and decoded.seen is None:
                decoded.seen = SessionPosition.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class Turn(protobuf.Message):
    """The message `kvapi.v1.Turn`."""

    __slots__ = ("over", "transaction", "wait", "waited_ms", "within_ms")

    def __init__(
        self,
        *,
        transaction: bytes = b"",
        waited_ms: int = 0,
        wait: bool = False,
        over: bool = False,
        within_ms: int = 0,
    ) -> None:
        self.transaction = transaction
        self.waited_ms = waited_ms
        self.wait = wait
        self.over = over
        self.within_ms = within_ms

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.transaction):
            protobuf.write_blob(out, 1, self.transaction)
        if self.waited_ms:
            protobuf.write_uint32(out, 2, self.waited_ms)
        if self.wait:
            protobuf.write_boolean(out, 3, self.wait)
        if self.over:
            protobuf.write_boolean(out, 4, self.over)
        if self.within_ms:
            protobuf.write_uint32(out, 5, self.within_ms)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> Turn:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return Turn.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.Turn, data, parts_max)
        return Turn.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> Turn:
        """Read the message that extends to the offset `end`."""
        decoded = Turn()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.transaction = reader.blob()
            elif tag == 16:
                decoded.waited_ms = reader.uint32()
            elif tag == 24:
                decoded.wait = reader.boolean()
            elif tag == 32:
                decoded.over = reader.boolean()
            elif tag == 40:
                decoded.within_ms = reader.uint32()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class GetRequest(protobuf.Message):
    """The message `kvapi.v1.GetRequest`."""

    __slots__ = ("consistency", "key", "key_text", "max_staleness_ms", "seen", "session", "text", "turn")
    TURN_FIELD: Final = 7
    SEEN_FIELD: Final = 8

    def __init__(
        self,
        *,
        key: bytes = b"",
        consistency: int = 0,
        key_text: str = "",
        text: bool = False,
        session: bytes = b"",
        max_staleness_ms: int = 0,
        turn: Turn | None = None,
        seen: SessionPosition | None = None,
    ) -> None:
        self.key = key
        self.consistency = consistency
        self.key_text = key_text
        self.text = text
        self.session = session
        self.max_staleness_ms = max_staleness_ms
        self.turn = turn
        self.seen = seen

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if self.consistency:
            protobuf.write_int32(out, 2, self.consistency)
        if self.key_text:
            protobuf.write_text(out, 3, self.key_text)
        if self.text:
            protobuf.write_boolean(out, 4, self.text)
        if len(self.session):
            protobuf.write_blob(out, 5, self.session)
        if self.max_staleness_ms:
            protobuf.write_uint64(out, 6, self.max_staleness_ms)
        if self.turn is not None:
            protobuf.write_blob(out, 7, self.turn.encode())
        if self.seen is not None:
            protobuf.write_blob(out, 8, self.seen.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> GetRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return GetRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.GetRequest, data, parts_max)
        return GetRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> GetRequest:
        """Read the message that extends to the offset `end`."""
        decoded = GetRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 16:
                decoded.consistency = reader.int32()
            elif tag == 26:
                decoded.key_text = reader.text()
            elif tag == 32:
                decoded.text = reader.boolean()
            elif tag == 42:
                decoded.session = reader.blob()
            elif tag == 48:
                decoded.max_staleness_ms = reader.uint64()
            elif tag == 58 and decoded.turn is None:
                decoded.turn = Turn.read(reader, reader.enter())
            elif tag == 66 and decoded.seen is None:
                decoded.seen = SessionPosition.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DeleteRequest(protobuf.Message):
    """The message `kvapi.v1.DeleteRequest`."""

    __slots__ = (
        "acks",
        "consistency",
        "if_revision",
        "key",
        "key_text",
        "overtakes",
        "previous",
        "request",
        "seen",
        "session",
        "text",
    )
    REQUEST_FIELD: Final = 8
    SEEN_FIELD: Final = 10

    def __init__(
        self,
        *,
        key: bytes = b"",
        consistency: int = 0,
        key_text: str = "",
        text: bool = False,
        if_revision: int | None = None,
        acks: int = 0,
        session: bytes = b"",
        request: RequestId | None = None,
        previous: bool = False,
        seen: SessionPosition | None = None,
        overtakes: bool = False,
    ) -> None:
        self.key = key
        self.consistency = consistency
        self.key_text = key_text
        self.text = text
        self.if_revision = if_revision
        self.acks = acks
        self.session = session
        self.request = request
        self.previous = previous
        self.seen = seen
        self.overtakes = overtakes

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if self.consistency:
            protobuf.write_int32(out, 2, self.consistency)
        if self.key_text:
            protobuf.write_text(out, 3, self.key_text)
        if self.text:
            protobuf.write_boolean(out, 4, self.text)
        if self.if_revision is not None:
            protobuf.write_uint64(out, 5, self.if_revision)
        if self.acks:
            protobuf.write_uint32(out, 6, self.acks)
        if len(self.session):
            protobuf.write_blob(out, 7, self.session)
        if self.request is not None:
            protobuf.write_blob(out, 8, self.request.encode())
        if self.previous:
            protobuf.write_boolean(out, 9, self.previous)
        if self.seen is not None:
            protobuf.write_blob(out, 10, self.seen.encode())
        if self.overtakes:
            protobuf.write_boolean(out, 11, self.overtakes)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DeleteRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DeleteRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.DeleteRequest, data, parts_max)
        return DeleteRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DeleteRequest:
        """Read the message that extends to the offset `end`."""
        decoded = DeleteRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 16:
                decoded.consistency = reader.int32()
            elif tag == 26:
                decoded.key_text = reader.text()
            elif tag == 32:
                decoded.text = reader.boolean()
            elif tag == 40:
                decoded.if_revision = reader.uint64()
            elif tag == 48:
                decoded.acks = reader.uint32()
            elif tag == 58:
                decoded.session = reader.blob()
            elif tag == 66 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 72:
                decoded.previous = reader.boolean()
            elif tag == 82 and decoded.seen is None:
                decoded.seen = SessionPosition.read(reader, reader.enter())
            elif tag == 88:
                decoded.overtakes = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RangeRequest(protobuf.Message):
    """The message `kvapi.v1.RangeRequest`."""

    __slots__ = (
        "consistency",
        "count_only",
        "end",
        "end_text",
        "keys_only",
        "limit",
        "max_staleness_ms",
        "page_token",
        "prefix",
        "prefix_text",
        "reverse",
        "seen",
        "session",
        "shard",
        "start",
        "start_text",
        "text",
    )
    SEEN_FIELD: Final = 17

    def __init__(
        self,
        *,
        prefix: bytes = b"",
        start: bytes = b"",
        end: bytes = b"",
        consistency: int = 0,
        limit: int = 0,
        page_token: bytes = b"",
        keys_only: bool = False,
        count_only: bool = False,
        prefix_text: str = "",
        start_text: str = "",
        end_text: str = "",
        text: bool = False,
        session: bytes = b"",
        max_staleness_ms: int = 0,
        shard: int | None = None,
        reverse: bool = False,
        seen: list[SessionPosition] | None = None,
    ) -> None:
        self.prefix = prefix
        self.start = start
        self.end = end
        self.consistency = consistency
        self.limit = limit
        self.page_token = page_token
        self.keys_only = keys_only
        self.count_only = count_only
        self.prefix_text = prefix_text
        self.start_text = start_text
        self.end_text = end_text
        self.text = text
        self.session = session
        self.max_staleness_ms = max_staleness_ms
        self.shard = shard
        self.reverse = reverse
        self.seen: list[SessionPosition] = [] if seen is None else seen

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.prefix):
            protobuf.write_blob(out, 1, self.prefix)
        if len(self.start):
            protobuf.write_blob(out, 2, self.start)
        if len(self.end):
            protobuf.write_blob(out, 3, self.end)
        if self.consistency:
            protobuf.write_int32(out, 4, self.consistency)
        if self.limit:
            protobuf.write_uint32(out, 5, self.limit)
        if len(self.page_token):
            protobuf.write_blob(out, 6, self.page_token)
        if self.keys_only:
            protobuf.write_boolean(out, 7, self.keys_only)
        if self.count_only:
            protobuf.write_boolean(out, 8, self.count_only)
        if self.prefix_text:
            protobuf.write_text(out, 9, self.prefix_text)
        if self.start_text:
            protobuf.write_text(out, 10, self.start_text)
        if self.end_text:
            protobuf.write_text(out, 11, self.end_text)
        if self.text:
            protobuf.write_boolean(out, 12, self.text)
        if len(self.session):
            protobuf.write_blob(out, 13, self.session)
        if self.max_staleness_ms:
            protobuf.write_uint64(out, 14, self.max_staleness_ms)
        if self.shard is not None:
            protobuf.write_uint32(out, 15, self.shard)
        if self.reverse:
            protobuf.write_boolean(out, 16, self.reverse)
        for seen_item in self.seen:
            protobuf.write_blob(out, 17, seen_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RangeRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RangeRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.RangeRequest, data, parts_max)
        return RangeRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RangeRequest:
        """Read the message that extends to the offset `end`."""
        decoded = RangeRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.prefix = reader.blob()
            elif tag == 18:
                decoded.start = reader.blob()
            elif tag == 26:
                decoded.end = reader.blob()
            elif tag == 32:
                decoded.consistency = reader.int32()
            elif tag == 40:
                decoded.limit = reader.uint32()
            elif tag == 50:
                decoded.page_token = reader.blob()
            elif tag == 56:
                decoded.keys_only = reader.boolean()
            elif tag == 64:
                decoded.count_only = reader.boolean()
            elif tag == 74:
                decoded.prefix_text = reader.text()
            elif tag == 82:
                decoded.start_text = reader.text()
            elif tag == 90:
                decoded.end_text = reader.text()
            elif tag == 96:
                decoded.text = reader.boolean()
            elif tag == 106:
                decoded.session = reader.blob()
            elif tag == 112:
                decoded.max_staleness_ms = reader.uint64()
            elif tag == 120:
                decoded.shard = reader.uint32()
            elif tag == 128:
                decoded.reverse = reader.boolean()
            elif tag == 138:
                decoded.seen.append(SessionPosition.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class IncrementRequest(protobuf.Message):
    """The message `kvapi.v1.IncrementRequest`."""

    __slots__ = (
        "acks",
        "by",
        "consistency",
        "keep_ttl",
        "key",
        "key_text",
        "max",
        "min",
        "request",
        "seen",
        "session",
        "ttl_ms",
    )
    REQUEST_FIELD: Final = 9
    SEEN_FIELD: Final = 12

    def __init__(
        self,
        *,
        key: bytes = b"",
        key_text: str = "",
        by: int | None = None,
        min: int | None = None,
        max: int | None = None,
        consistency: int = 0,
        acks: int = 0,
        session: bytes = b"",
        request: RequestId | None = None,
        ttl_ms: int = 0,
        keep_ttl: bool | None = None,
        seen: SessionPosition | None = None,
    ) -> None:
        self.key = key
        self.key_text = key_text
        self.by = by
        self.min = min
        self.max = max
        self.consistency = consistency
        self.acks = acks
        self.session = session
        self.request = request
        self.ttl_ms = ttl_ms
        self.keep_ttl = keep_ttl
        self.seen = seen

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if self.key_text:
            protobuf.write_text(out, 2, self.key_text)
        if self.by is not None:
            protobuf.write_sint64(out, 3, self.by)
        if self.min is not None:
            protobuf.write_sint64(out, 4, self.min)
        if self.max is not None:
            protobuf.write_sint64(out, 5, self.max)
        if self.consistency:
            protobuf.write_int32(out, 6, self.consistency)
        if self.acks:
            protobuf.write_uint32(out, 7, self.acks)
        if len(self.session):
            protobuf.write_blob(out, 8, self.session)
        if self.request is not None:
            protobuf.write_blob(out, 9, self.request.encode())
        if self.ttl_ms:
            protobuf.write_uint64(out, 10, self.ttl_ms)
        if self.keep_ttl is not None:
            protobuf.write_boolean(out, 11, self.keep_ttl)
        if self.seen is not None:
            protobuf.write_blob(out, 12, self.seen.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> IncrementRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return IncrementRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.IncrementRequest, data, parts_max)
        return IncrementRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> IncrementRequest:
        """Read the message that extends to the offset `end`."""
        decoded = IncrementRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.key_text = reader.text()
            elif tag == 24:
                decoded.by = reader.sint64()
            elif tag == 32:
                decoded.min = reader.sint64()
            elif tag == 40:
                decoded.max = reader.sint64()
            elif tag == 48:
                decoded.consistency = reader.int32()
            elif tag == 56:
                decoded.acks = reader.uint32()
            elif tag == 66:
                decoded.session = reader.blob()
            elif tag == 74 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 80:
                decoded.ttl_ms = reader.uint64()
            elif tag == 88:
                decoded.keep_ttl = reader.boolean()
            elif tag == 98 and decoded.seen is None:
                decoded.seen = SessionPosition.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class BatchOperation(protobuf.Message):
    """The message `kvapi.v1.BatchOperation`."""

    __slots__ = ("delete", "get", "increment", "put", "range", "traceparent")
    PUT_FIELD: Final = 1
    GET_FIELD: Final = 2
    DELETE_FIELD: Final = 3
    RANGE_FIELD: Final = 4
    INCREMENT_FIELD: Final = 6

    def __init__(
        self,
        *,
        put: PutRequest | None = None,
        get: GetRequest | None = None,
        delete: DeleteRequest | None = None,
        range: RangeRequest | None = None,
        traceparent: str = "",
        increment: IncrementRequest | None = None,
    ) -> None:
        self.put = put
        self.get = get
        self.delete = delete
        self.range = range
        self.traceparent = traceparent
        self.increment = increment

    @property
    def which_operation(self) -> str:
        """The name of the member of the oneof `operation` that is set, or an empty string."""
        if self.put is not None:
            return "put"
        if self.get is not None:
            return "get"
        if self.delete is not None:
            return "delete"
        if self.range is not None:
            return "range"
        if self.increment is not None:
            return "increment"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.put is not None:
            protobuf.write_blob(out, 1, self.put.encode())
        if self.get is not None:
            protobuf.write_blob(out, 2, self.get.encode())
        if self.delete is not None:
            protobuf.write_blob(out, 3, self.delete.encode())
        if self.range is not None:
            protobuf.write_blob(out, 4, self.range.encode())
        if self.traceparent:
            protobuf.write_text(out, 5, self.traceparent)
        if self.increment is not None:
            protobuf.write_blob(out, 6, self.increment.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> BatchOperation:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return BatchOperation.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.BatchOperation, data, parts_max)
        return BatchOperation.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> BatchOperation:
        """Read the message that extends to the offset `end`."""
        decoded = BatchOperation()
        has_operation = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and not has_operation:
                has_operation = True
                decoded.put = PutRequest.read(reader, reader.enter())
            elif tag == 18 and not has_operation:
                has_operation = True
                decoded.get = GetRequest.read(reader, reader.enter())
            elif tag == 26 and not has_operation:
                has_operation = True
                decoded.delete = DeleteRequest.read(reader, reader.enter())
            elif tag == 34 and not has_operation:
                has_operation = True
                decoded.range = RangeRequest.read(reader, reader.enter())
            elif tag == 42:
                decoded.traceparent = reader.text()
            elif tag == 50 and not has_operation:
                has_operation = True
                decoded.increment = IncrementRequest.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class BatchRequest(protobuf.Message):
    """The message `kvapi.v1.BatchRequest`."""

    __slots__ = ("operations",)
    OPERATIONS_FIELD: Final = 1

    def __init__(self, *, operations: list[BatchOperation] | None = None) -> None:
        self.operations: list[BatchOperation] = [] if operations is None else operations

    def encode(self) -> bytes:
        out = BytesWriter()
        for operations_item in self.operations:
            protobuf.write_blob(out, 1, operations_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> BatchRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return BatchRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.BatchRequest, data, parts_max)
        return BatchRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> BatchRequest:
        """Read the message that extends to the offset `end`."""
        decoded = BatchRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.operations.append(BatchOperation.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class Served(protobuf.Message):
    """The message `kvapi.v1.Served`."""

    __slots__ = (
        "consistency",
        "degraded",
        "epoch",
        "hlc",
        "incarnation",
        "node",
        "revision",
        "role",
        "sequence",
        "sequenced",
        "session",
        "shard",
        "shards",
        "staleness_ms",
    )

    def __init__(
        self,
        *,
        node: str = "",
        role: int = 0,
        consistency: int = 0,
        shard: int = 0,
        revision: int = 0,
        hlc: int = 0,
        staleness_ms: int | None = None,
        session: bytes = b"",
        epoch: int = 0,
        degraded: bool = False,
        sequenced: int = 0,
        sequence: int = 0,
        incarnation: int = 0,
        shards: int = 0,
    ) -> None:
        self.node = node
        self.role = role
        self.consistency = consistency
        self.shard = shard
        self.revision = revision
        self.hlc = hlc
        self.staleness_ms = staleness_ms
        self.session = session
        self.epoch = epoch
        self.degraded = degraded
        self.sequenced = sequenced
        self.sequence = sequence
        self.incarnation = incarnation
        self.shards = shards

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.node:
            protobuf.write_text(out, 1, self.node)
        if self.role:
            protobuf.write_int32(out, 2, self.role)
        if self.consistency:
            protobuf.write_int32(out, 3, self.consistency)
        if self.shard:
            protobuf.write_uint32(out, 4, self.shard)
        if self.revision:
            protobuf.write_uint64(out, 5, self.revision)
        if self.hlc:
            protobuf.write_fixed64(out, 6, self.hlc)
        if self.staleness_ms is not None:
            protobuf.write_uint64(out, 7, self.staleness_ms)
        if len(self.session):
            protobuf.write_blob(out, 8, self.session)
        if self.epoch:
            protobuf.write_uint64(out, 9, self.epoch)
        if self.degraded:
            protobuf.write_boolean(out, 10, self.degraded)
        if self.sequenced:
            protobuf.write_uint64(out, 11, self.sequenced)
        if self.sequence:
            protobuf.write_uint64(out, 12, self.sequence)
        if self.incarnation:
            protobuf.write_uint64(out, 13, self.incarnation)
        if self.shards:
            protobuf.write_uint32(out, 14, self.shards)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> Served:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return Served.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.Served, data, parts_max)
        return Served.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> Served:
        """Read the message that extends to the offset `end`."""
        decoded = Served()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.node = reader.text()
            elif tag == 16:
                decoded.role = reader.int32()
            elif tag == 24:
                decoded.consistency = reader.int32()
            elif tag == 32:
                decoded.shard = reader.uint32()
            elif tag == 40:
                decoded.revision = reader.uint64()
            elif tag == 49:
                decoded.hlc = reader.fixed64()
            elif tag == 56:
                decoded.staleness_ms = reader.uint64()
            elif tag == 66:
                decoded.session = reader.blob()
            elif tag == 72:
                decoded.epoch = reader.uint64()
            elif tag == 80:
                decoded.degraded = reader.boolean()
            elif tag == 88:
                decoded.sequenced = reader.uint64()
            elif tag == 96:
                decoded.sequence = reader.uint64()
            elif tag == 104:
                decoded.incarnation = reader.uint64()
            elif tag == 112:
                decoded.shards = reader.uint32()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class PutResponse(protobuf.Message):
    """The message `kvapi.v1.PutResponse`."""

    __slots__ = ("acks", "clock_drift_ppm_max", "found", "key", "lease", "operation_id", "revision", "served")
    SERVED_FIELD: Final = 15

    def __init__(
        self,
        *,
        revision: int = 0,
        operation_id: str = "",
        acks: int = 0,
        key: bytes = b"",
        found: bool | None = None,
        lease: int = 0,
        clock_drift_ppm_max: int = 0,
        served: Served | None = None,
    ) -> None:
        self.revision = revision
        self.operation_id = operation_id
        self.acks = acks
        self.key = key
        self.found = found
        self.lease = lease
        self.clock_drift_ppm_max = clock_drift_ppm_max
        self.served = served

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.revision:
            protobuf.write_uint64(out, 1, self.revision)
        if self.operation_id:
            protobuf.write_text(out, 2, self.operation_id)
        if self.acks:
            protobuf.write_uint32(out, 3, self.acks)
        if len(self.key):
            protobuf.write_blob(out, 4, self.key)
        if self.found is not None:
            protobuf.write_boolean(out, 5, self.found)
        if self.lease:
            protobuf.write_uint64(out, 6, self.lease)
        if self.clock_drift_ppm_max:
            protobuf.write_uint32(out, 7, self.clock_drift_ppm_max)
        if self.served is not None:
            protobuf.write_blob(out, 15, self.served.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> PutResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return PutResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.PutResponse, data, parts_max)
        return PutResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> PutResponse:
        """Read the message that extends to the offset `end`."""
        decoded = PutResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.revision = reader.uint64()
            elif tag == 18:
                decoded.operation_id = reader.text()
            elif tag == 24:
                decoded.acks = reader.uint32()
            elif tag == 34:
                decoded.key = reader.blob()
            elif tag == 40:
                decoded.found = reader.boolean()
            elif tag == 48:
                decoded.lease = reader.uint64()
            elif tag == 56:
                decoded.clock_drift_ppm_max = reader.uint32()
            elif tag == 122 and decoded.served is None:
                decoded.served = Served.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class GetResponse(protobuf.Message):
    """The message `kvapi.v1.GetResponse`."""

    __slots__ = (
        "create_revision",
        "found",
        "hlc",
        "key_text",
        "lease",
        "revision",
        "served",
        "tentative",
        "ttl_ms",
        "value",
        "value_text",
        "version",
    )
    SERVED_FIELD: Final = 15

    def __init__(
        self,
        *,
        found: bool = False,
        value: bytes = b"",
        revision: int = 0,
        create_revision: int = 0,
        version: int = 0,
        hlc: int = 0,
        tentative: bool = False,
        key_text: str = "",
        value_text: str = "",
        ttl_ms: int | None = None,
        lease: int = 0,
        served: Served | None = None,
    ) -> None:
        self.found = found
        self.value = value
        self.revision = revision
        self.create_revision = create_revision
        self.version = version
        self.hlc = hlc
        self.tentative = tentative
        self.key_text = key_text
        self.value_text = value_text
        self.ttl_ms = ttl_ms
        self.lease = lease
        self.served = served

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.found:
            protobuf.write_boolean(out, 1, self.found)
        if len(self.value):
            protobuf.write_blob(out, 2, self.value)
        if self.revision:
            protobuf.write_uint64(out, 3, self.revision)
        if self.create_revision:
            protobuf.write_uint64(out, 4, self.create_revision)
        if self.version:
            protobuf.write_uint64(out, 5, self.version)
        if self.hlc:
            protobuf.write_fixed64(out, 6, self.hlc)
        if self.tentative:
            protobuf.write_boolean(out, 7, self.tentative)
        if self.key_text:
            protobuf.write_text(out, 8, self.key_text)
        if self.value_text:
            protobuf.write_text(out, 9, self.value_text)
        if self.ttl_ms is not None:
            protobuf.write_uint64(out, 10, self.ttl_ms)
        if self.lease:
            protobuf.write_uint64(out, 11, self.lease)
        if self.served is not None:
            protobuf.write_blob(out, 15, self.served.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> GetResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return GetResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.GetResponse, data, parts_max)
        return GetResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> GetResponse:
        """Read the message that extends to the offset `end`."""
        decoded = GetResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.found = reader.boolean()
            elif tag == 18:
                decoded.value = reader.blob()
            elif tag == 24:
                decoded.revision = reader.uint64()
            elif tag == 32:
                decoded.create_revision = reader.uint64()
            elif tag == 40:
                decoded.version = reader.uint64()
            elif tag == 49:
                decoded.hlc = reader.fixed64()
            elif tag == 56:
                decoded.tentative = reader.boolean()
            elif tag == 66:
                decoded.key_text = reader.text()
            elif tag == 74:
                decoded.value_text = reader.text()
            elif tag == 80:
                decoded.ttl_ms = reader.uint64()
            elif tag == 88:
                decoded.lease = reader.uint64()
            elif tag == 122 and decoded.served is None:
                decoded.served = Served.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DeleteResponse(protobuf.Message):
    """The message `kvapi.v1.DeleteResponse`."""

    __slots__ = ("acks", "found", "found_unknown", "operation_id", "previous", "revision", "served")
    PREVIOUS_FIELD: Final = 5
    SERVED_FIELD: Final = 15

    def __init__(
        self,
        *,
        found: bool = False,
        revision: int = 0,
        operation_id: str = "",
        acks: int = 0,
        previous: GetResponse | None = None,
        found_unknown: bool = False,
        served: Served | None = None,
    ) -> None:
        self.found = found
        self.revision = revision
        self.operation_id = operation_id
        self.acks = acks
        self.previous = previous
        self.found_unknown = found_unknown
        self.served = served

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.found:
            protobuf.write_boolean(out, 1, self.found)
        if self.revision:
            protobuf.write_uint64(out, 2, self.revision)
        if self.operation_id:
            protobuf.write_text(out, 3, self.operation_id)
        if self.acks:
            protobuf.write_uint32(out, 4, self.acks)
        if self.previous is not None:
            protobuf.write_blob(out, 5, self.previous.encode())
        if self.found_unknown:
            protobuf.write_boolean(out, 6, self.found_unknown)
        if self.served is not None:
            protobuf.write_blob(out, 15, self.served.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DeleteResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DeleteResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.DeleteResponse, data, parts_max)
        return DeleteResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DeleteResponse:
        """Read the message that extends to the offset `end`."""
        decoded = DeleteResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.found = reader.boolean()
            elif tag == 16:
                decoded.revision = reader.uint64()
            elif tag == 26:
                decoded.operation_id = reader.text()
            elif tag == 32:
                decoded.acks = reader.uint32()
            elif tag == 42 and decoded.previous is None:
                decoded.previous = GetResponse.read(reader, reader.enter())
            elif tag == 48:
                decoded.found_unknown = reader.boolean()
            elif tag == 122 and decoded.served is None:
                decoded.served = Served.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyValue(protobuf.Message):
    """The message `kvapi.v1.KeyValue`."""

    __slots__ = (
        "create_revision",
        "hlc",
        "key",
        "key_text",
        "lease",
        "revision",
        "tentative",
        "ttl_ms",
        "value",
        "value_text",
        "version",
    )

    def __init__(
        self,
        *,
        key: bytes = b"",
        value: bytes = b"",
        revision: int = 0,
        create_revision: int = 0,
        version: int = 0,
        hlc: int = 0,
        tentative: bool = False,
        key_text: str = "",
        value_text: str = "",
        ttl_ms: int | None = None,
        lease: int = 0,
    ) -> None:
        self.key = key
        self.value = value
        self.revision = revision
        self.create_revision = create_revision
        self.version = version
        self.hlc = hlc
        self.tentative = tentative
        self.key_text = key_text
        self.value_text = value_text
        self.ttl_ms = ttl_ms
        self.lease = lease

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if len(self.value):
            protobuf.write_blob(out, 2, self.value)
        if self.revision:
            protobuf.write_uint64(out, 3, self.revision)
        if self.create_revision:
            protobuf.write_uint64(out, 4, self.create_revision)
        if self.version:
            protobuf.write_uint64(out, 5, self.version)
        if self.hlc:
            protobuf.write_fixed64(out, 6, self.hlc)
        if self.tentative:
            protobuf.write_boolean(out, 7, self.tentative)
        if self.key_text:
            protobuf.write_text(out, 8, self.key_text)
        if self.value_text:
            protobuf.write_text(out, 9, self.value_text)
        if self.ttl_ms is not None:
            protobuf.write_uint64(out, 10, self.ttl_ms)
        if self.lease:
            protobuf.write_uint64(out, 11, self.lease)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyValue:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyValue.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.KeyValue, data, parts_max)
        return KeyValue.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyValue:
        """Read the message that extends to the offset `end`."""
        decoded = KeyValue()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.value = reader.blob()
            elif tag == 24:
                decoded.revision = reader.uint64()
            elif tag == 32:
                decoded.create_revision = reader.uint64()
            elif tag == 40:
                decoded.version = reader.uint64()
            elif tag == 49:
                decoded.hlc = reader.fixed64()
            elif tag == 56:
                decoded.tentative = reader.boolean()
            elif tag == 66:
                decoded.key_text = reader.text()
            elif tag == 74:
                decoded.value_text = reader.text()
            elif tag == 80:
                decoded.ttl_ms = reader.uint64()
            elif tag == 88:
                decoded.lease = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


def encode_key_value(
    *,
    key: bytes = b"",
    value: bytes = b"",
    revision: int = 0,
    create_revision: int = 0,
    version: int = 0,
    hlc: int = 0,
    tentative: bool = False,
    key_text: str = "",
    value_text: str = "",
    ttl_ms: int | None = None,
    lease: int = 0,
) -> bytes:
    """Encode a `KeyValue` without creating an object."""
    out = BytesWriter()
    if len(key):
        protobuf.write_blob(out, 1, key)
    if len(value):
        protobuf.write_blob(out, 2, value)
    if revision:
        protobuf.write_uint64(out, 3, revision)
    if create_revision:
        protobuf.write_uint64(out, 4, create_revision)
    if version:
        protobuf.write_uint64(out, 5, version)
    if hlc:
        protobuf.write_fixed64(out, 6, hlc)
    if tentative:
        protobuf.write_boolean(out, 7, tentative)
    if key_text:
        protobuf.write_text(out, 8, key_text)
    if value_text:
        protobuf.write_text(out, 9, value_text)
    if ttl_ms is not None:
        protobuf.write_uint64(out, 10, ttl_ms)
    if lease:
        protobuf.write_uint64(out, 11, lease)
    return out.getvalue()


class RangeResponse(protobuf.Message):
    """The message `kvapi.v1.RangeResponse`."""

    __slots__ = ("count", "items", "next_page_token", "reverse", "served")
    ITEMS_FIELD: Final = 1
    SERVED_FIELD: Final = 15

    def __init__(
        self,
        *,
        items: list[KeyValue] | None = None,
        next_page_token: bytes = b"",
        count: int = 0,
        served: list[Served] | None = None,
        reverse: bool = False,
    ) -> None:
        self.items: list[KeyValue] = [] if items is None else items
        self.next_page_token = next_page_token
        self.count = count
        self.served: list[Served] = [] if served is None else served
        self.reverse = reverse

    def encode(self) -> bytes:
        out = BytesWriter()
        for items_item in self.items:
            protobuf.write_blob(out, 1, items_item.encode())
        if len(self.next_page_token):
            protobuf.write_blob(out, 2, self.next_page_token)
        if self.count:
            protobuf.write_uint64(out, 3, self.count)
        for served_item in self.served:
            protobuf.write_blob(out, 15, served_item.encode())
        if self.reverse:
            protobuf.write_boolean(out, 16, self.reverse)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RangeResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RangeResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.RangeResponse, data, parts_max)
        return RangeResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RangeResponse:
        """Read the message that extends to the offset `end`."""
        decoded = RangeResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.items.append(KeyValue.read(reader, reader.enter()))
            elif tag == 18:
                decoded.next_page_token = reader.blob()
            elif tag == 24:
                decoded.count = reader.uint64()
            elif tag == 122:
                decoded.served.append(Served.read(reader, reader.enter()))
            elif tag == 128:
                decoded.reverse = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class IncrementResponse(protobuf.Message):
    """The message `kvapi.v1.IncrementResponse`."""

    __slots__ = ("acks", "operation_id", "out_of_bounds", "revision", "served", "ttl_ms", "value")
    SERVED_FIELD: Final = 15

    def __init__(
        self,
        *,
        value: int | None = None,
        out_of_bounds: bool = False,
        revision: int = 0,
        operation_id: str = "",
        acks: int = 0,
        ttl_ms: int | None = None,
        served: Served | None = None,
    ) -> None:
        self.value = value
        self.out_of_bounds = out_of_bounds
        self.revision = revision
        self.operation_id = operation_id
        self.acks = acks
        self.ttl_ms = ttl_ms
        self.served = served

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.value is not None:
            protobuf.write_sint64(out, 1, self.value)
        if self.out_of_bounds:
            protobuf.write_boolean(out, 2, self.out_of_bounds)
        if self.revision:
            protobuf.write_uint64(out, 3, self.revision)
        if self.operation_id:
            protobuf.write_text(out, 4, self.operation_id)
        if self.acks:
            protobuf.write_uint32(out, 5, self.acks)
        if self.ttl_ms is not None:
            protobuf.write_uint64(out, 6, self.ttl_ms)
        if self.served is not None:
            protobuf.write_blob(out, 15, self.served.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> IncrementResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return IncrementResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.IncrementResponse, data, parts_max)
        return IncrementResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> IncrementResponse:
        """Read the message that extends to the offset `end`."""
        decoded = IncrementResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.value = reader.sint64()
            elif tag == 16:
                decoded.out_of_bounds = reader.boolean()
            elif tag == 24:
                decoded.revision = reader.uint64()
            elif tag == 34:
                decoded.operation_id = reader.text()
            elif tag == 40:
                decoded.acks = reader.uint32()
            elif tag == 48:
                decoded.ttl_ms = reader.uint64()
            elif tag == 122 and decoded.served is None:
                decoded.served = Served.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class BatchResult(protobuf.Message):
    """The message `kvapi.v1.BatchResult`."""

    __slots__ = ("delete", "error", "get", "increment", "put", "range")
    PUT_FIELD: Final = 1
    GET_FIELD: Final = 2
    DELETE_FIELD: Final = 3
    RANGE_FIELD: Final = 4
    ERROR_FIELD: Final = 5
    INCREMENT_FIELD: Final = 6

    def __init__(
        self,
        *,
        put: PutResponse | None = None,
        get: GetResponse | None = None,
        delete: DeleteResponse | None = None,
        range: RangeResponse | None = None,
        error: kv_pb2.OperationError | None = None,
        increment: IncrementResponse | None = None,
    ) -> None:
        self.put = put
        self.get = get
        self.delete = delete
        self.range = range
        self.error = error
        self.increment = increment

    @property
    def which_result(self) -> str:
        """The name of the member of the oneof `result` that is set, or an empty string."""
        if self.put is not None:
            return "put"
        if self.get is not None:
            return "get"
        if self.delete is not None:
            return "delete"
        if self.range is not None:
            return "range"
        if self.error is not None:
            return "error"
        if self.increment is not None:
            return "increment"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.put is not None:
            protobuf.write_blob(out, 1, self.put.encode())
        if self.get is not None:
            protobuf.write_blob(out, 2, self.get.encode())
        if self.delete is not None:
            protobuf.write_blob(out, 3, self.delete.encode())
        if self.range is not None:
            protobuf.write_blob(out, 4, self.range.encode())
        if self.error is not None:
            protobuf.write_blob(out, 5, self.error.SerializeToString())
        if self.increment is not None:
            protobuf.write_blob(out, 6, self.increment.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> BatchResult:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return BatchResult.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.BatchResult, data, parts_max)
        return BatchResult.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> BatchResult:
        """Read the message that extends to the offset `end`."""
        decoded = BatchResult()
        has_result = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and not has_result:
                has_result = True
                decoded.put = PutResponse.read(reader, reader.enter())
            elif tag == 18 and not has_result:
                has_result = True
                decoded.get = GetResponse.read(reader, reader.enter())
            elif tag == 26 and not has_result:
                has_result = True
                decoded.delete = DeleteResponse.read(reader, reader.enter())
            elif tag == 34 and not has_result:
                has_result = True
                decoded.range = RangeResponse.read(reader, reader.enter())
            elif tag == 42 and not has_result:
                has_result = True
                decoded.error = kv_pb2.OperationError.FromString(reader.blob())
            elif tag == 50 and not has_result:
                has_result = True
                decoded.increment = IncrementResponse.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class BatchResponse(protobuf.Message):
    """The message `kvapi.v1.BatchResponse`."""

    __slots__ = ("results",)
    RESULTS_FIELD: Final = 1

    def __init__(self, *, results: list[BatchResult] | None = None) -> None:
        self.results: list[BatchResult] = [] if results is None else results

    def encode(self) -> bytes:
        out = BytesWriter()
        for results_item in self.results:
            protobuf.write_blob(out, 1, results_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> BatchResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return BatchResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.BatchResponse, data, parts_max)
        return BatchResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> BatchResponse:
        """Read the message that extends to the offset `end`."""
        decoded = BatchResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.results.append(BatchResult.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DeletePrefixRequest(protobuf.Message):
    """The message `kvapi.v1.DeletePrefixRequest`."""

    __slots__ = ("all_keys", "page_token", "paged", "prefix", "prefix_text", "request", "seen", "session")
    REQUEST_FIELD: Final = 7
    SEEN_FIELD: Final = 8

    def __init__(
        self,
        *,
        prefix: bytes = b"",
        prefix_text: str = "",
        all_keys: bool = False,
        paged: bool = False,
        page_token: bytes = b"",
        session: bytes = b"",
        request: RequestId | None = None,
        seen: list[SessionPosition] | None = None,
    ) -> None:
        self.prefix = prefix
        self.prefix_text = prefix_text
        self.all_keys = all_keys
        self.paged = paged
        self.page_token = page_token
        self.session = session
        self.request = request
        self.seen: list[SessionPosition] = [] if seen is None else seen

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.prefix):
            protobuf.write_blob(out, 1, self.prefix)
        if self.prefix_text:
            protobuf.write_text(out, 2, self.prefix_text)
        if self.all_keys:
            protobuf.write_boolean(out, 3, self.all_keys)
        if self.paged:
            protobuf.write_boolean(out, 4, self.paged)
        if len(self.page_token):
            protobuf.write_blob(out, 5, self.page_token)
        if len(self.session):
            protobuf.write_blob(out, 6, self.session)
        if self.request is not None:
            protobuf.write_blob(out, 7, self.request.encode())
        for seen_item in self.seen:
            protobuf.write_blob(out, 8, seen_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DeletePrefixRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DeletePrefixRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.DeletePrefixRequest, data, parts_max)
        return DeletePrefixRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DeletePrefixRequest:
        """Read the message that extends to the offset `end`."""
        decoded = DeletePrefixRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.prefix = reader.blob()
            elif tag == 18:
                decoded.prefix_text = reader.text()
            elif tag == 24:
                decoded.all_keys = reader.boolean()
            elif tag == 32:
                decoded.paged = reader.boolean()
            elif tag == 42:
                decoded.page_token = reader.blob()
            elif tag == 50:
                decoded.session = reader.blob()
            elif tag == 58 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 66:
                decoded.seen.append(SessionPosition.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DeletePrefixResponse(protobuf.Message):
    """The message `kvapi.v1.DeletePrefixResponse`."""

    __slots__ = ("deleted", "inexact", "next_page_token", "served")
    SERVED_FIELD: Final = 15

    def __init__(
        self,
        *,
        deleted: int = 0,
        next_page_token: bytes = b"",
        inexact: bool = False,
        served: Served | None = None,
    ) -> None:
        self.deleted = deleted
        self.next_page_token = next_page_token
        self.inexact = inexact
        self.served = served

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.deleted:
            protobuf.write_uint64(out, 1, self.deleted)
        if len(self.next_page_token):
            protobuf.write_blob(out, 2, self.next_page_token)
        if self.inexact:
            protobuf.write_boolean(out, 3, self.inexact)
        if self.served is not None:
            protobuf.write_blob(out, 15, self.served.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DeletePrefixResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DeletePrefixResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.DeletePrefixResponse, data, parts_max)
        return DeletePrefixResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DeletePrefixResponse:
        """Read the message that extends to the offset `end`."""
        decoded = DeletePrefixResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.deleted = reader.uint64()
            elif tag == 18:
                decoded.next_page_token = reader.blob()
            elif tag == 24:
                decoded.inexact = reader.boolean()
            elif tag == 122 and decoded.served is None:
                decoded.served = Served.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class SessionToken(protobuf.Message):
    """The message `kvapi.v1.SessionToken`."""

    __slots__ = ("positions",)
    POSITIONS_FIELD: Final = 1

    def __init__(self, *, positions: list[SessionPosition] | None = None) -> None:
        self.positions: list[SessionPosition] = [] if positions is None else positions

    def encode(self) -> bytes:
        out = BytesWriter()
        for positions_item in self.positions:
            protobuf.write_blob(out, 1, positions_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> SessionToken:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return SessionToken.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.SessionToken, data, parts_max)
        return SessionToken.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> SessionToken:
        """Read the message that extends to the offset `end`."""
        decoded = SessionToken()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.positions.append(SessionPosition.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class Compare(protobuf.Message):
    """The message `kvapi.v1.Compare`."""

    __slots__ = ("exists", "key", "key_text", "number", "operator", "revision", "value", "value_text")

    def __init__(
        self,
        *,
        key: bytes = b"",
        key_text: str = "",
        operator: int = 0,
        value: bytes | None = None,
        value_text: str | None = None,
        revision: int | None = None,
        exists: bool | None = None,
        number: int | None = None,
    ) -> None:
        self.key = key
        self.key_text = key_text
        self.operator = operator
        self.value = value
        self.value_text = value_text
        self.revision = revision
        self.exists = exists
        self.number = number

    @property
    def which_operand(self) -> str:
        """The name of the member of the oneof `operand` that is set, or an empty string."""
        if self.value is not None:
            return "value"
        if self.value_text is not None:
            return "value_text"
        if self.revision is not None:
            return "revision"
        if self.exists is not None:
            return "exists"
        if self.number is not None:
            return "number"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if self.key_text:
            protobuf.write_text(out, 2, self.key_text)
        if self.operator:
            protobuf.write_int32(out, 3, self.operator)
        if self.value is not None:
            protobuf.write_blob(out, 4, self.value)
        if self.value_text is not None:
            protobuf.write_text(out, 5, self.value_text)
        if self.revision is not None:
            protobuf.write_uint64(out, 6, self.revision)
        if self.exists is not None:
            protobuf.write_boolean(out, 7, self.exists)
        if self.number is not None:
            protobuf.write_sint64(out, 8, self.number)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> Compare:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return Compare.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.Compare, data, parts_max)
        return Compare.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> Compare:
        """Read the message that extends to the offset `end`."""
        decoded = Compare()
        has_operand = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.key_text = reader.text()
            elif tag == 24:
                decoded.operator = reader.int32()
            elif tag == 34 and not has_operand:
                has_operand = True
                decoded.value = reader.blob()
            elif tag == 42 and not has_operand:
                has_operand = True
                decoded.value_text = reader.text()
            elif tag == 48 and not has_operand:
                has_operand = True
                decoded.revision = reader.uint64()
            elif tag == 56 and not has_operand:
                has_operand = True
                decoded.exists = reader.boolean()
            elif tag == 64 and not has_operand:
                has_operand = True
                decoded.number = reader.sint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class TxnRequest(protobuf.Message):
    """The message `kvapi.v1.TxnRequest`."""

    __slots__ = ("compare", "otherwise", "request", "seen", "session", "text", "then", "turn")
    COMPARE_FIELD: Final = 1
    THEN_FIELD: Final = 2
    OTHERWISE_FIELD: Final = 3
    REQUEST_FIELD: Final = 4
    SEEN_FIELD: Final = 8

    def __init__(
        self,
        *,
        compare: list[Compare] | None = None,
        then: list[BatchOperation] | None = None,
        otherwise: list[BatchOperation] | None = None,
        request: RequestId | None = None,
        text: bool = False,
        session: bytes = b"",
        turn: bytes = b"",
        seen: list[SessionPosition] | None = None,
    ) -> None:
        self.compare: list[Compare] = [] if compare is None else compare
        self.then: list[BatchOperation] = [] if then is None else then
        self.otherwise: list[BatchOperation] = [] if otherwise is None else otherwise
        self.request = request
        self.text = text
        self.session = session
        self.turn = turn
        self.seen: list[SessionPosition] = [] if seen is None else seen

    def encode(self) -> bytes:
        out = BytesWriter()
        for compare_item in self.compare:
            protobuf.write_blob(out, 1, compare_item.encode())
        for then_item in self.then:
            protobuf.write_blob(out, 2, then_item.encode())
        for otherwise_item in self.otherwise:
            protobuf.write_blob(out, 3, otherwise_item.encode())
        if self.request is not None:
            protobuf.write_blob(out, 4, self.request.encode())
        if self.text:
            protobuf.write_boolean(out, 5, self.text)
        if len(self.session):
            protobuf.write_blob(out, 6, self.session)
        if len(self.turn):
            protobuf.write_blob(out, 7, self.turn)
        for seen_item in self.seen:
            protobuf.write_blob(out, 8, seen_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TxnRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TxnRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.TxnRequest, data, parts_max)
        return TxnRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TxnRequest:
        """Read the message that extends to the offset `end`."""
        decoded = TxnRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.compare.append(Compare.read(reader, reader.enter()))
            elif tag == 18:
                decoded.then.append(BatchOperation.read(reader, reader.enter()))
            elif tag == 26:
                decoded.otherwise.append(BatchOperation.read(reader, reader.enter()))
            elif tag == 34 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 40:
                decoded.text = reader.boolean()
            elif tag == 50:
                decoded.session = reader.blob()
            elif tag == 58:
                decoded.turn = reader.blob()
            elif tag == 66:
                decoded.seen.append(SessionPosition.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class TxnResponse(protobuf.Message):
    """The message `kvapi.v1.TxnResponse`."""

    __slots__ = ("read_at", "results", "served", "succeeded", "transaction_id")
    RESULTS_FIELD: Final = 2
    READ_AT_FIELD: Final = 4
    SERVED_FIELD: Final = 15

    def __init__(
        self,
        *,
        succeeded: bool = False,
        results: list[BatchResult] | None = None,
        transaction_id: str = "",
        read_at: list[SessionPosition] | None = None,
        served: list[Served] | None = None,
    ) -> None:
        self.succeeded = succeeded
        self.results: list[BatchResult] = [] if results is None else results
        self.transaction_id = transaction_id
        self.read_at: list[SessionPosition] = [] if read_at is None else read_at
        self.served: list[Served] = [] if served is None else served

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.succeeded:
            protobuf.write_boolean(out, 1, self.succeeded)
        for results_item in self.results:
            protobuf.write_blob(out, 2, results_item.encode())
        if self.transaction_id:
            protobuf.write_text(out, 3, self.transaction_id)
        for read_at_item in self.read_at:
            protobuf.write_blob(out, 4, read_at_item.encode())
        for served_item in self.served:
            protobuf.write_blob(out, 15, served_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TxnResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TxnResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(kv_pb2.TxnResponse, data, parts_max)
        return TxnResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TxnResponse:
        """Read the message that extends to the offset `end`."""
        decoded = TxnResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.succeeded = reader.boolean()
            elif tag == 18:
                decoded.results.append(BatchResult.read(reader, reader.enter()))
            elif tag == 26:
                decoded.transaction_id = reader.text()
            elif tag == 34:
                decoded.read_at.append(SessionPosition.read(reader, reader.enter()))
            elif tag == 122:
                decoded.served.append(Served.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RelayCall(protobuf.Message):
    """The message `kvapi.v1.RelayCall`."""

    __slots__ = (
        "flow",
        "hops",
        "id",
        "method",
        "nonblocking",
        "request",
        "splits",
        "timeout_us",
        "traceparent",
        "tracestate",
    )

    def __init__(
        self,
        *,
        id: int = 0,
        method: str = "",
        request: bytes = b"",
        timeout_us: int = 0,
        hops: int = 0,
        traceparent: str = "",
        tracestate: str = "",
        nonblocking: bool = False,
        flow: str = "",
        splits: int = 0,
    ) -> None:
        self.id = id
        self.method = method
        self.request = request
        self.timeout_us = timeout_us
        self.hops = hops
        self.traceparent = traceparent
        self.tracestate = tracestate
        self.nonblocking = nonblocking
        self.flow = flow
        self.splits = splits

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.id:
            protobuf.write_uint64(out, 1, self.id)
        if self.method:
            protobuf.write_text(out, 2, self.method)
        if len(self.request):
            protobuf.write_blob(out, 3, self.request)
        if self.timeout_us:
            protobuf.write_uint64(out, 4, self.timeout_us)
        if self.hops:
            protobuf.write_uint32(out, 5, self.hops)
        if self.traceparent:
            protobuf.write_text(out, 6, self.traceparent)
        if self.tracestate:
            protobuf.write_text(out, 7, self.tracestate)
        if self.nonblocking:
            protobuf.write_boolean(out, 8, self.nonblocking)
        if self.flow:
            protobuf.write_text(out, 9, self.flow)
        if self.splits:
            protobuf.write_uint32(out, 10, self.splits)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RelayCall:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RelayCall.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(relay_pb2.RelayCall, data, parts_max)
        return RelayCall.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RelayCall:
        """Read the message that extends to the offset `end`."""
        decoded = RelayCall()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.id = reader.uint64()
            elif tag == 18:
                decoded.method = reader.text()
            elif tag == 26:
                decoded.request = reader.blob()
            elif tag == 32:
                decoded.timeout_us = reader.uint64()
            elif tag == 40:
                decoded.hops = reader.uint32()
            elif tag == 50:
                decoded.traceparent = reader.text()
            elif tag == 58:
                decoded.tracestate = reader.text()
            elif tag == 64:
                decoded.nonblocking = reader.boolean()
            elif tag == 74:
                decoded.flow = reader.text()
            elif tag == 80:
                decoded.splits = reader.uint32()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RelayRequest(protobuf.Message):
    """The message `kvapi.v1.RelayRequest`."""

    __slots__ = ("access_epoch", "calls", "cancelled", "message", "sent_bytes")
    MESSAGE_FIELD: Final = 1
    CALLS_FIELD: Final = 2

    def __init__(
        self,
        *,
        message: Message | None = None,
        calls: list[RelayCall] | None = None,
        cancelled: list[int] | None = None,
        access_epoch: int = 0,
        sent_bytes: int = 0,
    ) -> None:
        self.message = message
        self.calls: list[RelayCall] = [] if calls is None else calls
        self.cancelled: list[int] = [] if cancelled is None else cancelled
        self.access_epoch = access_epoch
        self.sent_bytes = sent_bytes

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        for calls_item in self.calls:
            protobuf.write_blob(out, 2, calls_item.encode())
        protobuf.write_packed(out, 3, self.cancelled)
        if self.access_epoch:
            protobuf.write_uint64(out, 4, self.access_epoch)
        if self.sent_bytes:
            protobuf.write_uint64(out, 5, self.sent_bytes)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RelayRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RelayRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(relay_pb2.RelayRequest, data, parts_max)
        return RelayRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RelayRequest:
        """Read the message that extends to the offset `end`."""
        decoded = RelayRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 18:
                decoded.calls.append(RelayCall.read(reader, reader.enter()))
            elif tag == 26:
                reader.packed(decoded.cancelled, protobuf.UINT64_MAX)
            elif tag == 32:
                decoded.access_epoch = reader.uint64()
            elif tag == 40:
                decoded.sent_bytes = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RelayResult(protobuf.Message):
    """The message `kvapi.v1.RelayResult`."""

    __slots__ = ("error", "id", "response")
    ERROR_FIELD: Final = 3

    def __init__(
        self, *, id: int = 0, response: bytes | None = None, error: kv_pb2.OperationError | None = None
    ) -> None:
        self.id = id
        self.response = response
        self.error = error

    @property
    def which_outcome(self) -> str:
        """The name of the member of the oneof `outcome` that is set, or an empty string."""
        if self.response is not None:
            return "response"
        if self.error is not None:
            return "error"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.id:
            protobuf.write_uint64(out, 1, self.id)
        if self.response is not None:
            protobuf.write_blob(out, 2, self.response)
        if self.error is not None:
            protobuf.write_blob(out, 3, self.error.SerializeToString())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RelayResult:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RelayResult.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(relay_pb2.RelayResult, data, parts_max)
        return RelayResult.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RelayResult:
        """Read the message that extends to the offset `end`."""
        decoded = RelayResult()
        has_outcome = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.id = reader.uint64()
            elif tag == 18 and not has_outcome:
                has_outcome = True
                decoded.response = reader.blob()
            elif tag == 26 and not has_outcome:
                has_outcome = True
                decoded.error = kv_pb2.OperationError.FromString(reader.blob())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RelayPart(protobuf.Message):
    """The message `kvapi.v1.RelayPart`."""

    __slots__ = ("data", "id", "offset", "size_bytes")

    def __init__(self, *, id: int = 0, size_bytes: int = 0, offset: int = 0, data: bytes = b"") -> None:
        self.id = id
        self.size_bytes = size_bytes
        self.offset = offset
        self.data = data

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.id:
            protobuf.write_uint64(out, 1, self.id)
        if self.size_bytes:
            protobuf.write_uint64(out, 2, self.size_bytes)
        if self.offset:
            protobuf.write_uint64(out, 3, self.offset)
        if len(self.data):
            protobuf.write_blob(out, 4, self.data)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RelayPart:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RelayPart.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(relay_pb2.RelayPart, data, parts_max)
        return RelayPart.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RelayPart:
        """Read the message that extends to the offset `end`."""
        decoded = RelayPart()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.id = reader.uint64()
            elif tag == 16:
                decoded.size_bytes = reader.uint64()
            elif tag == 24:
                decoded.offset = reader.uint64()
            elif tag == 34:
                decoded.data = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RelayResponse(protobuf.Message):
    """The message `kvapi.v1.RelayResponse`."""

    __slots__ = ("message", "part", "received_bytes", "results")
    MESSAGE_FIELD: Final = 1
    RESULTS_FIELD: Final = 2
    PART_FIELD: Final = 4

    def __init__(
        self,
        *,
        message: Message | None = None,
        results: list[RelayResult] | None = None,
        received_bytes: int = 0,
        part: RelayPart | None = None,
    ) -> None:
        self.message = message
        self.results: list[RelayResult] = [] if results is None else results
        self.received_bytes = received_bytes
        self.part = part

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        for results_item in self.results:
            protobuf.write_blob(out, 2, results_item.encode())
        if self.received_bytes:
            protobuf.write_uint64(out, 3, self.received_bytes)
        if self.part is not None:
            protobuf.write_blob(out, 4, self.part.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RelayResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RelayResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(relay_pb2.RelayResponse, data, parts_max)
        return RelayResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RelayResponse:
        """Read the message that extends to the offset `end`."""
        decoded = RelayResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 18:
                decoded.results.append(RelayResult.read(reader, reader.enter()))
            elif tag == 24:
                decoded.received_bytes = reader.uint64()
            elif tag == 34 and decoded.part is None:
                decoded.part = RelayPart.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class LogEntry(protobuf.Message):
    """The message `kvapi.v1.LogEntry`."""

    __slots__ = ("data", "kind", "term")

    def __init__(self, *, term: int = 0, kind: int = 0, data: bytes = b"") -> None:
        self.term = term
        self.kind = kind
        self.data = data

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.term:
            protobuf.write_uint64(out, 1, self.term)
        if self.kind:
            protobuf.write_int32(out, 2, self.kind)
        if len(self.data):
            protobuf.write_blob(out, 3, self.data)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> LogEntry:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return LogEntry.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.LogEntry, data, parts_max)
        return LogEntry.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> LogEntry:
        """Read the message that extends to the offset `end`."""
        decoded = LogEntry()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.term = reader.uint64()
            elif tag == 16:
                decoded.kind = reader.int32()
            elif tag == 26:
                decoded.data = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ShardAppend(protobuf.Message):
    """The message `kvapi.v1.ShardAppend`."""

    __slots__ = ("commit", "entries", "previous_index", "previous_term", "shard", "term")
    ENTRIES_FIELD: Final = 6

    def __init__(
        self,
        *,
        shard: int = 0,
        term: int = 0,
        previous_index: int = 0,
        previous_term: int = 0,
        commit: int = 0,
        entries: list[LogEntry] | None = None,
    ) -> None:
        self.shard = shard
        self.term = term
        self.previous_index = previous_index
        self.previous_term = previous_term
        self.commit = commit
        self.entries: list[LogEntry] = [] if entries is None else entries

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.shard:
            protobuf.write_uint32(out, 1, self.shard)
        if self.term:
            protobuf.write_uint64(out, 2, self.term)
        if self.previous_index:
            protobuf.write_uint64(out, 3, self.previous_index)
        if self.previous_term:
            protobuf.write_uint64(out, 4, self.previous_term)
        if self.commit:
            protobuf.write_uint64(out, 5, self.commit)
        for entries_item in self.entries:
            protobuf.write_blob(out, 6, entries_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ShardAppend:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ShardAppend.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.ShardAppend, data, parts_max)
        return ShardAppend.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ShardAppend:
        """Read the message that extends to the offset `end`."""
        decoded = ShardAppend()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.shard = reader.uint32()
            elif tag == 16:
                decoded.term = reader.uint64()
            elif tag == 24:
                decoded.previous_index = reader.uint64()
            elif tag == 32:
                decoded.previous_term = reader.uint64()
            elif tag == 40:
                decoded.commit = reader.uint64()
            elif tag == 50:
                decoded.entries.append(LogEntry.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class AppendRequest(protobuf.Message):
    """The message `kvapi.v1.AppendRequest`."""

    __slots__ = ("appends", "message")
    MESSAGE_FIELD: Final = 1
    APPENDS_FIELD: Final = 2

    def __init__(self, *, message: Message | None = None, appends: list[ShardAppend] | None = None) -> None:
        self.message = message
        self.appends: list[ShardAppend] = [] if appends is None else appends

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        for appends_item in self.appends:
            protobuf.write_blob(out, 2, appends_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> AppendRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return AppendRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.AppendRequest, data, parts_max)
        return AppendRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> AppendRequest:
        """Read the message that extends to the offset `end`."""
        decoded = AppendRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 18:
                decoded.appends.append(ShardAppend.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ShardAppendResult(protobuf.Message):
    """The message `kvapi.v1.ShardAppendResult`."""

    __slots__ = (
        "applied",
        "eventual_floor",
        "hint_index",
        "hint_term",
        "index",
        "out_of_space",
        "room_bytes",
        "shard",
        "success",
        "term",
        "unplaced_life",
        "wants_snapshot",
        "watched",
    )

    def __init__(
        self,
        *,
        shard: int = 0,
        term: int = 0,
        success: bool = False,
        index: int = 0,
        hint_index: int = 0,
        hint_term: int = 0,
        applied: int = 0,
        eventual_floor: int = 0,
        out_of_space: bool = False,
        unplaced_life: int = 0,
        watched: bool = False,
        wants_snapshot: bool = False,
        room_bytes: int = 0,
    ) -> None:
        self.shard = shard
        self.term = term
        self.success = success
        self.index = index
        self.hint_index = hint_index
        self.hint_term = hint_term
        self.applied = applied
        self.eventual_floor = eventual_floor
        self.out_of_space = out_of_space
        self.unplaced_life = unplaced_life
        self.watched = watched
        self.wants_snapshot = wants_snapshot
        self.room_bytes = room_bytes

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.shard:
            protobuf.write_uint32(out, 1, self.shard)
        if self.term:
            protobuf.write_uint64(out, 2, self.term)
        if self.success:
            protobuf.write_boolean(out, 3, self.success)
        if self.index:
            protobuf.write_uint64(out, 4, self.index)
        if self.hint_index:
            protobuf.write_uint64(out, 5, self.hint_index)
        if self.hint_term:
            protobuf.write_uint64(out, 6, self.hint_term)
        if self.applied:
            protobuf.write_uint64(out, 7, self.applied)
        if self.eventual_floor:
            protobuf.write_uint64(out, 8, self.eventual_floor)
        if self.out_of_space:
            protobuf.write_boolean(out, 9, self.out_of_space)
        if self.unplaced_life:
            protobuf.write_uint64(out, 10, self.unplaced_life)
        if self.watched:
            protobuf.write_boolean(out, 11, self.watched)
        if self.wants_snapshot:
            protobuf.write_boolean(out, 12, self.wants_snapshot)
        if self.room_bytes:
            protobuf.write_uint64(out, 13, self.room_bytes)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ShardAppendResult:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ShardAppendResult.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.ShardAppendResult, data, parts_max)
        return ShardAppendResult.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ShardAppendResult:
        """Read the message that extends to the offset `end`."""
        decoded = ShardAppendResult()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.shard = reader.uint32()
            elif tag == 16:
                decoded.term = reader.uint64()
            elif tag == 24:
                decoded.success = reader.boolean()
            elif tag == 32:
                decoded.index = reader.uint64()
            elif tag == 40:
                decoded.hint_index = reader.uint64()
            elif tag == 48:
                decoded.hint_term = reader.uint64()
            elif tag == 56:
                decoded.applied = reader.uint64()
            elif tag == 64:
                decoded.eventual_floor = reader.uint64()
            elif tag == 72:
                decoded.out_of_space = reader.boolean()
            elif tag == 80:
                decoded.unplaced_life = reader.uint64()
            elif tag == 88:
                decoded.watched = reader.boolean()
            elif tag == 96:
                decoded.wants_snapshot = reader.boolean()
            elif tag == 104:
                decoded.room_bytes = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class AppendTiming(protobuf.Message):
    """The message `kvapi.v1.AppendTiming`."""

    __slots__ = ("fsync_us", "total_us", "wal_queue_us", "wal_write_us", "was_throttled")

    def __init__(
        self,
        *,
        total_us: int = 0,
        wal_queue_us: int = 0,
        wal_write_us: int = 0,
        fsync_us: int = 0,
        was_throttled: bool = False,
    ) -> None:
        self.total_us = total_us
        self.wal_queue_us = wal_queue_us
        self.wal_write_us = wal_write_us
        self.fsync_us = fsync_us
        self.was_throttled = was_throttled

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.total_us:
            protobuf.write_uint32(out, 1, self.total_us)
        if self.wal_queue_us:
            protobuf.write_uint32(out, 2, self.wal_queue_us)
        if self.wal_write_us:
            protobuf.write_uint32(out, 3, self.wal_write_us)
        if self.fsync_us:
            protobuf.write_uint32(out, 4, self.fsync_us)
        if self.was_throttled:
            protobuf.write_boolean(out, 5, self.was_throttled)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> AppendTiming:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return AppendTiming.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.AppendTiming, data, parts_max)
        return AppendTiming.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> AppendTiming:
        """Read the message that extends to the offset `end`."""
        decoded = AppendTiming()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.total_us = reader.uint32()
            elif tag == 16:
                decoded.wal_queue_us = reader.uint32()
            elif tag == 24:
                decoded.wal_write_us = reader.uint32()
            elif tag == 32:
                decoded.fsync_us = reader.uint32()
            elif tag == 40:
                decoded.was_throttled = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class AppendResponse(protobuf.Message):
    """The message `kvapi.v1.AppendResponse`."""

    __slots__ = ("message", "results", "timing")
    MESSAGE_FIELD: Final = 1
    RESULTS_FIELD: Final = 2
    TIMING_FIELD: Final = 3

    def __init__(
        self,
        *,
        message: Message | None = None,
        results: list[ShardAppendResult] | None = None,
        timing: AppendTiming | None = None,
    ) -> None:
        self.message = message
        self.results: list[ShardAppendResult] = [] if results is None else results
        self.timing = timing

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        for results_item in self.results:
            protobuf.write_blob(out, 2, results_item.encode())
        if self.timing is not None:
            protobuf.write_blob(out, 3, self.timing.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> AppendResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return AppendResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.AppendResponse, data, parts_max)
        return AppendResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> AppendResponse:
        """Read the message that extends to the offset `end`."""
        decoded = AppendResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 18:
                decoded.results.append(ShardAppendResult.read(reader, reader.enter()))
            elif tag == 26 and decoded.timing is None:
                decoded.timing = AppendTiming.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class TermStartCommand(protobuf.Message):
    """The message `kvapi.v1.TermStartCommand`."""

    __slots__ = ()

    def encode(self) -> bytes:
        out = BytesWriter()
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TermStartCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TermStartCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.TermStartCommand, data, parts_max)
        return TermStartCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TermStartCommand:
        """Read the message that extends to the offset `end`."""
        decoded = TermStartCommand()
        reader.leave(end)
        return decoded


class PutCommand(protobuf.Message):
    """The message `kvapi.v1.PutCommand`."""

    __slots__ = ("if_revision", "keep_ttl", "key", "lease", "sequential", "ttl_ms", "value")

    def __init__(
        self,
        *,
        key: bytes = b"",
        value: bytes = b"",
        if_revision: int | None = None,
        lease: int = 0,
        ttl_ms: int = 0,
        sequential: bool = False,
        keep_ttl: bool = False,
    ) -> None:
        self.key = key
        self.value = value
        self.if_revision = if_revision
        self.lease = lease
        self.ttl_ms = ttl_ms
        self.sequential = sequential
        self.keep_ttl = keep_ttl

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if len(self.value):
            protobuf.write_blob(out, 2, self.value)
        if self.if_revision is not None:
            protobuf.write_uint64(out, 3, self.if_revision)
        if self.lease:
            protobuf.write_uint64(out, 4, self.lease)
        if self.ttl_ms:
            protobuf.write_uint64(out, 5, self.ttl_ms)
        if self.sequential:
            protobuf.write_boolean(out, 6, self.sequential)
        if self.keep_ttl:
            protobuf.write_boolean(out, 7, self.keep_ttl)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> PutCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return PutCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.PutCommand, data, parts_max)
        return PutCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> PutCommand:
        """Read the message that extends to the offset `end`."""
        decoded = PutCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.value = reader.blob()
            elif tag == 24:
                decoded.if_revision = reader.uint64()
            elif tag == 32:
                decoded.lease = reader.uint64()
            elif tag == 40:
                decoded.ttl_ms = reader.uint64()
            elif tag == 48:
                decoded.sequential = reader.boolean()
            elif tag == 56:
                decoded.keep_ttl = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DeleteCommand(protobuf.Message):
    """The message `kvapi.v1.DeleteCommand`."""

    __slots__ = ("if_revision", "key")

    def __init__(self, *, key: bytes = b"", if_revision: int | None = None) -> None:
        self.key = key
        self.if_revision = if_revision

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if self.if_revision is not None:
            protobuf.write_uint64(out, 2, self.if_revision)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DeleteCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DeleteCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.DeleteCommand, data, parts_max)
        return DeleteCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DeleteCommand:
        """Read the message that extends to the offset `end`."""
        decoded = DeleteCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 16:
                decoded.if_revision = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EventualWrite(protobuf.Message):
    """The message `kvapi.v1.EventualWrite`."""

    __slots__ = (
        "after",
        "base",
        "committed",
        "deletion",
        "hlc",
        "incarnation",
        "increment",
        "is_pinned",
        "keep_ttl",
        "kept_ttl_ms",
        "key",
        "node",
        "place",
        "received",
        "received_term",
        "replaced_by",
        "seen_ttl",
        "sequence",
        "skipped",
        "traceparent",
        "ttl_ms",
        "value",
        "waited_ms",
    )
    AFTER_FIELD: Final = 16

    def __init__(
        self,
        *,
        node: str = "",
        incarnation: int = 0,
        sequence: int = 0,
        hlc: int = 0,
        base: int = 0,
        key: bytes = b"",
        value: bytes = b"",
        deletion: bool = False,
        traceparent: str = "",
        increment: int | None = None,
        ttl_ms: int = 0,
        keep_ttl: bool | None = None,
        committed: int = 0,
        received: int = 0,
        received_term: int = 0,
        after: list[OriginPosition] | None = None,
        skipped: int = 0,
        replaced_by: int = 0,
        is_pinned: bool = False,
        waited_ms: int = 0,
        place: int = 0,
        kept_ttl_ms: int = 0,
        seen_ttl: int = 0,
    ) -> None:
        self.node = node
        self.incarnation = incarnation
        self.sequence = sequence
        self.hlc = hlc
        self.base = base
        self.key = key
        self.value = value
        self.deletion = deletion
        self.traceparent = traceparent
        self.increment = increment
        self.ttl_ms = ttl_ms
        self.keep_ttl = keep_ttl
        self.committed = committed
        self.received = received
        self.received_term = received_term
        self.after: list[OriginPosition] = [] if after is None else after
        self.skipped = skipped
        self.replaced_by = replaced_by
        self.is_pinned = is_pinned
        self.waited_ms = waited_ms
        self.place = place
        self.kept_ttl_ms = kept_ttl_ms
        self.seen_ttl = seen_ttl

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.node:
            protobuf.write_text(out, 1, self.node)
        if self.incarnation:
            protobuf.write_uint64(out, 2, self.incarnation)
        if self.sequence:
            protobuf.write_uint64(out, 3, self.sequence)
        if self.hlc:
            protobuf.write_fixed64(out, 4, self.hlc)
        if self.base:
            protobuf.write_uint64(out, 5, self.base)
        if len(self.key):
            protobuf.write_blob(out, 6, self.key)
        if len(self.value):
            protobuf.write_blob(out, 7, self.value)
        if self.deletion:
            protobuf.write_boolean(out, 8, self.deletion)
        if self.traceparent:
            protobuf.write_text(out, 9, self.traceparent)
        if self.increment is not None:
            protobuf.write_sint64(out, 10, self.increment)
        if self.ttl_ms:
            protobuf.write_uint64(out, 11, self.ttl_ms)
        if self.keep_ttl is not None:
            protobuf.write_boolean(out, 12, self.keep_ttl)
        if self.committed:
            protobuf.write_uint64(out, 13, self.committed)
        if self.received:
            protobuf.write_uint64(out, 14, self.received)
        if self.received_term:
            protobuf.write_uint64(out, 15, self.received_term)
        for after_item in self.after:
            protobuf.write_blob(out, 16, after_item.encode())
        if self.skipped:
            protobuf.write_uint64(out, 17, self.skipped)
        if self.replaced_by:
            protobuf.write_uint64(out, 18, self.replaced_by)
        if self.is_pinned:
            protobuf.write_boolean(out, 19, self.is_pinned)
        if self.waited_ms:
            protobuf.write_uint64(out, 20, self.waited_ms)
        if self.place:
            protobuf.write_uint64(out, 21, self.place)
        if self.kept_ttl_ms:
            protobuf.write_uint64(out, 22, self.kept_ttl_ms)
        if self.seen_ttl:
            protobuf.write_fixed64(out, 23, self.seen_ttl)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EventualWrite:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EventualWrite.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.EventualWrite, data, parts_max)
        return EventualWrite.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EventualWrite:
        """Read the message that extends to the offset `end`."""
        decoded = EventualWrite()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.node = reader.text()
            elif tag == 16:
                decoded.incarnation = reader.uint64()
            elif tag == 24:
                decoded.sequence = reader.uint64()
            elif tag == 33:
                decoded.hlc = reader.fixed64()
            elif tag == 40:
                decoded.base = reader.uint64()
            elif tag == 50:
                decoded.key = reader.blob()
            elif tag == 58:
                decoded.value = reader.blob()
            elif tag == 64:
                decoded.deletion = reader.boolean()
            elif tag == 74:
                decoded.traceparent = reader.text()
            elif tag == 80:
                decoded.increment = reader.sint64()
            elif tag == 88:
                decoded.ttl_ms = reader.uint64()
            elif tag == 96:
                decoded.keep_ttl = reader.boolean()
            elif tag == 104:
                decoded.committed = reader.uint64()
            elif tag == 112:
                decoded.received = reader.uint64()
            elif tag == 120:
                decoded.received_term = reader.uint64()
            elif tag == 130:
                decoded.after.append(OriginPosition.read(reader, reader.enter()))
            elif tag == 136:
                decoded.skipped = reader.uint64()
            elif tag == 144:
                decoded.replaced_by = reader.uint64()
            elif tag == 152:
                decoded.is_pinned = reader.boolean()
            elif tag == 160:
                decoded.waited_ms = reader.uint64()
            elif tag == 168:
                decoded.place = reader.uint64()
            elif tag == 176:
                decoded.kept_ttl_ms = reader.uint64()
            elif tag == 185:
                decoded.seen_ttl = reader.fixed64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class SequenceCommand(protobuf.Message):
    """The message `kvapi.v1.SequenceCommand`."""

    __slots__ = ("writes",)
    WRITES_FIELD: Final = 1

    def __init__(self, *, writes: list[EventualWrite] | None = None) -> None:
        self.writes: list[EventualWrite] = [] if writes is None else writes

    def encode(self) -> bytes:
        out = BytesWriter()
        for writes_item in self.writes:
            protobuf.write_blob(out, 1, writes_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> SequenceCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return SequenceCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.SequenceCommand, data, parts_max)
        return SequenceCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> SequenceCommand:
        """Read the message that extends to the offset `end`."""
        decoded = SequenceCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.writes.append(EventualWrite.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class CollectCommand(protobuf.Message):
    """The message `kvapi.v1.CollectCommand`."""

    __slots__ = (
        "committed",
        "discard_quarantined",
        "forced",
        "forget",
        "horizon",
        "limit",
        "outcomes_bytes_max",
        "responses",
        "sessions_bytes_max",
    )

    def __init__(
        self,
        *,
        horizon: int = 0,
        responses: bool = False,
        forget: int = 0,
        limit: int = 0,
        committed: int = 0,
        discard_quarantined: int = 0,
        sessions_bytes_max: int | None = None,
        outcomes_bytes_max: int | None = None,
        forced: int | None = None,
    ) -> None:
        self.horizon = horizon
        self.responses = responses
        self.forget = forget
        self.limit = limit
        self.committed = committed
        self.discard_quarantined = discard_quarantined
        self.sessions_bytes_max = sessions_bytes_max
        self.outcomes_bytes_max = outcomes_bytes_max
        self.forced = forced

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.horizon:
            protobuf.write_uint64(out, 1, self.horizon)
        if self.responses:
            protobuf.write_boolean(out, 2, self.responses)
        if self.forget:
            protobuf.write_uint64(out, 3, self.forget)
        if self.limit:
            protobuf.write_uint32(out, 4, self.limit)
        if self.committed:
            protobuf.write_uint64(out, 5, self.committed)
        if self.discard_quarantined:
            protobuf.write_uint64(out, 6, self.discard_quarantined)
        if self.sessions_bytes_max is not None:
            protobuf.write_uint64(out, 7, self.sessions_bytes_max)
        if self.outcomes_bytes_max is not None:
            protobuf.write_uint64(out, 8, self.outcomes_bytes_max)
        if self.forced is not None:
            protobuf.write_uint64(out, 9, self.forced)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> CollectCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return CollectCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.CollectCommand, data, parts_max)
        return CollectCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> CollectCommand:
        """Read the message that extends to the offset `end`."""
        decoded = CollectCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.horizon = reader.uint64()
            elif tag == 16:
                decoded.responses = reader.boolean()
            elif tag == 24:
                decoded.forget = reader.uint64()
            elif tag == 32:
                decoded.limit = reader.uint32()
            elif tag == 40:
                decoded.committed = reader.uint64()
            elif tag == 48:
                decoded.discard_quarantined = reader.uint64()
            elif tag == 56:
                decoded.sessions_bytes_max = reader.uint64()
            elif tag == 64:
                decoded.outcomes_bytes_max = reader.uint64()
            elif tag == 72:
                decoded.forced = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class TransactionPart(protobuf.Message):
    """The message `kvapi.v1.TransactionPart`."""

    __slots__ = ("after", "compare", "otherwise", "then", "traceparent", "writer")
    COMPARE_FIELD: Final = 1
    THEN_FIELD: Final = 2
    OTHERWISE_FIELD: Final = 3
    AFTER_FIELD: Final = 6

    def __init__(
        self,
        *,
        compare: list[Compare] | None = None,
        then: list[BatchOperation] | None = None,
        otherwise: list[BatchOperation] | None = None,
        traceparent: str = "",
        writer: bytes = b"",
        after: list[OriginPosition] | None = None,
    ) -> None:
        self.compare: list[Compare] = [] if compare is None else compare
        self.then: list[BatchOperation] = [] if then is None else then
        self.otherwise: list[BatchOperation] = [] if otherwise is None else otherwise
        self.traceparent = traceparent
        self.writer = writer
        self.after: list[OriginPosition] = [] if after is None else after

    def encode(self) -> bytes:
        out = BytesWriter()
        for compare_item in self.compare:
            protobuf.write_blob(out, 1, compare_item.encode())
        for then_item in self.then:
            protobuf.write_blob(out, 2, then_item.encode())
        for otherwise_item in self.otherwise:
            protobuf.write_blob(out, 3, otherwise_item.encode())
        if self.traceparent:
            protobuf.write_text(out, 4, self.traceparent)
        if len(self.writer):
            protobuf.write_blob(out, 5, self.writer)
        for after_item in self.after:
            protobuf.write_blob(out, 6, after_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TransactionPart:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TransactionPart.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.TransactionPart, data, parts_max)
        return TransactionPart.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TransactionPart:
        """Read the message that extends to the offset `end`."""
        decoded = TransactionPart()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.compare.append(Compare.read(reader, reader.enter()))
            elif tag == 18:
                decoded.then.append(BatchOperation.read(reader, reader.enter()))
            elif tag == 26:
                decoded.otherwise.append(BatchOperation.read(reader, reader.enter()))
            elif tag == 34:
                decoded.traceparent = reader.text()
            elif tag == 42:
                decoded.writer = reader.blob()
            elif tag == 50:
                decoded.after.append(OriginPosition.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class TransactCommand(protobuf.Message):
    """The message `kvapi.v1.TransactCommand`."""

    __slots__ = ("clock_drift_ppm_max", "part", "shard")
    PART_FIELD: Final = 1

    def __init__(
        self, *, part: TransactionPart | None = None, shard: int = 0, clock_drift_ppm_max: int = 0
    ) -> None:
        self.part = part
        self.shard = shard
        self.clock_drift_ppm_max = clock_drift_ppm_max

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.part is not None:
            protobuf.write_blob(out, 1, self.part.encode())
        if self.shard:
            protobuf.write_uint32(out, 2, self.shard)
        if self.clock_drift_ppm_max:
            protobuf.write_uint32(out, 3, self.clock_drift_ppm_max)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TransactCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TransactCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.TransactCommand, data, parts_max)
        return TransactCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TransactCommand:
        """Read the message that extends to the offset `end`."""
        decoded = TransactCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.part is None:
                decoded.part = TransactionPart.read(reader, reader.enter())
            elif tag == 16:
                decoded.shard = reader.uint32()
            elif tag == 24:
                decoded.clock_drift_ppm_max = reader.uint32()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class TransactionId(protobuf.Message):
    """The message `kvapi.v1.TransactionId`."""

    __slots__ = ("id", "start")

    def __init__(self, *, start: int = 0, id: bytes = b"") -> None:
        self.start = start
        self.id = id

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.start:
            protobuf.write_fixed64(out, 1, self.start)
        if len(self.id):
            protobuf.write_blob(out, 2, self.id)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TransactionId:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TransactionId.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.TransactionId, data, parts_max)
        return TransactionId.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TransactionId:
        """Read the message that extends to the offset `end`."""
        decoded = TransactionId()
        while reader.at < end:
            tag = reader.tag()
            if tag == 9:
                decoded.start = reader.fixed64()
            elif tag == 18:
                decoded.id = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ResultSource(protobuf.Message):
    """The message `kvapi.v1.ResultSource`."""

    __slots__ = ("merge_limit", "shard")

    def __init__(self, *, shard: int = 0, merge_limit: int = 0) -> None:
        self.shard = shard
        self.merge_limit = merge_limit

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.shard:
            protobuf.write_uint32(out, 1, self.shard)
        if self.merge_limit:
            protobuf.write_uint32(out, 2, self.merge_limit)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ResultSource:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ResultSource.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.ResultSource, data, parts_max)
        return ResultSource.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ResultSource:
        """Read the message that extends to the offset `end`."""
        decoded = ResultSource()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.shard = reader.uint32()
            elif tag == 16:
                decoded.merge_limit = reader.uint32()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ResponseLayout(protobuf.Message):
    """The message `kvapi.v1.ResponseLayout`."""

    __slots__ = ("otherwise", "then")
    THEN_FIELD: Final = 1
    OTHERWISE_FIELD: Final = 2

    def __init__(
        self, *, then: list[ResultSource] | None = None, otherwise: list[ResultSource] | None = None
    ) -> None:
        self.then: list[ResultSource] = [] if then is None else then
        self.otherwise: list[ResultSource] = [] if otherwise is None else otherwise

    def encode(self) -> bytes:
        out = BytesWriter()
        for then_item in self.then:
            protobuf.write_blob(out, 1, then_item.encode())
        for otherwise_item in self.otherwise:
            protobuf.write_blob(out, 2, otherwise_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ResponseLayout:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ResponseLayout.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.ResponseLayout, data, parts_max)
        return ResponseLayout.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ResponseLayout:
        """Read the message that extends to the offset `end`."""
        decoded = ResponseLayout()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.then.append(ResultSource.read(reader, reader.enter()))
            elif tag == 18:
                decoded.otherwise.append(ResultSource.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class PrepareCommand(protobuf.Message):
    """The message `kvapi.v1.PrepareCommand`."""

    __slots__ = ("anchor", "layout", "part", "participants", "request", "transaction")
    TRANSACTION_FIELD: Final = 1
    PART_FIELD: Final = 4
    REQUEST_FIELD: Final = 5
    LAYOUT_FIELD: Final = 6

    def __init__(
        self,
        *,
        transaction: TransactionId | None = None,
        anchor: int = 0,
        participants: list[int] | None = None,
        part: TransactionPart | None = None,
        request: RequestId | None = None,
        layout: ResponseLayout | None = None,
    ) -> None:
        self.transaction = transaction
        self.anchor = anchor
        self.participants: list[int] = [] if participants is None else participants
        self.part = part
        self.request = request
        self.layout = layout

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.transaction is not None:
            protobuf.write_blob(out, 1, self.transaction.encode())
        if self.anchor:
            protobuf.write_uint32(out, 2, self.anchor)
        protobuf.write_packed(out, 3, self.participants)
        if self.part is not None:
            protobuf.write_blob(out, 4, self.part.encode())
        if self.request is not None:
            protobuf.write_blob(out, 5, self.request.encode())
        if self.layout is not None:
            protobuf.write_blob(out, 6, self.layout.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> PrepareCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return PrepareCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.PrepareCommand, data, parts_max)
        return PrepareCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> PrepareCommand:
        """Read the message that extends to the offset `end`."""
        decoded = PrepareCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.transaction is None:
                decoded.transaction = TransactionId.read(reader, reader.enter())
            elif tag == 16:
                decoded.anchor = reader.uint32()
            elif tag == 26:
                reader.packed(decoded.participants, protobuf.UINT32_MAX)
            elif tag == 34 and decoded.part is None:
                decoded.part = TransactionPart.read(reader, reader.enter())
            elif tag == 42 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 50 and decoded.layout is None:
                decoded.layout = ResponseLayout.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DecideCommand(protobuf.Message):
    """The message `kvapi.v1.DecideCommand`."""

    __slots__ = ("commit", "committed_at", "forget", "response", "succeeded", "transaction")
    TRANSACTION_FIELD: Final = 1
    FORGET_FIELD: Final = 5

    def __init__(
        self,
        *,
        transaction: TransactionId | None = None,
        commit: bool = False,
        succeeded: bool = False,
        response: bytes = b"",
        forget: list[TransactionId] | None = None,
        committed_at: int = 0,
    ) -> None:
        self.transaction = transaction
        self.commit = commit
        self.succeeded = succeeded
        self.response = response
        self.forget: list[TransactionId] = [] if forget is None else forget
        self.committed_at = committed_at

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.transaction is not None:
            protobuf.write_blob(out, 1, self.transaction.encode())
        if self.commit:
            protobuf.write_boolean(out, 2, self.commit)
        if self.succeeded:
            protobuf.write_boolean(out, 3, self.succeeded)
        if len(self.response):
            protobuf.write_blob(out, 4, self.response)
        for forget_item in self.forget:
            protobuf.write_blob(out, 5, forget_item.encode())
        if self.committed_at:
            protobuf.write_fixed64(out, 6, self.committed_at)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DecideCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DecideCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.DecideCommand, data, parts_max)
        return DecideCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DecideCommand:
        """Read the message that extends to the offset `end`."""
        decoded = DecideCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.transaction is None:
                decoded.transaction = TransactionId.read(reader, reader.enter())
            elif tag == 16:
                decoded.commit = reader.boolean()
            elif tag == 24:
                decoded.succeeded = reader.boolean()
            elif tag == 34:
                decoded.response = reader.blob()
            elif tag == 42:
                decoded.forget.append(TransactionId.read(reader, reader.enter()))
            elif tag == 49:
                decoded.committed_at = reader.fixed64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EarlyCommit(protobuf.Message):
    """The message `kvapi.v1.EarlyCommit`."""

    __slots__ = ("anchor", "anchor_vote", "decided_up_to", "response")

    def __init__(
        self, *, anchor: int = 0, anchor_vote: int = 0, decided_up_to: int = 0, response: bytes = b""
    ) -> None:
        self.anchor = anchor
        self.anchor_vote = anchor_vote
        self.decided_up_to = decided_up_to
        self.response = response

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.anchor:
            protobuf.write_uint32(out, 1, self.anchor)
        if self.anchor_vote:
            protobuf.write_uint64(out, 2, self.anchor_vote)
        if self.decided_up_to:
            protobuf.write_uint64(out, 3, self.decided_up_to)
        if len(self.response):
            protobuf.write_blob(out, 4, self.response)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EarlyCommit:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EarlyCommit.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.EarlyCommit, data, parts_max)
        return EarlyCommit.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EarlyCommit:
        """Read the message that extends to the offset `end`."""
        decoded = EarlyCommit()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.anchor = reader.uint32()
            elif tag == 16:
                decoded.anchor_vote = reader.uint64()
            elif tag == 24:
                decoded.decided_up_to = reader.uint64()
            elif tag == 34:
                decoded.response = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ResolveCommand(protobuf.Message):
    """The message `kvapi.v1.ResolveCommand`."""

    __slots__ = ("commit", "committed_at", "early", "succeeded", "transaction", "unless_voted")
    TRANSACTION_FIELD: Final = 1
    EARLY_FIELD: Final = 6

    def __init__(
        self,
        *,
        transaction: TransactionId | None = None,
        commit: bool = False,
        succeeded: bool = False,
        committed_at: int = 0,
        unless_voted: bool = False,
        early: EarlyCommit | None = None,
    ) -> None:
        self.transaction = transaction
        self.commit = commit
        self.succeeded = succeeded
        self.committed_at = committed_at
        self.unless_voted = unless_voted
        self.early = early

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.transaction is not None:
            protobuf.write_blob(out, 1, self.transaction.encode())
        if self.commit:
            protobuf.write_boolean(out, 2, self.commit)
        if self.succeeded:
            protobuf.write_boolean(out, 3, self.succeeded)
        if self.committed_at:
            protobuf.write_fixed64(out, 4, self.committed_at)
        if self.unless_voted:
            protobuf.write_boolean(out, 5, self.unless_voted)
        if self.early is not None:
            protobuf.write_blob(out, 6, self.early.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ResolveCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ResolveCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.ResolveCommand, data, parts_max)
        return ResolveCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ResolveCommand:
        """Read the message that extends to the offset `end`."""
        decoded = ResolveCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.transaction is None:
                decoded.transaction = TransactionId.read(reader, reader.enter())
            elif tag == 16:
                decoded.commit = reader.boolean()
            elif tag == 24:
                decoded.succeeded = reader.boolean()
            elif tag == 33:
                decoded.committed_at = reader.fixed64()
            elif tag == 40:
                decoded.unless_voted = reader.boolean()
            elif tag == 50 and decoded.early is None:
                decoded.early = EarlyCommit.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ForgetCommand(protobuf.Message):
    """The message `kvapi.v1.ForgetCommand`."""

    __slots__ = ("transactions",)
    TRANSACTIONS_FIELD: Final = 1

    def __init__(self, *, transactions: list[TransactionId] | None = None) -> None:
        self.transactions: list[TransactionId] = [] if transactions is None else transactions

    def encode(self) -> bytes:
        out = BytesWriter()
        for transactions_item in self.transactions:
            protobuf.write_blob(out, 1, transactions_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ForgetCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ForgetCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.ForgetCommand, data, parts_max)
        return ForgetCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ForgetCommand:
        """Read the message that extends to the offset `end`."""
        decoded = ForgetCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.transactions.append(TransactionId.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RetireCommand(protobuf.Message):
    """The message `kvapi.v1.RetireCommand`."""

    __slots__ = ("incarnation", "node")

    def __init__(self, *, node: str = "", incarnation: int = 0) -> None:
        self.node = node
        self.incarnation = incarnation

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.node:
            protobuf.write_text(out, 1, self.node)
        if self.incarnation:
            protobuf.write_uint64(out, 2, self.incarnation)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RetireCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RetireCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.RetireCommand, data, parts_max)
        return RetireCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RetireCommand:
        """Read the message that extends to the offset `end`."""
        decoded = RetireCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.node = reader.text()
            elif tag == 16:
                decoded.incarnation = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class GrantCommand(protobuf.Message):
    """The message `kvapi.v1.GrantCommand`."""

    __slots__ = ("owner", "shard", "ttl_ms")

    def __init__(self, *, ttl_ms: int = 0, shard: int = 0, owner: int = 0) -> None:
        self.ttl_ms = ttl_ms
        self.shard = shard
        self.owner = owner

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.ttl_ms:
            protobuf.write_uint64(out, 1, self.ttl_ms)
        if self.shard:
            protobuf.write_uint32(out, 2, self.shard)
        if self.owner:
            protobuf.write_uint32(out, 3, self.owner)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> GrantCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return GrantCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.GrantCommand, data, parts_max)
        return GrantCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> GrantCommand:
        """Read the message that extends to the offset `end`."""
        decoded = GrantCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.ttl_ms = reader.uint64()
            elif tag == 16:
                decoded.shard = reader.uint32()
            elif tag == 24:
                decoded.owner = reader.uint32()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class RevokeCommand(protobuf.Message):
    """The message `kvapi.v1.RevokeCommand`."""

    __slots__ = ("allowed_prefixes", "lease")

    def __init__(self, *, lease: int = 0, allowed_prefixes: list[bytes] | None = None) -> None:
        self.lease = lease
        self.allowed_prefixes: list[bytes] = [] if allowed_prefixes is None else allowed_prefixes

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.lease:
            protobuf.write_uint64(out, 1, self.lease)
        for allowed_prefixes_item in self.allowed_prefixes:
            protobuf.write_blob(out, 2, allowed_prefixes_item)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> RevokeCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return RevokeCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.RevokeCommand, data, parts_max)
        return RevokeCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> RevokeCommand:
        """Read the message that extends to the offset `end`."""
        decoded = RevokeCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.lease = reader.uint64()
            elif tag == 18:
                reader.count_part()
                decoded.allowed_prefixes.append(reader.blob())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ExpireCommand(protobuf.Message):
    """The message `kvapi.v1.ExpireCommand`."""

    __slots__ = ("renew", "resume_at")

    def __init__(self, *, renew: list[int] | None = None, resume_at: bytes = b"") -> None:
        self.renew: list[int] = [] if renew is None else renew
        self.resume_at = resume_at

    def encode(self) -> bytes:
        out = BytesWriter()
        protobuf.write_packed(out, 1, self.renew)
        if len(self.resume_at):
            protobuf.write_blob(out, 2, self.resume_at)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ExpireCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ExpireCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.ExpireCommand, data, parts_max)
        return ExpireCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ExpireCommand:
        """Read the message that extends to the offset `end`."""
        decoded = ExpireCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                reader.packed(decoded.renew, protobuf.UINT64_MAX)
            elif tag == 18:
                decoded.resume_at = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DeletePrefixCommand(protobuf.Message):
    """The message `kvapi.v1.DeletePrefixCommand`."""

    __slots__ = ("limit", "overtakes", "prefix", "start")

    def __init__(
        self, *, prefix: bytes = b"", start: bytes = b"", limit: int = 0, overtakes: bool = False
    ) -> None:
        self.prefix = prefix
        self.start = start
        self.limit = limit
        self.overtakes = overtakes

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.prefix):
            protobuf.write_blob(out, 1, self.prefix)
        if len(self.start):
            protobuf.write_blob(out, 2, self.start)
        if self.limit:
            protobuf.write_uint32(out, 3, self.limit)
        if self.overtakes:
            protobuf.write_boolean(out, 5, self.overtakes)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DeletePrefixCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DeletePrefixCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.DeletePrefixCommand, data, parts_max)
        return DeletePrefixCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DeletePrefixCommand:
        """Read the message that extends to the offset `end`."""
        decoded = DeletePrefixCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.prefix = reader.blob()
            elif tag == 18:
                decoded.start = reader.blob()
            elif tag == 24:
                decoded.limit = reader.uint32()
            elif tag == 40:
                decoded.overtakes = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdRangeRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdRangeRequest`."""

    __slots__ = (
        "count_only",
        "key",
        "keys_only",
        "limit",
        "max_create_revision",
        "max_mod_revision",
        "min_create_revision",
        "min_mod_revision",
        "range_end",
        "revision",
        "serializable",
        "sort_order",
        "sort_target",
    )

    def __init__(
        self,
        *,
        key: bytes = b"",
        range_end: bytes = b"",
        limit: int = 0,
        revision: int = 0,
        sort_order: int = 0,
        sort_target: int = 0,
        serializable: bool = False,
        keys_only: bool = False,
        count_only: bool = False,
        min_mod_revision: int = 0,
        max_mod_revision: int = 0,
        min_create_revision: int = 0,
        max_create_revision: int = 0,
    ) -> None:
        self.key = key
        self.range_end = range_end
        self.limit = limit
        self.revision = revision
        self.sort_order = sort_order
        self.sort_target = sort_target
        self.serializable = serializable
        self.keys_only = keys_only
        self.count_only = count_only
        self.min_mod_revision = min_mod_revision
        self.max_mod_revision = max_mod_revision
        self.min_create_revision = min_create_revision
        self.max_create_revision = max_create_revision

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if len(self.range_end):
            protobuf.write_blob(out, 2, self.range_end)
        if self.limit:
            protobuf.write_int64(out, 3, self.limit)
        if self.revision:
            protobuf.write_int64(out, 4, self.revision)
        if self.sort_order:
            protobuf.write_int32(out, 5, self.sort_order)
        if self.sort_target:
            protobuf.write_int32(out, 6, self.sort_target)
        if self.serializable:
            protobuf.write_boolean(out, 7, self.serializable)
        if self.keys_only:
            protobuf.write_boolean(out, 8, self.keys_only)
        if self.count_only:
            protobuf.write_boolean(out, 9, self.count_only)
        if self.min_mod_revision:
            protobuf.write_int64(out, 10, self.min_mod_revision)
        if self.max_mod_revision:
            protobuf.write_int64(out, 11, self.max_mod_revision)
        if self.min_create_revision:
            protobuf.write_int64(out, 12, self.min_create_revision)
        if self.max_create_revision:
            protobuf.write_int64(out, 13, self.max_create_revision)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdRangeRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdRangeRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdRangeRequest, data, parts_max)
        return EtcdRangeRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdRangeRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdRangeRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.range_end = reader.blob()
            elif tag == 24:
                decoded.limit = reader.int64()
            elif tag == 32:
                decoded.revision = reader.int64()
            elif tag == 40:
                decoded.sort_order = reader.int32()
            elif tag == 48:
                decoded.sort_target = reader.int32()
            elif tag == 56:
                decoded.serializable = reader.boolean()
            elif tag == 64:
                decoded.keys_only = reader.boolean()
            elif tag == 72:
                decoded.count_only = reader.boolean()
            elif tag == 80:
                decoded.min_mod_revision = reader.int64()
            elif tag == 88:
                decoded.max_mod_revision = reader.int64()
            elif tag == 96:
                decoded.min_create_revision = reader.int64()
            elif tag == 104:
                decoded.max_create_revision = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdPutRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdPutRequest`."""

    __slots__ = ("ignore_lease", "ignore_value", "key", "lease", "prev_kv", "value")

    def __init__(
        self,
        *,
        key: bytes = b"",
        value: bytes = b"",
        lease: int = 0,
        prev_kv: bool = False,
        ignore_value: bool = False,
        ignore_lease: bool = False,
    ) -> None:
        self.key = key
        self.value = value
        self.lease = lease
        self.prev_kv = prev_kv
        self.ignore_value = ignore_value
        self.ignore_lease = ignore_lease

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if len(self.value):
            protobuf.write_blob(out, 2, self.value)
        if self.lease:
            protobuf.write_int64(out, 3, self.lease)
        if self.prev_kv:
            protobuf.write_boolean(out, 4, self.prev_kv)
        if self.ignore_value:
            protobuf.write_boolean(out, 5, self.ignore_value)
        if self.ignore_lease:
            protobuf.write_boolean(out, 6, self.ignore_lease)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdPutRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdPutRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdPutRequest, data, parts_max)
        return EtcdPutRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdPutRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdPutRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.value = reader.blob()
            elif tag == 24:
                decoded.lease = reader.int64()
            elif tag == 32:
                decoded.prev_kv = reader.boolean()
            elif tag == 40:
                decoded.ignore_value = reader.boolean()
            elif tag == 48:
                decoded.ignore_lease = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdDeleteRangeRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdDeleteRangeRequest`."""

    __slots__ = ("key", "prev_kv", "range_end")

    def __init__(self, *, key: bytes = b"", range_end: bytes = b"", prev_kv: bool = False) -> None:
        self.key = key
        self.range_end = range_end
        self.prev_kv = prev_kv

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if len(self.range_end):
            protobuf.write_blob(out, 2, self.range_end)
        if self.prev_kv:
            protobuf.write_boolean(out, 3, self.prev_kv)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdDeleteRangeRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdDeleteRangeRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdDeleteRangeRequest, data, parts_max)
        return EtcdDeleteRangeRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdDeleteRangeRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdDeleteRangeRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.range_end = reader.blob()
            elif tag == 24:
                decoded.prev_kv = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdCompare(protobuf.Message):
    """The message `kvapi.v1.EtcdCompare`."""

    __slots__ = (
        "create_revision",
        "key",
        "lease",
        "mod_revision",
        "range_end",
        "result",
        "target",
        "value",
        "version",
    )

    def __init__(
        self,
        *,
        result: int = 0,
        target: int = 0,
        key: bytes = b"",
        version: int | None = None,
        create_revision: int | None = None,
        mod_revision: int | None = None,
        value: bytes | None = None,
        lease: int | None = None,
        range_end: bytes = b"",
    ) -> None:
        self.result = result
        self.target = target
        self.key = key
        self.version = version
        self.create_revision = create_revision
        self.mod_revision = mod_revision
        self.value = value
        self.lease = lease
        self.range_end = range_end

    @property
    def which_target_union(self) -> str:
        """The name of the member of the oneof `target_union` that is set, or an empty string."""
        if self.version is not None:
            return "version"
        if self.create_revision is not None:
            return "create_revision"
        if self.mod_revision is not None:
            return "mod_revision"
        if self.value is not None:
            return "value"
        if self.lease is not None:
            return "lease"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.result:
            protobuf.write_int32(out, 1, self.result)
        if self.target:
            protobuf.write_int32(out, 2, self.target)
        if len(self.key):
            protobuf.write_blob(out, 3, self.key)
        if self.version is not None:
            protobuf.write_int64(out, 4, self.version)
        if self.create_revision is not None:
            protobuf.write_int64(out, 5, self.create_revision)
        if self.mod_revision is not None:
            protobuf.write_int64(out, 6, self.mod_revision)
        if self.value is not None:
            protobuf.write_blob(out, 7, self.value)
        if self.lease is not None:
            protobuf.write_int64(out, 8, self.lease)
        if len(self.range_end):
            protobuf.write_blob(out, 64, self.range_end)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdCompare:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdCompare.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdCompare, data, parts_max)
        return EtcdCompare.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdCompare:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdCompare()
        has_target_union = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.result = reader.int32()
            elif tag == 16:
                decoded.target = reader.int32()
            elif tag == 26:
                decoded.key = reader.blob()
            elif tag == 32 and not has_target_union:
                has_target_union = True
                decoded.version = reader.int64()
            elif tag == 40 and not has_target_union:
                has_target_union = True
                decoded.create_revision = reader.int64()
            elif tag == 48 and not has_target_union:
                has_target_union = True
                decoded.mod_revision = reader.int64()
            elif tag == 58 and not has_target_union:
                has_target_union = True
                decoded.value = reader.blob()
            elif tag == 64 and not has_target_union:
                has_target_union = True
                decoded.lease = reader.int64()
            elif tag == 514:
                decoded.range_end = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdRequestOp(protobuf.Message):
    """The message `kvapi.v1.EtcdRequestOp`."""

    __slots__ = ("request_delete_range", "request_put", "request_range", "request_txn")
    REQUEST_RANGE_FIELD: Final = 1
    REQUEST_PUT_FIELD: Final = 2
    REQUEST_DELETE_RANGE_FIELD: Final = 3
    REQUEST_TXN_FIELD: Final = 4

    def __init__(
        self,
        *,
        request_range: EtcdRangeRequest | None = None,
        request_put: EtcdPutRequest | None = None,
        request_delete_range: EtcdDeleteRangeRequest | None = None,
        request_txn: EtcdTxnRequest | None = None,
    ) -> None:
        self.request_range = request_range
        self.request_put = request_put
        self.request_delete_range = request_delete_range
        self.request_txn = request_txn

    @property
    def which_request(self) -> str:
        """The name of the member of the oneof `request` that is set, or an empty string."""
        if self.request_range is not None:
            return "request_range"
        if self.request_put is not None:
            return "request_put"
        if self.request_delete_range is not None:
            return "request_delete_range"
        if self.request_txn is not None:
            return "request_txn"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.request_range is not None:
            protobuf.write_blob(out, 1, self.request_range.encode())
        if self.request_put is not None:
            protobuf.write_blob(out, 2, self.request_put.encode())
        if self.request_delete_range is not None:
            protobuf.write_blob(out, 3, self.request_delete_range.encode())
        if self.request_txn is not None:
            protobuf.write_blob(out, 4, self.request_txn.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdRequestOp:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdRequestOp.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdRequestOp, data, parts_max)
        return EtcdRequestOp.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdRequestOp:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdRequestOp()
        has_request = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and not has_request:
                has_request = True
                decoded.request_range = EtcdRangeRequest.read(reader, reader.enter())
            elif tag == 18 and not has_request:
                has_request = True
                decoded.request_put = EtcdPutRequest.read(reader, reader.enter())
            elif tag == 26 and not has_request:
                has_request = True
                decoded.request_delete_range = EtcdDeleteRangeRequest.read(reader, reader.enter())
            elif tag == 34 and not has_request:
                has_request = True
                decoded.request_txn = EtcdTxnRequest.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdTxnRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdTxnRequest`."""

    __slots__ = ("compare", "failure", "success")
    COMPARE_FIELD: Final = 1
    SUCCESS_FIELD: Final = 2
    FAILURE_FIELD: Final = 3

    def __init__(
        self,
        *,
        compare: list[EtcdCompare] | None = None,
        success: list[EtcdRequestOp] | None = None,
        failure: list[EtcdRequestOp] | None = None,
    ) -> None:
        self.compare: list[EtcdCompare] = [] if compare is None else compare
        self.success: list[EtcdRequestOp] = [] if success is None else success
        self.failure: list[EtcdRequestOp] = [] if failure is None else failure

    def encode(self) -> bytes:
        out = BytesWriter()
        for compare_item in self.compare:
            protobuf.write_blob(out, 1, compare_item.encode())
        for success_item in self.success:
            protobuf.write_blob(out, 2, success_item.encode())
        for failure_item in self.failure:
            protobuf.write_blob(out, 3, failure_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdTxnRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdTxnRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdTxnRequest, data, parts_max)
        return EtcdTxnRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdTxnRequest:
        """Read the message that extends to the offset `end`."""
        reader.nest(1)
        decoded = EtcdTxnRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.compare.append(EtcdCompare.read(reader, reader.enter()))
            elif tag == 18:
                decoded.success.append(EtcdRequestOp.read(reader, reader.enter()))
            elif tag == 26:
                decoded.failure.append(EtcdRequestOp.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        reader.nest(-1)
        return decoded


class EtcdCompactionRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdCompactionRequest`."""

    __slots__ = ("physical", "revision")

    def __init__(self, *, revision: int = 0, physical: bool = False) -> None:
        self.revision = revision
        self.physical = physical

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.revision:
            protobuf.write_int64(out, 1, self.revision)
        if self.physical:
            protobuf.write_boolean(out, 2, self.physical)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdCompactionRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdCompactionRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdCompactionRequest, data, parts_max)
        return EtcdCompactionRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdCompactionRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdCompactionRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.revision = reader.int64()
            elif tag == 16:
                decoded.physical = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdLeaseGrantRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdLeaseGrantRequest`."""

    __slots__ = ("ID", "TTL")

    def __init__(self, *, TTL: int = 0, ID: int = 0) -> None:
        self.TTL = TTL
        self.ID = ID

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.TTL:
            protobuf.write_int64(out, 1, self.TTL)
        if self.ID:
            protobuf.write_int64(out, 2, self.ID)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdLeaseGrantRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdLeaseGrantRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdLeaseGrantRequest, data, parts_max)
        return EtcdLeaseGrantRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdLeaseGrantRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdLeaseGrantRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.TTL = reader.int64()
            elif tag == 16:
                decoded.ID = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdLeaseTimeToLiveRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdLeaseTimeToLiveRequest`."""

    __slots__ = ("ID", "keys")

    def __init__(self, *, ID: int = 0, keys: bool = False) -> None:
        self.ID = ID
        self.keys = keys

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.ID:
            protobuf.write_int64(out, 1, self.ID)
        if self.keys:
            protobuf.write_boolean(out, 2, self.keys)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdLeaseTimeToLiveRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdLeaseTimeToLiveRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdLeaseTimeToLiveRequest, data, parts_max)
        return EtcdLeaseTimeToLiveRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdLeaseTimeToLiveRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdLeaseTimeToLiveRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.ID = reader.int64()
            elif tag == 16:
                decoded.keys = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EtcdEmptyRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdEmptyRequest`."""

    __slots__ = ()

    def encode(self) -> bytes:
        out = BytesWriter()
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdEmptyRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdEmptyRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdEmptyRequest, data, parts_max)
        return EtcdEmptyRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdEmptyRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdEmptyRequest()
        reader.leave(end)
        return decoded


class EtcdHashRequest(protobuf.Message):
    """The message `kvapi.v1.EtcdHashRequest`."""

    __slots__ = ("revision",)

    def __init__(self, *, revision: int = 0) -> None:
        self.revision = revision

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.revision:
            protobuf.write_int64(out, 1, self.revision)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EtcdHashRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EtcdHashRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(etcd_pb2.EtcdHashRequest, data, parts_max)
        return EtcdHashRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EtcdHashRequest:
        """Read the message that extends to the offset `end`."""
        decoded = EtcdHashRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.revision = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceChanges(protobuf.Message):
    """The message `kvapi.v1.KeyspaceChanges`."""

    __slots__ = ("key", "no_delete", "no_put", "prev_kv", "range_end", "start_revision", "wait")

    def __init__(
        self,
        *,
        key: bytes = b"",
        range_end: bytes = b"",
        start_revision: int = 0,
        prev_kv: bool = False,
        no_put: bool = False,
        no_delete: bool = False,
        wait: bool = False,
    ) -> None:
        self.key = key
        self.range_end = range_end
        self.start_revision = start_revision
        self.prev_kv = prev_kv
        self.no_put = no_put
        self.no_delete = no_delete
        self.wait = wait

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if len(self.range_end):
            protobuf.write_blob(out, 2, self.range_end)
        if self.start_revision:
            protobuf.write_int64(out, 3, self.start_revision)
        if self.prev_kv:
            protobuf.write_boolean(out, 4, self.prev_kv)
        if self.no_put:
            protobuf.write_boolean(out, 5, self.no_put)
        if self.no_delete:
            protobuf.write_boolean(out, 6, self.no_delete)
        if self.wait:
            protobuf.write_boolean(out, 7, self.wait)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceChanges:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceChanges.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceChanges, data, parts_max)
        return KeyspaceChanges.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceChanges:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceChanges()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.range_end = reader.blob()
            elif tag == 24:
                decoded.start_revision = reader.int64()
            elif tag == 32:
                decoded.prev_kv = reader.boolean()
            elif tag == 40:
                decoded.no_put = reader.boolean()
            elif tag == 48:
                decoded.no_delete = reader.boolean()
            elif tag == 56:
                decoded.wait = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceDescribe(protobuf.Message):
    """The message `kvapi.v1.KeyspaceDescribe`."""

    __slots__ = ("linearizable",)

    def __init__(self, *, linearizable: bool = False) -> None:
        self.linearizable = linearizable

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.linearizable:
            protobuf.write_boolean(out, 1, self.linearizable)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceDescribe:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceDescribe.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceDescribe, data, parts_max)
        return KeyspaceDescribe.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceDescribe:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceDescribe()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.linearizable = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceCreate(protobuf.Message):
    """The message `kvapi.v1.KeyspaceCreate`."""

    __slots__ = ("following", "request_limits", "retention")
    RETENTION_FIELD: Final = 1
    REQUEST_LIMITS_FIELD: Final = 50

    def __init__(
        self,
        *,
        retention: KeyspaceRetention | None = None,
        following: bool = False,
        request_limits: KeyspaceLimits | None = None,
    ) -> None:
        self.retention = retention
        self.following = following
        self.request_limits = request_limits

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.retention is not None:
            protobuf.write_blob(out, 1, self.retention.encode())
        if self.following:
            protobuf.write_boolean(out, 2, self.following)
        if self.request_limits is not None:
            protobuf.write_blob(out, 50, self.request_limits.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceCreate:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceCreate.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceCreate, data, parts_max)
        return KeyspaceCreate.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceCreate:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceCreate()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.retention is None:
                decoded.retention = KeyspaceRetention.read(reader, reader.enter())
            elif tag == 16:
                decoded.following = reader.boolean()
            elif tag == 402 and decoded.request_limits is None:
                decoded.request_limits = KeyspaceLimits.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceImport(protobuf.Message):
    """The message `kvapi.v1.KeyspaceImport`."""

    __slots__ = ("events", "first_ordinal", "keys", "promote", "revision")
    KEYS_FIELD: Final = 1
    EVENTS_FIELD: Final = 2

    def __init__(
        self,
        *,
        keys: list[EtcdKeyValue] | None = None,
        events: list[EtcdEvent] | None = None,
        first_ordinal: int = 0,
        revision: int = 0,
        promote: bool = False,
    ) -> None:
        self.keys: list[EtcdKeyValue] = [] if keys is None else keys
        self.events: list[EtcdEvent] = [] if events is None else events
        self.first_ordinal = first_ordinal
        self.revision = revision
        self.promote = promote

    def encode(self) -> bytes:
        out = BytesWriter()
        for keys_item in self.keys:
            protobuf.write_blob(out, 1, keys_item.encode())
        for events_item in self.events:
            protobuf.write_blob(out, 2, events_item.encode())
        if self.first_ordinal:
            protobuf.write_uint32(out, 3, self.first_ordinal)
        if self.revision:
            protobuf.write_int64(out, 4, self.revision)
        if self.promote:
            protobuf.write_boolean(out, 5, self.promote)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceImport:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceImport.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceImport, data, parts_max)
        return KeyspaceImport.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceImport:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceImport()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.keys.append(EtcdKeyValue.read(reader, reader.enter()))
            elif tag == 18:
                decoded.events.append(EtcdEvent.read(reader, reader.enter()))
            elif tag == 24:
                decoded.first_ordinal = reader.uint32()
            elif tag == 32:
                decoded.revision = reader.int64()
            elif tag == 40:
                decoded.promote = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceRequest(protobuf.Message):
    """The message `kvapi.v1.KeyspaceRequest`."""

    __slots__ = (
        "allowed_prefixes",
        "announce",
        "changes",
        "compact",
        "copy",
        "create",
        "delete_range",
        "describe",
        "drop",
        "hash",
        "importing",
        "keyspace",
        "lease_grant",
        "lease_keep_alive",
        "lease_leases",
        "lease_revoke",
        "lease_time_to_live",
        "list_shard",
        "member",
        "omits_deleted_keys",
        "own_leases_only",
        "owner",
        "put",
        "range",
        "request",
        "retain",
        "set_limits",
        "shard",
        "txn",
    )
    REQUEST_FIELD: Final = 2
    RANGE_FIELD: Final = 7
    PUT_FIELD: Final = 8
    DELETE_RANGE_FIELD: Final = 9
    TXN_FIELD: Final = 10
    COMPACT_FIELD: Final = 11
    LEASE_GRANT_FIELD: Final = 12
    LEASE_REVOKE_FIELD: Final = 13
    LEASE_KEEP_ALIVE_FIELD: Final = 14
    LEASE_TIME_TO_LIVE_FIELD: Final = 15
    LEASE_LEASES_FIELD: Final = 16
    HASH_FIELD: Final = 17
    CHANGES_FIELD: Final = 18
    DESCRIBE_FIELD: Final = 19
    CREATE_FIELD: Final = 21
    RETAIN_FIELD: Final = 22
    DROP_FIELD: Final = 23
    COPY_FIELD: Final = 24
    ANNOUNCE_FIELD: Final = 25
    SET_LIMITS_FIELD: Final = 50

    def __init__(
        self,
        *,
        keyspace: str = "",
        request: RequestId | None = None,
        member: int = 0,
        owner: int = 0,
        own_leases_only: bool = False,
        importing: bool = False,
        range: EtcdRangeRequest | None = None,
        put: EtcdPutRequest | None = None,
        delete_range: EtcdDeleteRangeRequest | None = None,
        txn: EtcdTxnRequest | None = None,
        compact: EtcdCompactionRequest | None = None,
        lease_grant: EtcdLeaseGrantRequest | None = None,
        lease_revoke: EtcdLeaseRequest | None = None,
        lease_keep_alive: EtcdLeaseRequest | None = None,
        lease_time_to_live: EtcdLeaseTimeToLiveRequest | None = None,
        lease_leases: EtcdEmptyRequest | None = None,
        hash: EtcdHashRequest | None = None,
        changes: KeyspaceChanges | None = None,
        describe: KeyspaceDescribe | None = None,
        list_shard: int | None = None,
        create: KeyspaceCreate | None = None,
        retain: KeyspaceRetention | None = None,
        drop: EtcdEmptyRequest | None = None,
        copy: KeyspaceImport | None = None,
        announce: KeyspaceEndpoint | None = None,
        shard: int = 0,
        allowed_prefixes: list[bytes] | None = None,
        omits_deleted_keys: bool = False,
        set_limits: KeyspaceLimits | None = None,
    ) -> None:
        self.keyspace = keyspace
        self.request = request
        self.member = member
        self.owner = owner
        self.own_leases_only = own_leases_only
        self.importing = importing
        self.range = range
        self.put = put
        self.delete_range = delete_range
        self.txn = txn
        self.compact = compact
        self.lease_grant = lease_grant
        self.lease_revoke = lease_revoke
        self.lease_keep_alive = lease_keep_alive
        self.lease_time_to_live = lease_time_to_live
        self.lease_leases = lease_leases
        self.hash = hash
        self.changes = changes
        self.describe = describe
        self.list_shard = list_shard
        self.create = create
        self.retain = retain
        self.drop = drop
        self.copy = copy
        self.announce = announce
        self.shard = shard
        self.allowed_prefixes: list[bytes] = [] if allowed_prefixes is None else allowed_prefixes
        self.omits_deleted_keys = omits_deleted_keys
        self.set_limits = set_limits

    @property
    def which_operation(self) -> str:
        """The name of the member of the oneof `operation` that is set, or an empty string."""
        if self.range is not None:
            return "range"
        if self.put is not None:
            return "put"
        if self.delete_range is not None:
            return "delete_range"
        if self.txn is not None:
            return "txn"
        if self.compact is not None:
            return "compact"
        if self.lease_grant is not None:
            return "lease_grant"
        if self.lease_revoke is not None:
            return "lease_revoke"
        if self.lease_keep_alive is not None:
            return "lease_keep_alive"
        if self.lease_time_to_live is not None:
            return "lease_time_to_live"
        if self.lease_leases is not None:
            return "lease_leases"
        if self.hash is not None:
            return "hash"
        if self.changes is not None:
            return "changes"
        if self.describe is not None:
            return "describe"
        if self.list_shard is not None:
            return "list_shard"
        if self.create is not None:
            return "create"
        if self.retain is not None:
            return "retain"
        if self.drop is not None:
            return "drop"
        if self.copy is not None:
            return "copy"
        if self.announce is not None:
            return "announce"
        if self.set_limits is not None:
            return "set_limits"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.keyspace:
            protobuf.write_text(out, 1, self.keyspace)
        if self.request is not None:
            protobuf.write_blob(out, 2, self.request.encode())
        if self.member:
            protobuf.write_fixed64(out, 3, self.member)
        if self.owner:
            protobuf.write_uint32(out, 4, self.owner)
        if self.own_leases_only:
            protobuf.write_boolean(out, 5, self.own_leases_only)
        if self.importing:
            protobuf.write_boolean(out, 6, self.importing)
        if self.range is not None:
            protobuf.write_blob(out, 7, self.range.encode())
        if self.put is not None:
            protobuf.write_blob(out, 8, self.put.encode())
        if self.delete_range is not None:
            protobuf.write_blob(out, 9, self.delete_range.encode())
        if self.txn is not None:
            protobuf.write_blob(out, 10, self.txn.encode())
        if self.compact is not None:
            protobuf.write_blob(out, 11, self.compact.encode())
        if self.lease_grant is not None:
            protobuf.write_blob(out, 12, self.lease_grant.encode())
        if self.lease_revoke is not None:
            protobuf.write_blob(out, 13, self.lease_revoke.encode())
        if self.lease_keep_alive is not None:
            protobuf.write_blob(out, 14, self.lease_keep_alive.encode())
        if self.lease_time_to_live is not None:
            protobuf.write_blob(out, 15, self.lease_time_to_live.encode())
        if self.lease_leases is not None:
            protobuf.write_blob(out, 16, self.lease_leases.encode())
        if self.hash is not None:
            protobuf.write_blob(out, 17, self.hash.encode())
        if self.changes is not None:
            protobuf.write_blob(out, 18, self.changes.encode())
        if self.describe is not None:
            protobuf.write_blob(out, 19, self.describe.encode())
        if self.list_shard is not None:
            protobuf.write_uint32(out, 20, self.list_shard)
        if self.create is not None:
            protobuf.write_blob(out, 21, self.create.encode())
        if self.retain is not None:
            protobuf.write_blob(out, 22, self.retain.encode())
        if self.drop is not None:
            protobuf.write_blob(out, 23, self.drop.encode())
        if self.copy is not None:
            protobuf.write_blob(out, 24, self.copy.encode())
        if self.announce is not None:
            protobuf.write_blob(out, 25, self.announce.encode())
        if self.shard:
            protobuf.write_uint32(out, 26, self.shard)
        for allowed_prefixes_item in self.allowed_prefixes:
            protobuf.write_blob(out, 27, allowed_prefixes_item)
        if self.omits_deleted_keys:
            protobuf.write_boolean(out, 40, self.omits_deleted_keys)
        if self.set_limits is not None:
            protobuf.write_blob(out, 50, self.set_limits.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceRequest, data, parts_max)
        return KeyspaceRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceRequest:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceRequest()
        has_operation = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.keyspace = reader.text()
            elif tag == 18 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 25:
                decoded.member = reader.fixed64()
            elif tag == 32:
                decoded.owner = reader.uint32()
            elif tag == 40:
                decoded.own_leases_only = reader.boolean()
            elif tag == 48:
                decoded.importing = reader.boolean()
            elif tag == 58 and not has_operation:
                has_operation = True
                decoded.range = EtcdRangeRequest.read(reader, reader.enter())
            elif tag == 66 and not has_operation:
                has_operation = True
                decoded.put = EtcdPutRequest.read(reader, reader.enter())
            elif tag == 74 and not has_operation:
                has_operation = True
                decoded.delete_range = EtcdDeleteRangeRequest.read(reader, reader.enter())
            elif tag == 82 and not has_operation:
                has_operation = True
                decoded.txn = EtcdTxnRequest.read(reader, reader.enter())
            elif tag == 90 and not has_operation:
                has_operation = True
                decoded.compact = EtcdCompactionRequest.read(reader, reader.enter())
            elif tag == 98 and not has_operation:
                has_operation = True
                decoded.lease_grant = EtcdLeaseGrantRequest.read(reader, reader.enter())
            elif tag == 106 and not has_operation:
                has_operation = True
                decoded.lease_revoke = EtcdLeaseRequest.read(reader, reader.enter())
            elif tag == 114 and not has_operation:
                has_operation = True
                decoded.lease_keep_alive = EtcdLeaseRequest.read(reader, reader.enter())
            elif tag == 122 and not has_operation:
                has_operation = True
                decoded.lease_time_to_live = EtcdLeaseTimeToLiveRequest.read(reader, reader.enter())
            elif tag == 130 and not has_operation:
                has_operation = True
                decoded.lease_leases = EtcdEmptyRequest.read(reader, reader.enter())
            elif tag == 138 and not has_operation:
                has_operation = True
                decoded.hash = EtcdHashRequest.read(reader, reader.enter())
            elif tag == 146 and not has_operation:
                has_operation = True
                decoded.changes = KeyspaceChanges.read(reader, reader.enter())
            elif tag == 154 and not has_operation:
                has_operation = True
                decoded.describe = KeyspaceDescribe.read(reader, reader.enter())
            elif tag == 160 and not has_operation:
                has_operation = True
                decoded.list_shard = reader.uint32()
            elif tag == 170 and not has_operation:
                has_operation = True
                decoded.create = KeyspaceCreate.read(reader, reader.enter())
            elif tag == 178 and not has_operation:
                has_operation = True
                decoded.retain = KeyspaceRetention.read(reader, reader.enter())
            elif tag == 186 and not has_operation:
                has_operation = True
                decoded.drop = EtcdEmptyRequest.read(reader, reader.enter())
            elif tag == 194 and not has_operation:
                has_operation = True
                decoded.copy = KeyspaceImport.read(reader, reader.enter())
            elif tag == 202 and not has_operation:
                has_operation = True
                decoded.announce = KeyspaceEndpoint.read(reader, reader.enter())
            elif tag == 208:
                decoded.shard = reader.uint32()
            elif tag == 218:
                reader.count_part()
                decoded.allowed_prefixes.append(reader.blob())
            elif tag == 320:
                decoded.omits_deleted_keys = reader.boolean()
            elif tag == 402 and not has_operation:
                has_operation = True
                decoded.set_limits = KeyspaceLimits.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceCollectCommand(protobuf.Message):
    """The message `kvapi.v1.KeyspaceCollectCommand`."""

    __slots__ = ("is_urgent", "keyspace", "limit")

    def __init__(self, *, keyspace: str = "", limit: int = 0, is_urgent: bool = False) -> None:
        self.keyspace = keyspace
        self.limit = limit
        self.is_urgent = is_urgent

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.keyspace:
            protobuf.write_text(out, 1, self.keyspace)
        if self.limit:
            protobuf.write_uint32(out, 2, self.limit)
        if self.is_urgent:
            protobuf.write_boolean(out, 3, self.is_urgent)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceCollectCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceCollectCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(keyspaces_pb2.KeyspaceCollectCommand, data, parts_max)
        return KeyspaceCollectCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceCollectCommand:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceCollectCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.keyspace = reader.text()
            elif tag == 16:
                decoded.limit = reader.uint32()
            elif tag == 24:
                decoded.is_urgent = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceStepCommand(protobuf.Message):
    """The message `kvapi.v1.KeyspaceStepCommand`."""

    __slots__ = ("keyspace",)

    def __init__(self, *, keyspace: str = "") -> None:
        self.keyspace = keyspace

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.keyspace:
            protobuf.write_text(out, 1, self.keyspace)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceStepCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceStepCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.KeyspaceStepCommand, data, parts_max)
        return KeyspaceStepCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceStepCommand:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceStepCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.keyspace = reader.text()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class BatchedWrite(protobuf.Message):
    """The message `kvapi.v1.BatchedWrite`."""

    __slots__ = ("after", "key", "request", "ttl_ms", "value")
    REQUEST_FIELD: Final = 4
    AFTER_FIELD: Final = 5

    def __init__(
        self,
        *,
        key: bytes = b"",
        value: bytes | None = None,
        ttl_ms: int = 0,
        request: RequestId | None = None,
        after: list[OriginPosition] | None = None,
    ) -> None:
        self.key = key
        self.value = value
        self.ttl_ms = ttl_ms
        self.request = request
        self.after: list[OriginPosition] = [] if after is None else after

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.key):
            protobuf.write_blob(out, 1, self.key)
        if self.value is not None:
            protobuf.write_blob(out, 2, self.value)
        if self.ttl_ms:
            protobuf.write_uint64(out, 3, self.ttl_ms)
        if self.request is not None:
            protobuf.write_blob(out, 4, self.request.encode())
        for after_item in self.after:
            protobuf.write_blob(out, 5, after_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> BatchedWrite:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return BatchedWrite.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.BatchedWrite, data, parts_max)
        return BatchedWrite.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> BatchedWrite:
        """Read the message that extends to the offset `end`."""
        decoded = BatchedWrite()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.key = reader.blob()
            elif tag == 18:
                decoded.value = reader.blob()
            elif tag == 24:
                decoded.ttl_ms = reader.uint64()
            elif tag == 34 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 42:
                decoded.after.append(OriginPosition.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class BatchCommand(protobuf.Message):
    """The message `kvapi.v1.BatchCommand`."""

    __slots__ = ("writes",)
    WRITES_FIELD: Final = 1

    def __init__(self, *, writes: list[BatchedWrite] | None = None) -> None:
        self.writes: list[BatchedWrite] = [] if writes is None else writes

    def encode(self) -> bytes:
        out = BytesWriter()
        for writes_item in self.writes:
            protobuf.write_blob(out, 1, writes_item.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> BatchCommand:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return BatchCommand.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.BatchCommand, data, parts_max)
        return BatchCommand.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> BatchCommand:
        """Read the message that extends to the offset `end`."""
        decoded = BatchCommand()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.writes.append(BatchedWrite.read(reader, reader.enter()))
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class Command(protobuf.Message):
    """The message `kvapi.v1.Command`."""

    __slots__ = (
        "after",
        "age_ms",
        "batch",
        "begins_history",
        "cluster",
        "collect",
        "configure",
        "decide",
        "delete",
        "delete_prefix",
        "expire",
        "forget",
        "grant",
        "hlc",
        "keyspace",
        "keyspace_collect",
        "keyspace_step",
        "prepare",
        "put",
        "request",
        "resolve",
        "retire",
        "revoke",
        "sequence",
        "space_allowance",
        "term_start",
        "traceparent",
        "transact",
    )
    TERM_START_FIELD: Final = 2
    PUT_FIELD: Final = 3
    DELETE_FIELD: Final = 4
    SEQUENCE_FIELD: Final = 5
    COLLECT_FIELD: Final = 6
    TRANSACT_FIELD: Final = 7
    PREPARE_FIELD: Final = 8
    DECIDE_FIELD: Final = 9
    RESOLVE_FIELD: Final = 10
    FORGET_FIELD: Final = 11
    CONFIGURE_FIELD: Final = 12
    CLUSTER_FIELD: Final = 13
    REQUEST_FIELD: Final = 15
    RETIRE_FIELD: Final = 16
    GRANT_FIELD: Final = 18
    REVOKE_FIELD: Final = 19
    EXPIRE_FIELD: Final = 20
    DELETE_PREFIX_FIELD: Final = 23
    KEYSPACE_FIELD: Final = 24
    KEYSPACE_COLLECT_FIELD: Final = 25
    AFTER_FIELD: Final = 27
    BATCH_FIELD: Final = 28
    KEYSPACE_STEP_FIELD: Final = 40

    def __init__(
        self,
        *,
        hlc: int = 0,
        term_start: TermStartCommand | None = None,
        put: PutCommand | None = None,
        delete: DeleteCommand | None = None,
        sequence: SequenceCommand | None = None,
        collect: CollectCommand | None = None,
        transact: TransactCommand | None = None,
        prepare: PrepareCommand | None = None,
        decide: DecideCommand | None = None,
        resolve: ResolveCommand | None = None,
        forget: ForgetCommand | None = None,
        configure: replication_pb2.ConfigureCommand | None = None,
        cluster: members_pb2.ClusterCommand | None = None,
        request: RequestId | None = None,
        retire: RetireCommand | None = None,
        traceparent: str = "",
        grant: GrantCommand | None = None,
        revoke: RevokeCommand | None = None,
        expire: ExpireCommand | None = None,
        age_ms: int = 0,
        begins_history: bool = False,
        delete_prefix: DeletePrefixCommand | None = None,
        keyspace: KeyspaceRequest | None = None,
        keyspace_collect: KeyspaceCollectCommand | None = None,
        space_allowance: int = 0,
        after: list[OriginPosition] | None = None,
        batch: BatchCommand | None = None,
        keyspace_step: KeyspaceStepCommand | None = None,
    ) -> None:
        self.hlc = hlc
        self.term_start = term_start
        self.put = put
        self.delete = delete
        self.sequence = sequence
        self.collect = collect
        self.transact = transact
        self.prepare = prepare
        self.decide = decide
        self.resolve = resolve
        self.forget = forget
        self.configure = configure
        self.cluster = cluster
        self.request = request
        self.retire = retire
        self.traceparent = traceparent
        self.grant = grant
        self.revoke = revoke
        self.expire = expire
        self.age_ms = age_ms
        self.begins_history = begins_history
        self.delete_prefix = delete_prefix
        self.keyspace = keyspace
        self.keyspace_collect = keyspace_collect
        self.space_allowance = space_allowance
        self.after: list[OriginPosition] = [] if after is None else after
        self.batch = batch
        self.keyspace_step = keyspace_step

    @property
    def which_operation(self) -> str:
        """The name of the member of the oneof `operation` that is set, or an empty string."""
        if self.term_start is not None:
            return "term_start"
        if self.put is not None:
            return "put"
        if self.delete is not None:
            return "delete"
        if self.sequence is not None:
            return "sequence"
        if self.collect is not None:
            return "collect"
        if self.transact is not None:
            return "transact"
        if self.prepare is not None:
            return "prepare"
        if self.decide is not None:
            return "decide"
        if self.resolve is not None:
            return "resolve"
        if self.forget is not None:
            return "forget"
        if self.configure is not None:
            return "configure"
        if self.cluster is not None:
            return "cluster"
        if self.retire is not None:
            return "retire"
        if self.grant is not None:
            return "grant"
        if self.revoke is not None:
            return "revoke"
        if self.expire is not None:
            return "expire"
        if self.delete_prefix is not None:
            return "delete_prefix"
        if self.keyspace is not None:
            return "keyspace"
        if self.keyspace_collect is not None:
            return "keyspace_collect"
        if self.batch is not None:
            return "batch"
        if self.keyspace_step is not None:
            return "keyspace_step"
        return ""

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.hlc:
            protobuf.write_fixed64(out, 1, self.hlc)
        if self.term_start is not None:
            protobuf.write_blob(out, 2, self.term_start.encode())
        if self.put is not None:
            protobuf.write_blob(out, 3, self.put.encode())
        if self.delete is not None:
            protobuf.write_blob(out, 4, self.delete.encode())
        if self.sequence is not None:
            protobuf.write_blob(out, 5, self.sequence.encode())
        if self.collect is not None:
            protobuf.write_blob(out, 6, self.collect.encode())
        if self.transact is not None:
            protobuf.write_blob(out, 7, self.transact.encode())
        if self.prepare is not None:
            protobuf.write_blob(out, 8, self.prepare.encode())
        if self.decide is not None:
            protobuf.write_blob(out, 9, self.decide.encode())
        if self.resolve is not None:
            protobuf.write_blob(out, 10, self.resolve.encode())
        if self.forget is not None:
            protobuf.write_blob(out, 11, self.forget.encode())
        if self.configure is not None:
            protobuf.write_blob(out, 12, self.configure.SerializeToString())
        if self.cluster is not None:
            protobuf.write_blob(out, 13, self.cluster.SerializeToString())
        if self.request is not None:
            protobuf.write_blob(out, 15, self.request.encode())
        if self.retire is not None:
            protobuf.write_blob(out, 16, self.retire.encode())
        if self.traceparent:
            protobuf.write_text(out, 17, self.traceparent)
        if self.grant is not None:
            protobuf.write_blob(out, 18, self.grant.encode())
        if self.revoke is not None:
            protobuf.write_blob(out, 19, self.revoke.encode())
        if self.expire is not None:
            protobuf.write_blob(out, 20, self.expire.encode())
        if self.age_ms:
            protobuf.write_uint64(out, 21, self.age_ms)
        if self.begins_history:
            protobuf.write_boolean(out, 22, self.begins_history)
        if self.delete_prefix is not None:
            protobuf.write_blob(out, 23, self.delete_prefix.encode())
        if self.keyspace is not None:
            protobuf.write_blob(out, 24, self.keyspace.encode())
        if self.keyspace_collect is not None:
            protobuf.write_blob(out, 25, self.keyspace_collect.encode())
        if self.space_allowance:
            protobuf.write_uint64(out, 26, self.space_allowance)
        for after_item in self.after:
            protobuf.write_blob(out, 27, after_item.encode())
        if self.batch is not None:
            protobuf.write_blob(out, 28, self.batch.encode())
        if self.keyspace_step is not None:
            protobuf.write_blob(out, 40, self.keyspace_step.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> Command:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return Command.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.Command, data, parts_max)
        return Command.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> Command:
        """Read the message that extends to the offset `end`."""
        decoded = Command()
        has_operation = False
        while reader.at < end:
            tag = reader.tag()
            if tag == 9:
                decoded.hlc = reader.fixed64()
            elif tag == 18 and not has_operation:
                has_operation = True
                decoded.term_start = TermStartCommand.read(reader, reader.enter())
            elif tag == 26 and not has_operation:
                has_operation = True
                decoded.put = PutCommand.read(reader, reader.enter())
            elif tag == 34 and not has_operation:
                has_operation = True
                decoded.delete = DeleteCommand.read(reader, reader.enter())
            elif tag == 42 and not has_operation:
                has_operation = True
                decoded.sequence = SequenceCommand.read(reader, reader.enter())
            elif tag == 50 and not has_operation:
                has_operation = True
                decoded.collect = CollectCommand.read(reader, reader.enter())
            elif tag == 58 and not has_operation:
                has_operation = True
                decoded.transact = TransactCommand.read(reader, reader.enter())
            elif tag == 66 and not has_operation:
                has_operation = True
                decoded.prepare = PrepareCommand.read(reader, reader.enter())
            elif tag == 74 and not has_operation:
                has_operation = True
                decoded.decide = DecideCommand.read(reader, reader.enter())
            elif tag == 82 and not has_operation:
                has_operation = True
                decoded.resolve = ResolveCommand.read(reader, reader.enter())
            elif tag == 90 and not has_operation:
                has_operation = True
                decoded.forget = ForgetCommand.read(reader, reader.enter())
            elif tag == 98 and not has_operation:
                has_operation = True
                decoded.configure = replication_pb2.ConfigureCommand.FromString(reader.blob())
            elif tag == 106 and not has_operation:
                has_operation = True
                decoded.cluster = members_pb2.ClusterCommand.FromString(reader.blob())
            elif tag == 122 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 130 and not has_operation:
                has_operation = True
                decoded.retire = RetireCommand.read(reader, reader.enter())
            elif tag == 138:
                decoded.traceparent = reader.text()
            elif tag == 146 and not has_operation:
                has_operation = True
                decoded.grant = GrantCommand.read(reader, reader.enter())
            elif tag == 154 and not has_operation:
                has_operation = True
                decoded.revoke = RevokeCommand.read(reader, reader.enter())
            elif tag == 162 and not has_operation:
                has_operation = True
                decoded.expire = ExpireCommand.read(reader, reader.enter())
            elif tag == 168:
                decoded.age_ms = reader.uint64()
            elif tag == 176:
                decoded.begins_history = reader.boolean()
            elif tag == 186 and not has_operation:
                has_operation = True
                decoded.delete_prefix = DeletePrefixCommand.read(reader, reader.enter())
            elif tag == 194 and not has_operation:
                has_operation = True
                decoded.keyspace = KeyspaceRequest.read(reader, reader.enter())
            elif tag == 202 and not has_operation:
                has_operation = True
                decoded.keyspace_collect = KeyspaceCollectCommand.read(reader, reader.enter())
            elif tag == 208:
                decoded.space_allowance = reader.uint64()
            elif tag == 218:
                decoded.after.append(OriginPosition.read(reader, reader.enter()))
            elif tag == 226 and not has_operation:
                has_operation = True
                decoded.batch = BatchCommand.read(reader, reader.enter())
            elif tag == 322 and not has_operation:
                has_operation = True
                decoded.keyspace_step = KeyspaceStepCommand.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class EndedTransaction(protobuf.Message):
    """The message `kvapi.v1.EndedTransaction`."""

    __slots__ = ("committed", "committed_at", "early", "number", "succeeded", "transaction", "unresolved")
    TRANSACTION_FIELD: Final = 1
    EARLY_FIELD: Final = 7

    def __init__(
        self,
        *,
        transaction: TransactionId | None = None,
        committed: bool = False,
        succeeded: bool = False,
        committed_at: int = 0,
        unresolved: list[int] | None = None,
        number: int = 0,
        early: EarlyCommit | None = None,
    ) -> None:
        self.transaction = transaction
        self.committed = committed
        self.succeeded = succeeded
        self.committed_at = committed_at
        self.unresolved: list[int] = [] if unresolved is None else unresolved
        self.number = number
        self.early = early

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.transaction is not None:
            protobuf.write_blob(out, 1, self.transaction.encode())
        if self.committed:
            protobuf.write_boolean(out, 2, self.committed)
        if self.succeeded:
            protobuf.write_boolean(out, 3, self.succeeded)
        if self.committed_at:
            protobuf.write_fixed64(out, 4, self.committed_at)
        protobuf.write_packed(out, 5, self.unresolved)
        if self.number:
            protobuf.write_uint64(out, 6, self.number)
        if self.early is not None:
            protobuf.write_blob(out, 7, self.early.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> EndedTransaction:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return EndedTransaction.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.EndedTransaction, data, parts_max)
        return EndedTransaction.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> EndedTransaction:
        """Read the message that extends to the offset `end`."""
        decoded = EndedTransaction()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.transaction is None:
                decoded.transaction = TransactionId.read(reader, reader.enter())
            elif tag == 16:
                decoded.committed = reader.boolean()
            elif tag == 24:
                decoded.succeeded = reader.boolean()
            elif tag == 33:
                decoded.committed_at = reader.fixed64()
            elif tag == 42:
                reader.packed(decoded.unresolved, protobuf.UINT32_MAX)
            elif tag == 48:
                decoded.number = reader.uint64()
            elif tag == 58 and decoded.early is None:
                decoded.early = EarlyCommit.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceDeletedRange(protobuf.Message):
    """The message `kvapi.v1.KeyspaceDeletedRange`."""

    __slots__ = ("deleted", "end", "start")

    def __init__(self, *, start: bytes = b"", end: bytes = b"", deleted: int = 0) -> None:
        self.start = start
        self.end = end
        self.deleted = deleted

    def encode(self) -> bytes:
        out = BytesWriter()
        if len(self.start):
            protobuf.write_blob(out, 1, self.start)
        if len(self.end):
            protobuf.write_blob(out, 2, self.end)
        if self.deleted:
            protobuf.write_int64(out, 3, self.deleted)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceDeletedRange:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceDeletedRange.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.KeyspaceDeletedRange, data, parts_max)
        return KeyspaceDeletedRange.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceDeletedRange:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceDeletedRange()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10:
                decoded.start = reader.blob()
            elif tag == 18:
                decoded.end = reader.blob()
            elif tag == 24:
                decoded.deleted = reader.int64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class KeyspaceDeletion(protobuf.Message):
    """The message `kvapi.v1.KeyspaceDeletion`."""

    __slots__ = (
        "cause",
        "changes",
        "end",
        "finished_ranges",
        "index",
        "lease",
        "ranges",
        "request",
        "response",
        "start",
    )
    RANGES_FIELD: Final = 2
    REQUEST_FIELD: Final = 9

    def __init__(
        self,
        *,
        index: int = 0,
        ranges: list[KeyspaceDeletedRange] | None = None,
        finished_ranges: int = 0,
        lease: int = 0,
        cause: int = 0,
        changes: int = 0,
        start: bytes = b"",
        end: bytes = b"",
        request: RequestId | None = None,
        response: bytes = b"",
    ) -> None:
        self.index = index
        self.ranges: list[KeyspaceDeletedRange] = [] if ranges is None else ranges
        self.finished_ranges = finished_ranges
        self.lease = lease
        self.cause = cause
        self.changes = changes
        self.start = start
        self.end = end
        self.request = request
        self.response = response

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.index:
            protobuf.write_uint64(out, 1, self.index)
        for ranges_item in self.ranges:
            protobuf.write_blob(out, 2, ranges_item.encode())
        if self.finished_ranges:
            protobuf.write_uint32(out, 3, self.finished_ranges)
        if self.lease:
            protobuf.write_fixed64(out, 4, self.lease)
        if self.cause:
            protobuf.write_uint32(out, 5, self.cause)
        if self.changes:
            protobuf.write_uint64(out, 6, self.changes)
        if len(self.start):
            protobuf.write_blob(out, 7, self.start)
        if len(self.end):
            protobuf.write_blob(out, 8, self.end)
        if self.request is not None:
            protobuf.write_blob(out, 9, self.request.encode())
        if len(self.response):
            protobuf.write_blob(out, 10, self.response)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> KeyspaceDeletion:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return KeyspaceDeletion.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.KeyspaceDeletion, data, parts_max)
        return KeyspaceDeletion.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> KeyspaceDeletion:
        """Read the message that extends to the offset `end`."""
        decoded = KeyspaceDeletion()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.index = reader.uint64()
            elif tag == 18:
                decoded.ranges.append(KeyspaceDeletedRange.read(reader, reader.enter()))
            elif tag == 24:
                decoded.finished_ranges = reader.uint32()
            elif tag == 33:
                decoded.lease = reader.fixed64()
            elif tag == 40:
                decoded.cause = reader.uint32()
            elif tag == 48:
                decoded.changes = reader.uint64()
            elif tag == 58:
                decoded.start = reader.blob()
            elif tag == 66:
                decoded.end = reader.blob()
            elif tag == 74 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 82:
                decoded.response = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class PreparedTransaction(protobuf.Message):
    """The message `kvapi.v1.PreparedTransaction`."""

    __slots__ = ("command", "index", "matched")
    COMMAND_FIELD: Final = 1

    def __init__(
        self, *, command: PrepareCommand | None = None, index: int = 0, matched: bool = False
    ) -> None:
        self.command = command
        self.index = index
        self.matched = matched

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.command is not None:
            protobuf.write_blob(out, 1, self.command.encode())
        if self.index:
            protobuf.write_uint64(out, 2, self.index)
        if self.matched:
            protobuf.write_boolean(out, 3, self.matched)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> PreparedTransaction:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return PreparedTransaction.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.PreparedTransaction, data, parts_max)
        return PreparedTransaction.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> PreparedTransaction:
        """Read the message that extends to the offset `end`."""
        decoded = PreparedTransaction()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.command is None:
                decoded.command = PrepareCommand.read(reader, reader.enter())
            elif tag == 16:
                decoded.index = reader.uint64()
            elif tag == 24:
                decoded.matched = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ReadIndexRequest(protobuf.Message):
    """The message `kvapi.v1.ReadIndexRequest`."""

    __slots__ = ("message", "shard", "term")
    MESSAGE_FIELD: Final = 1

    def __init__(self, *, message: Message | None = None, shard: int = 0, term: int = 0) -> None:
        self.message = message
        self.shard = shard
        self.term = term

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.shard:
            protobuf.write_uint32(out, 2, self.shard)
        if self.term:
            protobuf.write_uint64(out, 3, self.term)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ReadIndexRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ReadIndexRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.ReadIndexRequest, data, parts_max)
        return ReadIndexRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ReadIndexRequest:
        """Read the message that extends to the offset `end`."""
        decoded = ReadIndexRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.shard = reader.uint32()
            elif tag == 24:
                decoded.term = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ReadIndexResponse(protobuf.Message):
    """The message `kvapi.v1.ReadIndexResponse`."""

    __slots__ = ("index", "message")
    MESSAGE_FIELD: Final = 1

    def __init__(self, *, message: Message | None = None, index: int = 0) -> None:
        self.message = message
        self.index = index

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.index:
            protobuf.write_uint64(out, 2, self.index)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ReadIndexResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ReadIndexResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.ReadIndexResponse, data, parts_max)
        return ReadIndexResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ReadIndexResponse:
        """Read the message that extends to the offset `end`."""
        decoded = ReadIndexResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.index = reader.uint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class WriteGap(protobuf.Message):
    """The message `kvapi.v1.WriteGap`."""

    __slots__ = (
        "added",
        "awaited",
        "before",
        "before_hlc",
        "before_place",
        "expires",
        "place",
        "replaces_ttl",
        "restarted",
        "used_ms",
    )
    AWAITED_FIELD: Final = 1
    BEFORE_FIELD: Final = 3

    def __init__(
        self,
        *,
        awaited: OriginPosition | None = None,
        place: int = 0,
        before: OriginPosition | None = None,
        before_place: int = 0,
        before_hlc: int = 0,
        added: int | None = None,
        expires: int = 0,
        replaces_ttl: bool = False,
        used_ms: int = 0,
        restarted: int | None = None,
    ) -> None:
        self.awaited = awaited
        self.place = place
        self.before = before
        self.before_place = before_place
        self.before_hlc = before_hlc
        self.added = added
        self.expires = expires
        self.replaces_ttl = replaces_ttl
        self.used_ms = used_ms
        self.restarted = restarted

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.awaited is not None:
            protobuf.write_blob(out, 1, self.awaited.encode())
        if self.place:
            protobuf.write_uint64(out, 2, self.place)
        if self.before is not None:
            protobuf.write_blob(out, 3, self.before.encode())
        if self.before_place:
            protobuf.write_uint64(out, 4, self.before_place)
        if self.before_hlc:
            protobuf.write_fixed64(out, 5, self.before_hlc)
        if self.added is not None:
            protobuf.write_sint64(out, 6, self.added)
        if self.expires:
            protobuf.write_uint64(out, 7, self.expires)
        if self.replaces_ttl:
            protobuf.write_boolean(out, 8, self.replaces_ttl)
        if self.used_ms:
            protobuf.write_uint64(out, 9, self.used_ms)
        if self.restarted is not None:
            protobuf.write_sint64(out, 10, self.restarted)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> WriteGap:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return WriteGap.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.WriteGap, data, parts_max)
        return WriteGap.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> WriteGap:
        """Read the message that extends to the offset `end`."""
        decoded = WriteGap()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.awaited is None:
                decoded.awaited = OriginPosition.read(reader, reader.enter())
            elif tag == 16:
                decoded.place = reader.uint64()
            elif tag == 26 and decoded.before is None:
                decoded.before = OriginPosition.read(reader, reader.enter())
            elif tag == 32:
                decoded.before_place = reader.uint64()
            elif tag == 41:
                decoded.before_hlc = reader.fixed64()
            elif tag == 48:
                decoded.added = reader.sint64()
            elif tag == 56:
                decoded.expires = reader.uint64()
            elif tag == 64:
                decoded.replaces_ttl = reader.boolean()
            elif tag == 72:
                decoded.used_ms = reader.uint64()
            elif tag == 80:
                decoded.restarted = reader.sint64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class WriteOrder(protobuf.Message):
    """The message `kvapi.v1.WriteOrder`."""

    __slots__ = (
        "expired_ms",
        "expired_value",
        "gaps",
        "merged_at",
        "overtaken",
        "overtaken_at",
        "place",
        "replaced",
        "replaced_at",
        "seen",
        "sequence",
        "ttl_id",
    )
    OVERTAKEN_FIELD: Final = 4
    REPLACED_FIELD: Final = 6
    GAPS_FIELD: Final = 8

    def __init__(
        self,
        *,
        sequence: int = 0,
        place: int = 0,
        seen: int = 0,
        overtaken: list[OriginPosition] | None = None,
        overtaken_at: int = 0,
        replaced: list[OriginPosition] | None = None,
        ttl_id: int = 0,
        gaps: list[WriteGap] | None = None,
        replaced_at: int = 0,
        merged_at: int = 0,
        expired_ms: int = 0,
        expired_value: bytes | None = None,
    ) -> None:
        self.sequence = sequence
        self.place = place
        self.seen = seen
        self.overtaken: list[OriginPosition] = [] if overtaken is None else overtaken
        self.overtaken_at = overtaken_at
        self.replaced: list[OriginPosition] = [] if replaced is None else replaced
        self.ttl_id = ttl_id
        self.gaps: list[WriteGap] = [] if gaps is None else gaps
        self.replaced_at = replaced_at
        self.merged_at = merged_at
        self.expired_ms = expired_ms
        self.expired_value = expired_value

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.sequence:
            protobuf.write_uint64(out, 1, self.sequence)
        if self.place:
            protobuf.write_uint64(out, 2, self.place)
        if self.seen:
            protobuf.write_uint64(out, 3, self.seen)
        for overtaken_item in self.overtaken:
            protobuf.write_blob(out, 4, overtaken_item.encode())
        if self.overtaken_at:
            protobuf.write_uint64(out, 5, self.overtaken_at)
        for replaced_item in self.replaced:
            protobuf.write_blob(out, 6, replaced_item.encode())
        if self.ttl_id:
            protobuf.write_fixed64(out, 7, self.ttl_id)
        for gaps_item in self.gaps:
            protobuf.write_blob(out, 8, gaps_item.encode())
        if self.replaced_at:
            protobuf.write_uint64(out, 9, self.replaced_at)
        if self.merged_at:
            protobuf.write_uint64(out, 10, self.merged_at)
        if self.expired_ms:
            protobuf.write_uint64(out, 11, self.expired_ms)
        if self.expired_value is not None:
            protobuf.write_blob(out, 12, self.expired_value)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> WriteOrder:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return WriteOrder.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(replication_pb2.WriteOrder, data, parts_max)
        return WriteOrder.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> WriteOrder:
        """Read the message that extends to the offset `end`."""
        decoded = WriteOrder()
        while reader.at < end:
            tag = reader.tag()
            if tag == 8:
                decoded.sequence = reader.uint64()
            elif tag == 16:
                decoded.place = reader.uint64()
            elif tag == 24:
                decoded.seen = reader.uint64()
            elif tag == 34:
                decoded.overtaken.append(OriginPosition.read(reader, reader.enter()))
            elif tag == 40:
                decoded.overtaken_at = reader.uint64()
            elif tag == 50:
                decoded.replaced.append(OriginPosition.read(reader, reader.enter()))
            elif tag == 57:
                decoded.ttl_id = reader.fixed64()
            elif tag == 66:
                decoded.gaps.append(WriteGap.read(reader, reader.enter()))
            elif tag == 72:
                decoded.replaced_at = reader.uint64()
            elif tag == 80:
                decoded.merged_at = reader.uint64()
            elif tag == 88:
                decoded.expired_ms = reader.uint64()
            elif tag == 98:
                decoded.expired_value = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class CollectRequest(protobuf.Message):
    """The message `kvapi.v1.CollectRequest`."""

    __slots__ = ("message", "part", "shard")
    MESSAGE_FIELD: Final = 1
    PART_FIELD: Final = 3

    def __init__(
        self, *, message: Message | None = None, shard: int = 0, part: TransactionPart | None = None
    ) -> None:
        self.message = message
        self.shard = shard
        self.part = part

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.shard:
            protobuf.write_uint32(out, 2, self.shard)
        if self.part is not None:
            protobuf.write_blob(out, 3, self.part.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> CollectRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return CollectRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.CollectRequest, data, parts_max)
        return CollectRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> CollectRequest:
        """Read the message that extends to the offset `end`."""
        decoded = CollectRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.shard = reader.uint32()
            elif tag == 26 and decoded.part is None:
                decoded.part = TransactionPart.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class CollectResponse(protobuf.Message):
    """The message `kvapi.v1.CollectResponse`."""

    __slots__ = ("fingerprint", "matched", "message", "otherwise", "served", "then")
    MESSAGE_FIELD: Final = 1
    THEN_FIELD: Final = 3
    OTHERWISE_FIELD: Final = 4
    SERVED_FIELD: Final = 6

    def __init__(
        self,
        *,
        message: Message | None = None,
        matched: bool = False,
        then: list[BatchResult] | None = None,
        otherwise: list[BatchResult] | None = None,
        fingerprint: int = 0,
        served: Served | None = None,
    ) -> None:
        self.message = message
        self.matched = matched
        self.then: list[BatchResult] = [] if then is None else then
        self.otherwise: list[BatchResult] = [] if otherwise is None else otherwise
        self.fingerprint = fingerprint
        self.served = served

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.matched:
            protobuf.write_boolean(out, 2, self.matched)
        for then_item in self.then:
            protobuf.write_blob(out, 3, then_item.encode())
        for otherwise_item in self.otherwise:
            protobuf.write_blob(out, 4, otherwise_item.encode())
        if self.fingerprint:
            protobuf.write_fixed64(out, 5, self.fingerprint)
        if self.served is not None:
            protobuf.write_blob(out, 6, self.served.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> CollectResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return CollectResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.CollectResponse, data, parts_max)
        return CollectResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> CollectResponse:
        """Read the message that extends to the offset `end`."""
        decoded = CollectResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.matched = reader.boolean()
            elif tag == 26:
                decoded.then.append(BatchResult.read(reader, reader.enter()))
            elif tag == 34:
                decoded.otherwise.append(BatchResult.read(reader, reader.enter()))
            elif tag == 41:
                decoded.fingerprint = reader.fixed64()
            elif tag == 50 and decoded.served is None:
                decoded.served = Served.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DecideRequest(protobuf.Message):
    """The message `kvapi.v1.DecideRequest`."""

    __slots__ = (
        "anchor",
        "commit",
        "committed_at",
        "message",
        "request",
        "response",
        "succeeded",
        "transaction",
    )
    MESSAGE_FIELD: Final = 1
    TRANSACTION_FIELD: Final = 2
    REQUEST_FIELD: Final = 6

    def __init__(
        self,
        *,
        message: Message | None = None,
        transaction: TransactionId | None = None,
        anchor: int = 0,
        commit: bool = False,
        succeeded: bool = False,
        request: RequestId | None = None,
        response: bytes = b"",
        committed_at: int = 0,
    ) -> None:
        self.message = message
        self.transaction = transaction
        self.anchor = anchor
        self.commit = commit
        self.succeeded = succeeded
        self.request = request
        self.response = response
        self.committed_at = committed_at

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.transaction is not None:
            protobuf.write_blob(out, 2, self.transaction.encode())
        if self.anchor:
            protobuf.write_uint32(out, 3, self.anchor)
        if self.commit:
            protobuf.write_boolean(out, 4, self.commit)
        if self.succeeded:
            protobuf.write_boolean(out, 5, self.succeeded)
        if self.request is not None:
            protobuf.write_blob(out, 6, self.request.encode())
        if len(self.response):
            protobuf.write_blob(out, 7, self.response)
        if self.committed_at:
            protobuf.write_fixed64(out, 8, self.committed_at)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DecideRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DecideRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.DecideRequest, data, parts_max)
        return DecideRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DecideRequest:
        """Read the message that extends to the offset `end`."""
        decoded = DecideRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 18 and decoded.transaction is None:
                decoded.transaction = TransactionId.read(reader, reader.enter())
            elif tag == 24:
                decoded.anchor = reader.uint32()
            elif tag == 32:
                decoded.commit = reader.boolean()
            elif tag == 40:
                decoded.succeeded = reader.boolean()
            elif tag == 50 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 58:
                decoded.response = reader.blob()
            elif tag == 65:
                decoded.committed_at = reader.fixed64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class DecideResponse(protobuf.Message):
    """The message `kvapi.v1.DecideResponse`."""

    __slots__ = ("committed_at", "executed", "expired_clock", "message", "state", "succeeded")
    MESSAGE_FIELD: Final = 1

    def __init__(
        self,
        *,
        message: Message | None = None,
        state: int = 0,
        succeeded: bool = False,
        committed_at: int = 0,
        executed: bytes | None = None,
        expired_clock: int = 0,
    ) -> None:
        self.message = message
        self.state = state
        self.succeeded = succeeded
        self.committed_at = committed_at
        self.executed = executed
        self.expired_clock = expired_clock

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.state:
            protobuf.write_int32(out, 2, self.state)
        if self.succeeded:
            protobuf.write_boolean(out, 3, self.succeeded)
        if self.committed_at:
            protobuf.write_fixed64(out, 4, self.committed_at)
        if self.executed is not None:
            protobuf.write_blob(out, 5, self.executed)
        if self.expired_clock:
            protobuf.write_fixed64(out, 6, self.expired_clock)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> DecideResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return DecideResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.DecideResponse, data, parts_max)
        return DecideResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> DecideResponse:
        """Read the message that extends to the offset `end`."""
        decoded = DecideResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.state = reader.int32()
            elif tag == 24:
                decoded.succeeded = reader.boolean()
            elif tag == 33:
                decoded.committed_at = reader.fixed64()
            elif tag == 42:
                decoded.executed = reader.blob()
            elif tag == 49:
                decoded.expired_clock = reader.fixed64()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class PrepareRequest(protobuf.Message):
    """The message `kvapi.v1.PrepareRequest`."""

    __slots__ = (
        "anchor",
        "layout",
        "message",
        "part",
        "participants",
        "request",
        "shard",
        "transaction",
        "turn",
    )
    MESSAGE_FIELD: Final = 1
    TRANSACTION_FIELD: Final = 2
    PART_FIELD: Final = 6
    REQUEST_FIELD: Final = 8
    LAYOUT_FIELD: Final = 9

    def __init__(
        self,
        *,
        message: Message | None = None,
        transaction: TransactionId | None = None,
        shard: int = 0,
        anchor: int = 0,
        participants: list[int] | None = None,
        part: TransactionPart | None = None,
        turn: bytes = b"",
        request: RequestId | None = None,
        layout: ResponseLayout | None = None,
    ) -> None:
        self.message = message
        self.transaction = transaction
        self.shard = shard
        self.anchor = anchor
        self.participants: list[int] = [] if participants is None else participants
        self.part = part
        self.turn = turn
        self.request = request
        self.layout = layout

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.transaction is not None:
            protobuf.write_blob(out, 2, self.transaction.encode())
        if self.shard:
            protobuf.write_uint32(out, 3, self.shard)
        if self.anchor:
            protobuf.write_uint32(out, 4, self.anchor)
        protobuf.write_packed(out, 5, self.participants)
        if self.part is not None:
            protobuf.write_blob(out, 6, self.part.encode())
        if len(self.turn):
            protobuf.write_blob(out, 7, self.turn)
        if self.request is not None:
            protobuf.write_blob(out, 8, self.request.encode())
        if self.layout is not None:
            protobuf.write_blob(out, 9, self.layout.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> PrepareRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return PrepareRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.PrepareRequest, data, parts_max)
        return PrepareRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> PrepareRequest:
        """Read the message that extends to the offset `end`."""
        decoded = PrepareRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 18 and decoded.transaction is None:
                decoded.transaction = TransactionId.read(reader, reader.enter())
            elif tag == 24:
                decoded.shard = reader.uint32()
            elif tag == 32:
                decoded.anchor = reader.uint32()
            elif tag == 42:
                reader.packed(decoded.participants, protobuf.UINT32_MAX)
            elif tag == 50 and decoded.part is None:
                decoded.part = TransactionPart.read(reader, reader.enter())
            elif tag == 58:
                decoded.turn = reader.blob()
            elif tag == 66 and decoded.request is None:
                decoded.request = RequestId.read(reader, reader.enter())
            elif tag == 74 and decoded.layout is None:
                decoded.layout = ResponseLayout.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class PrepareResponse(protobuf.Message):
    """The message `kvapi.v1.PrepareResponse`."""

    __slots__ = (
        "executed",
        "horizon",
        "index",
        "matched",
        "message",
        "otherwise",
        "served",
        "state",
        "then",
        "why",
    )
    MESSAGE_FIELD: Final = 1
    THEN_FIELD: Final = 6
    OTHERWISE_FIELD: Final = 7
    SERVED_FIELD: Final = 9

    def __init__(
        self,
        *,
        message: Message | None = None,
        state: int = 0,
        why: str = "",
        index: int = 0,
        matched: bool = False,
        then: list[BatchResult] | None = None,
        otherwise: list[BatchResult] | None = None,
        horizon: int = 0,
        served: Served | None = None,
        executed: bytes | None = None,
    ) -> None:
        self.message = message
        self.state = state
        self.why = why
        self.index = index
        self.matched = matched
        self.then: list[BatchResult] = [] if then is None else then
        self.otherwise: list[BatchResult] = [] if otherwise is None else otherwise
        self.horizon = horizon
        self.served = served
        self.executed = executed

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.state:
            protobuf.write_int32(out, 2, self.state)
        if self.why:
            protobuf.write_text(out, 3, self.why)
        if self.index:
            protobuf.write_uint64(out, 4, self.index)
        if self.matched:
            protobuf.write_boolean(out, 5, self.matched)
        for then_item in self.then:
            protobuf.write_blob(out, 6, then_item.encode())
        for otherwise_item in self.otherwise:
            protobuf.write_blob(out, 7, otherwise_item.encode())
        if self.horizon:
            protobuf.write_fixed64(out, 8, self.horizon)
        if self.served is not None:
            protobuf.write_blob(out, 9, self.served.encode())
        if self.executed is not None:
            protobuf.write_blob(out, 10, self.executed)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> PrepareResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return PrepareResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.PrepareResponse, data, parts_max)
        return PrepareResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> PrepareResponse:
        """Read the message that extends to the offset `end`."""
        decoded = PrepareResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.state = reader.int32()
            elif tag == 26:
                decoded.why = reader.text()
            elif tag == 32:
                decoded.index = reader.uint64()
            elif tag == 40:
                decoded.matched = reader.boolean()
            elif tag == 50:
                decoded.then.append(BatchResult.read(reader, reader.enter()))
            elif tag == 58:
                decoded.otherwise.append(BatchResult.read(reader, reader.enter()))
            elif tag == 65:
                decoded.horizon = reader.fixed64()
            elif tag == 74 and decoded.served is None:
                decoded.served = Served.read(reader, reader.enter())
            elif tag == 82:
                decoded.executed = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ResolveRequest(protobuf.Message):
    """The message `kvapi.v1.ResolveRequest`."""

    __slots__ = ("commit", "committed_at", "early", "message", "shard", "succeeded", "transaction")
    MESSAGE_FIELD: Final = 1
    TRANSACTION_FIELD: Final = 2
    EARLY_FIELD: Final = 7

    def __init__(
        self,
        *,
        message: Message | None = None,
        transaction: TransactionId | None = None,
        shard: int = 0,
        commit: bool = False,
        succeeded: bool = False,
        committed_at: int = 0,
        early: EarlyCommit | None = None,
    ) -> None:
        self.message = message
        self.transaction = transaction
        self.shard = shard
        self.commit = commit
        self.succeeded = succeeded
        self.committed_at = committed_at
        self.early = early

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.transaction is not None:
            protobuf.write_blob(out, 2, self.transaction.encode())
        if self.shard:
            protobuf.write_uint32(out, 3, self.shard)
        if self.commit:
            protobuf.write_boolean(out, 4, self.commit)
        if self.succeeded:
            protobuf.write_boolean(out, 5, self.succeeded)
        if self.committed_at:
            protobuf.write_fixed64(out, 6, self.committed_at)
        if self.early is not None:
            protobuf.write_blob(out, 7, self.early.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ResolveRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ResolveRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.ResolveRequest, data, parts_max)
        return ResolveRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ResolveRequest:
        """Read the message that extends to the offset `end`."""
        decoded = ResolveRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 18 and decoded.transaction is None:
                decoded.transaction = TransactionId.read(reader, reader.enter())
            elif tag == 24:
                decoded.shard = reader.uint32()
            elif tag == 32:
                decoded.commit = reader.boolean()
            elif tag == 40:
                decoded.succeeded = reader.boolean()
            elif tag == 49:
                decoded.committed_at = reader.fixed64()
            elif tag == 58 and decoded.early is None:
                decoded.early = EarlyCommit.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class ResolveResponse(protobuf.Message):
    """The message `kvapi.v1.ResolveResponse`."""

    __slots__ = ("message",)
    MESSAGE_FIELD: Final = 1

    def __init__(self, *, message: Message | None = None) -> None:
        self.message = message

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> ResolveResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return ResolveResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.ResolveResponse, data, parts_max)
        return ResolveResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> ResolveResponse:
        """Read the message that extends to the offset `end`."""
        decoded = ResolveResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class TransactionStatusRequest(protobuf.Message):
    """The message `kvapi.v1.TransactionStatusRequest`."""

    __slots__ = ("message", "push", "shard", "transaction")
    MESSAGE_FIELD: Final = 1
    TRANSACTION_FIELD: Final = 2

    def __init__(
        self,
        *,
        message: Message | None = None,
        transaction: TransactionId | None = None,
        shard: int = 0,
        push: bool = False,
    ) -> None:
        self.message = message
        self.transaction = transaction
        self.shard = shard
        self.push = push

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.transaction is not None:
            protobuf.write_blob(out, 2, self.transaction.encode())
        if self.shard:
            protobuf.write_uint32(out, 3, self.shard)
        if self.push:
            protobuf.write_boolean(out, 4, self.push)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TransactionStatusRequest:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TransactionStatusRequest.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.TransactionStatusRequest, data, parts_max)
        return TransactionStatusRequest.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TransactionStatusRequest:
        """Read the message that extends to the offset `end`."""
        decoded = TransactionStatusRequest()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 18 and decoded.transaction is None:
                decoded.transaction = TransactionId.read(reader, reader.enter())
            elif tag == 24:
                decoded.shard = reader.uint32()
            elif tag == 32:
                decoded.push = reader.boolean()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded


class TransactionStatusResponse(protobuf.Message):
    """The message `kvapi.v1.TransactionStatusResponse`."""

    __slots__ = (
        "committed_at",
        "layout",
        "message",
        "participants",
        "response",
        "state",
        "succeeded",
        "vote",
    )
    MESSAGE_FIELD: Final = 1
    VOTE_FIELD: Final = 5
    LAYOUT_FIELD: Final = 7

    def __init__(
        self,
        *,
        message: Message | None = None,
        state: int = 0,
        succeeded: bool = False,
        committed_at: int = 0,
        vote: PrepareResponse | None = None,
        participants: list[int] | None = None,
        layout: ResponseLayout | None = None,
        response: bytes = b"",
    ) -> None:
        self.message = message
        self.state = state
        self.succeeded = succeeded
        self.committed_at = committed_at
        self.vote = vote
        self.participants: list[int] = [] if participants is None else participants
        self.layout = layout
        self.response = response

    def encode(self) -> bytes:
        out = BytesWriter()
        if self.message is not None:
            protobuf.write_blob(out, 1, self.message.encode())
        if self.state:
            protobuf.write_int32(out, 2, self.state)
        if self.succeeded:
            protobuf.write_boolean(out, 3, self.succeeded)
        if self.committed_at:
            protobuf.write_fixed64(out, 4, self.committed_at)
        if self.vote is not None:
            protobuf.write_blob(out, 5, self.vote.encode())
        protobuf.write_packed(out, 6, self.participants)
        if self.layout is not None:
            protobuf.write_blob(out, 7, self.layout.encode())
        if len(self.response):
            protobuf.write_blob(out, 8, self.response)
        return out.getvalue()

    @staticmethod
    def decode(data: bytes, parts_max: int = protobuf.UNLIMITED) -> TransactionStatusResponse:
        """Decode the message. See `Reader` for `parts_max` and the errors."""
        try:
            return TransactionStatusResponse.read(Reader(data, parts_max), len(data))
        except UnusualEncoding:
            data = protobuf.normalize(two_phase_commit_pb2.TransactionStatusResponse, data, parts_max)
        return TransactionStatusResponse.read(Reader(data, parts_max), len(data))

    @staticmethod
    def read(reader: Reader, end: int) -> TransactionStatusResponse:
        """Read the message that extends to the offset `end`."""
        decoded = TransactionStatusResponse()
        while reader.at < end:
            tag = reader.tag()
            if tag == 10 and decoded.message is None:
                decoded.message = Message.read(reader, reader.enter())
            elif tag == 16:
                decoded.state = reader.int32()
            elif tag == 24:
                decoded.succeeded = reader.boolean()
            elif tag == 33:
                decoded.committed_at = reader.fixed64()
            elif tag == 42 and decoded.vote is None:
                decoded.vote = PrepareResponse.read(reader, reader.enter())
            elif tag == 50:
                reader.packed(decoded.participants, protobuf.UINT32_MAX)
            elif tag == 58 and decoded.layout is None:
                decoded.layout = ResponseLayout.read(reader, reader.enter())
            elif tag == 66:
                decoded.response = reader.blob()
            else:
                raise UnusualEncoding
        reader.leave(end)
        return decoded
