from kvapi.v1 import members_pb2 as _members_pb2
from kvapi.v1 import message_pb2 as _message_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Progress(_message.Message):
    __slots__ = ("event_loop", "disk", "disk_wait_ms", "space", "delays", "stored_shards")
    EVENT_LOOP_FIELD_NUMBER: _ClassVar[int]
    DISK_FIELD_NUMBER: _ClassVar[int]
    DISK_WAIT_MS_FIELD_NUMBER: _ClassVar[int]
    SPACE_FIELD_NUMBER: _ClassVar[int]
    DELAYS_FIELD_NUMBER: _ClassVar[int]
    STORED_SHARDS_FIELD_NUMBER: _ClassVar[int]
    event_loop: int
    disk: int
    disk_wait_ms: int
    space: SpaceReport
    delays: DelayReport
    stored_shards: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, event_loop: _Optional[int] = ..., disk: _Optional[int] = ..., disk_wait_ms: _Optional[int] = ..., space: _Optional[_Union[SpaceReport, _Mapping]] = ..., delays: _Optional[_Union[DelayReport, _Mapping]] = ..., stored_shards: _Optional[_Iterable[int]] = ...) -> None: ...

class DelayReport(_message.Message):
    __slots__ = ("disk_us", "event_loop_us", "network_us", "degraded", "recently_degraded")
    DISK_US_FIELD_NUMBER: _ClassVar[int]
    EVENT_LOOP_US_FIELD_NUMBER: _ClassVar[int]
    NETWORK_US_FIELD_NUMBER: _ClassVar[int]
    DEGRADED_FIELD_NUMBER: _ClassVar[int]
    RECENTLY_DEGRADED_FIELD_NUMBER: _ClassVar[int]
    disk_us: int
    event_loop_us: int
    network_us: int
    degraded: str
    recently_degraded: bool
    def __init__(self, disk_us: _Optional[int] = ..., event_loop_us: _Optional[int] = ..., network_us: _Optional[int] = ..., degraded: _Optional[str] = ..., recently_degraded: bool = ...) -> None: ...

class SpaceReport(_message.Message):
    __slots__ = ("used_bytes", "is_full", "is_stuck", "allowance_bytes", "archive_bytes_max", "room_bytes")
    USED_BYTES_FIELD_NUMBER: _ClassVar[int]
    IS_FULL_FIELD_NUMBER: _ClassVar[int]
    IS_STUCK_FIELD_NUMBER: _ClassVar[int]
    ALLOWANCE_BYTES_FIELD_NUMBER: _ClassVar[int]
    ARCHIVE_BYTES_MAX_FIELD_NUMBER: _ClassVar[int]
    ROOM_BYTES_FIELD_NUMBER: _ClassVar[int]
    used_bytes: int
    is_full: bool
    is_stuck: bool
    allowance_bytes: int
    archive_bytes_max: int
    room_bytes: int
    def __init__(self, used_bytes: _Optional[int] = ..., is_full: bool = ..., is_stuck: bool = ..., allowance_bytes: _Optional[int] = ..., archive_bytes_max: _Optional[int] = ..., room_bytes: _Optional[int] = ...) -> None: ...

class ShardHeartbeat(_message.Message):
    __slots__ = ("shard", "term", "commit", "match", "quorum_age_ms", "without_lease", "needed_after", "acknowledged_term")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    COMMIT_FIELD_NUMBER: _ClassVar[int]
    MATCH_FIELD_NUMBER: _ClassVar[int]
    QUORUM_AGE_MS_FIELD_NUMBER: _ClassVar[int]
    WITHOUT_LEASE_FIELD_NUMBER: _ClassVar[int]
    NEEDED_AFTER_FIELD_NUMBER: _ClassVar[int]
    ACKNOWLEDGED_TERM_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    commit: int
    match: int
    quorum_age_ms: int
    without_lease: bool
    needed_after: int
    acknowledged_term: int
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., commit: _Optional[int] = ..., match: _Optional[int] = ..., quorum_age_ms: _Optional[int] = ..., without_lease: bool = ..., needed_after: _Optional[int] = ..., acknowledged_term: _Optional[int] = ...) -> None: ...

class HeartbeatRequest(_message.Message):
    __slots__ = ("message", "round", "leads", "echo", "progress", "state", "lives", "address", "called_address", "avoids_leading", "failing_peers", "broken_links", "recently_broken_links", "accepted_incarnation")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    LEADS_FIELD_NUMBER: _ClassVar[int]
    ECHO_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LIVES_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CALLED_ADDRESS_FIELD_NUMBER: _ClassVar[int]
    AVOIDS_LEADING_FIELD_NUMBER: _ClassVar[int]
    FAILING_PEERS_FIELD_NUMBER: _ClassVar[int]
    BROKEN_LINKS_FIELD_NUMBER: _ClassVar[int]
    RECENTLY_BROKEN_LINKS_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    round: int
    leads: _containers.RepeatedCompositeFieldContainer[ShardHeartbeat]
    echo: int
    progress: Progress
    state: _message_pb2.NodeState
    lives: _containers.RepeatedScalarFieldContainer[int]
    address: str
    called_address: str
    avoids_leading: bool
    failing_peers: _containers.RepeatedScalarFieldContainer[str]
    broken_links: int
    recently_broken_links: int
    accepted_incarnation: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., round: _Optional[int] = ..., leads: _Optional[_Iterable[_Union[ShardHeartbeat, _Mapping]]] = ..., echo: _Optional[int] = ..., progress: _Optional[_Union[Progress, _Mapping]] = ..., state: _Optional[_Union[_message_pb2.NodeState, str]] = ..., lives: _Optional[_Iterable[int]] = ..., address: _Optional[str] = ..., called_address: _Optional[str] = ..., avoids_leading: bool = ..., failing_peers: _Optional[_Iterable[str]] = ..., broken_links: _Optional[int] = ..., recently_broken_links: _Optional[int] = ..., accepted_incarnation: _Optional[int] = ...) -> None: ...

class ShardAck(_message.Message):
    __slots__ = ("shard", "term", "accepted", "has_lost_log")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_FIELD_NUMBER: _ClassVar[int]
    HAS_LOST_LOG_FIELD_NUMBER: _ClassVar[int]
    shard: int
    term: int
    accepted: bool
    has_lost_log: bool
    def __init__(self, shard: _Optional[int] = ..., term: _Optional[int] = ..., accepted: bool = ..., has_lost_log: bool = ...) -> None: ...

class HeartbeatResponse(_message.Message):
    __slots__ = ("message", "round", "acks", "stamp", "progress", "state", "lives", "address", "callable_instead", "reached_peers", "link_broken", "link_recently_broken", "accepted_incarnation", "map")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    ROUND_FIELD_NUMBER: _ClassVar[int]
    ACKS_FIELD_NUMBER: _ClassVar[int]
    STAMP_FIELD_NUMBER: _ClassVar[int]
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    LIVES_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    CALLABLE_INSTEAD_FIELD_NUMBER: _ClassVar[int]
    REACHED_PEERS_FIELD_NUMBER: _ClassVar[int]
    LINK_BROKEN_FIELD_NUMBER: _ClassVar[int]
    LINK_RECENTLY_BROKEN_FIELD_NUMBER: _ClassVar[int]
    ACCEPTED_INCARNATION_FIELD_NUMBER: _ClassVar[int]
    MAP_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    round: int
    acks: _containers.RepeatedCompositeFieldContainer[ShardAck]
    stamp: int
    progress: Progress
    state: _message_pb2.NodeState
    lives: _containers.RepeatedScalarFieldContainer[int]
    address: str
    callable_instead: _containers.RepeatedScalarFieldContainer[str]
    reached_peers: _containers.RepeatedScalarFieldContainer[str]
    link_broken: bool
    link_recently_broken: bool
    accepted_incarnation: int
    map: _members_pb2.ClusterMap
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., round: _Optional[int] = ..., acks: _Optional[_Iterable[_Union[ShardAck, _Mapping]]] = ..., stamp: _Optional[int] = ..., progress: _Optional[_Union[Progress, _Mapping]] = ..., state: _Optional[_Union[_message_pb2.NodeState, str]] = ..., lives: _Optional[_Iterable[int]] = ..., address: _Optional[str] = ..., callable_instead: _Optional[_Iterable[str]] = ..., reached_peers: _Optional[_Iterable[str]] = ..., link_broken: bool = ..., link_recently_broken: bool = ..., accepted_incarnation: _Optional[int] = ..., map: _Optional[_Union[_members_pb2.ClusterMap, _Mapping]] = ...) -> None: ...

class ProbeRequest(_message.Message):
    __slots__ = ("message", "target")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    TARGET_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    target: str
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., target: _Optional[str] = ...) -> None: ...

class ProbeResponse(_message.Message):
    __slots__ = ("message", "alive")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    ALIVE_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    alive: bool
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., alive: bool = ...) -> None: ...
