from kvapi.v1 import kv_pb2 as _kv_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class EpisodeCause(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    EPISODE_CAUSE_UNSPECIFIED: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_DISK: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_EVENT_LOOP: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_CPU_QUOTA: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_NETWORK: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_UNAPPLIED: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_LOAD: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_CONTENTION: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_DEGRADED: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_SPACE: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_LOST_HEARTBEATS: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_NO_LEADER: _ClassVar[EpisodeCause]
    EPISODE_CAUSE_FAILURES: _ClassVar[EpisodeCause]
EPISODE_CAUSE_UNSPECIFIED: EpisodeCause
EPISODE_CAUSE_DISK: EpisodeCause
EPISODE_CAUSE_EVENT_LOOP: EpisodeCause
EPISODE_CAUSE_CPU_QUOTA: EpisodeCause
EPISODE_CAUSE_NETWORK: EpisodeCause
EPISODE_CAUSE_UNAPPLIED: EpisodeCause
EPISODE_CAUSE_LOAD: EpisodeCause
EPISODE_CAUSE_CONTENTION: EpisodeCause
EPISODE_CAUSE_DEGRADED: EpisodeCause
EPISODE_CAUSE_SPACE: EpisodeCause
EPISODE_CAUSE_LOST_HEARTBEATS: EpisodeCause
EPISODE_CAUSE_NO_LEADER: EpisodeCause
EPISODE_CAUSE_FAILURES: EpisodeCause

class StatsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class StatsResponse(_message.Message):
    __slots__ = ("node", "metrics")
    NODE_FIELD_NUMBER: _ClassVar[int]
    METRICS_FIELD_NUMBER: _ClassVar[int]
    node: str
    metrics: str
    def __init__(self, node: _Optional[str] = ..., metrics: _Optional[str] = ...) -> None: ...

class Histogram(_message.Message):
    __slots__ = ("count", "sum_us", "min_us", "max_us", "buckets", "counts")
    COUNT_FIELD_NUMBER: _ClassVar[int]
    SUM_US_FIELD_NUMBER: _ClassVar[int]
    MIN_US_FIELD_NUMBER: _ClassVar[int]
    MAX_US_FIELD_NUMBER: _ClassVar[int]
    BUCKETS_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    count: int
    sum_us: int
    min_us: int
    max_us: int
    buckets: _containers.RepeatedScalarFieldContainer[int]
    counts: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, count: _Optional[int] = ..., sum_us: _Optional[int] = ..., min_us: _Optional[int] = ..., max_us: _Optional[int] = ..., buckets: _Optional[_Iterable[int]] = ..., counts: _Optional[_Iterable[int]] = ...) -> None: ...

class LatencySeries(_message.Message):
    __slots__ = ("operation", "consistency", "stage", "histogram")
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    STAGE_FIELD_NUMBER: _ClassVar[int]
    HISTOGRAM_FIELD_NUMBER: _ClassVar[int]
    operation: str
    consistency: _kv_pb2.Consistency
    stage: str
    histogram: Histogram
    def __init__(self, operation: _Optional[str] = ..., consistency: _Optional[_Union[_kv_pb2.Consistency, str]] = ..., stage: _Optional[str] = ..., histogram: _Optional[_Union[Histogram, _Mapping]] = ...) -> None: ...

class LatencyRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class LatencyResponse(_message.Message):
    __slots__ = ("node", "incarnation", "at_ms", "since_ms", "series")
    NODE_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    SERIES_FIELD_NUMBER: _ClassVar[int]
    node: str
    incarnation: int
    at_ms: int
    since_ms: int
    series: _containers.RepeatedCompositeFieldContainer[LatencySeries]
    def __init__(self, node: _Optional[str] = ..., incarnation: _Optional[int] = ..., at_ms: _Optional[int] = ..., since_ms: _Optional[int] = ..., series: _Optional[_Iterable[_Union[LatencySeries, _Mapping]]] = ...) -> None: ...

class OutcomeCount(_message.Message):
    __slots__ = ("operation", "consistency", "outcome", "count")
    OPERATION_FIELD_NUMBER: _ClassVar[int]
    CONSISTENCY_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    COUNT_FIELD_NUMBER: _ClassVar[int]
    operation: str
    consistency: _kv_pb2.Consistency
    outcome: str
    count: int
    def __init__(self, operation: _Optional[str] = ..., consistency: _Optional[_Union[_kv_pb2.Consistency, str]] = ..., outcome: _Optional[str] = ..., count: _Optional[int] = ...) -> None: ...

class ShardWithoutLeader(_message.Message):
    __slots__ = ("shard", "since_ms", "previous")
    SHARD_FIELD_NUMBER: _ClassVar[int]
    SINCE_MS_FIELD_NUMBER: _ClassVar[int]
    PREVIOUS_FIELD_NUMBER: _ClassVar[int]
    shard: int
    since_ms: int
    previous: str
    def __init__(self, shard: _Optional[int] = ..., since_ms: _Optional[int] = ..., previous: _Optional[str] = ...) -> None: ...

class TracesRequest(_message.Message):
    __slots__ = ("trace_id", "limit", "from_ms", "to_ms", "history_limit", "history_only", "known_ids")
    TRACE_ID_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_LIMIT_FIELD_NUMBER: _ClassVar[int]
    HISTORY_ONLY_FIELD_NUMBER: _ClassVar[int]
    KNOWN_IDS_FIELD_NUMBER: _ClassVar[int]
    trace_id: str
    limit: int
    from_ms: int
    to_ms: int
    history_limit: int
    history_only: bool
    known_ids: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, trace_id: _Optional[str] = ..., limit: _Optional[int] = ..., from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ..., history_limit: _Optional[int] = ..., history_only: bool = ..., known_ids: _Optional[_Iterable[str]] = ...) -> None: ...

class TracesResponse(_message.Message):
    __slots__ = ("node", "lines", "history_ids", "history_problem")
    NODE_FIELD_NUMBER: _ClassVar[int]
    LINES_FIELD_NUMBER: _ClassVar[int]
    HISTORY_IDS_FIELD_NUMBER: _ClassVar[int]
    HISTORY_PROBLEM_FIELD_NUMBER: _ClassVar[int]
    node: str
    lines: _containers.RepeatedScalarFieldContainer[str]
    history_ids: _containers.RepeatedScalarFieldContainer[str]
    history_problem: str
    def __init__(self, node: _Optional[str] = ..., lines: _Optional[_Iterable[str]] = ..., history_ids: _Optional[_Iterable[str]] = ..., history_problem: _Optional[str] = ...) -> None: ...

class Episode(_message.Message):
    __slots__ = ("cause", "from_ms", "to_ms", "description", "subject", "severity")
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    DESCRIPTION_FIELD_NUMBER: _ClassVar[int]
    SUBJECT_FIELD_NUMBER: _ClassVar[int]
    SEVERITY_FIELD_NUMBER: _ClassVar[int]
    cause: EpisodeCause
    from_ms: int
    to_ms: int
    description: str
    subject: str
    severity: float
    def __init__(self, cause: _Optional[_Union[EpisodeCause, str]] = ..., from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ..., description: _Optional[str] = ..., subject: _Optional[str] = ..., severity: _Optional[float] = ...) -> None: ...

class HistoryInterval(_message.Message):
    __slots__ = ("from_ms", "to_ms", "observed_ms", "outcomes", "requests", "series", "fsyncs", "loop_lag", "round_trips", "cpu_us", "throttled_us", "free_bytes", "memory_bytes", "episodes")
    class RoundTripsEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: Histogram
        def __init__(self, key: _Optional[str] = ..., value: _Optional[_Union[Histogram, _Mapping]] = ...) -> None: ...
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    OBSERVED_MS_FIELD_NUMBER: _ClassVar[int]
    OUTCOMES_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    SERIES_FIELD_NUMBER: _ClassVar[int]
    FSYNCS_FIELD_NUMBER: _ClassVar[int]
    LOOP_LAG_FIELD_NUMBER: _ClassVar[int]
    ROUND_TRIPS_FIELD_NUMBER: _ClassVar[int]
    CPU_US_FIELD_NUMBER: _ClassVar[int]
    THROTTLED_US_FIELD_NUMBER: _ClassVar[int]
    FREE_BYTES_FIELD_NUMBER: _ClassVar[int]
    MEMORY_BYTES_FIELD_NUMBER: _ClassVar[int]
    EPISODES_FIELD_NUMBER: _ClassVar[int]
    from_ms: int
    to_ms: int
    observed_ms: int
    outcomes: _containers.RepeatedCompositeFieldContainer[OutcomeCount]
    requests: Histogram
    series: _containers.RepeatedCompositeFieldContainer[LatencySeries]
    fsyncs: Histogram
    loop_lag: Histogram
    round_trips: _containers.MessageMap[str, Histogram]
    cpu_us: int
    throttled_us: int
    free_bytes: int
    memory_bytes: int
    episodes: _containers.RepeatedCompositeFieldContainer[Episode]
    def __init__(self, from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ..., observed_ms: _Optional[int] = ..., outcomes: _Optional[_Iterable[_Union[OutcomeCount, _Mapping]]] = ..., requests: _Optional[_Union[Histogram, _Mapping]] = ..., series: _Optional[_Iterable[_Union[LatencySeries, _Mapping]]] = ..., fsyncs: _Optional[_Union[Histogram, _Mapping]] = ..., loop_lag: _Optional[_Union[Histogram, _Mapping]] = ..., round_trips: _Optional[_Mapping[str, Histogram]] = ..., cpu_us: _Optional[int] = ..., throttled_us: _Optional[int] = ..., free_bytes: _Optional[int] = ..., memory_bytes: _Optional[int] = ..., episodes: _Optional[_Iterable[_Union[Episode, _Mapping]]] = ...) -> None: ...

class HistoryRequest(_message.Message):
    __slots__ = ("from_ms", "to_ms", "intervals_max", "with_series")
    FROM_MS_FIELD_NUMBER: _ClassVar[int]
    TO_MS_FIELD_NUMBER: _ClassVar[int]
    INTERVALS_MAX_FIELD_NUMBER: _ClassVar[int]
    WITH_SERIES_FIELD_NUMBER: _ClassVar[int]
    from_ms: int
    to_ms: int
    intervals_max: int
    with_series: bool
    def __init__(self, from_ms: _Optional[int] = ..., to_ms: _Optional[int] = ..., intervals_max: _Optional[int] = ..., with_series: bool = ...) -> None: ...

class HistoryResponse(_message.Message):
    __slots__ = ("node", "at_ms", "step_ms", "intervals", "problem")
    NODE_FIELD_NUMBER: _ClassVar[int]
    AT_MS_FIELD_NUMBER: _ClassVar[int]
    STEP_MS_FIELD_NUMBER: _ClassVar[int]
    INTERVALS_FIELD_NUMBER: _ClassVar[int]
    PROBLEM_FIELD_NUMBER: _ClassVar[int]
    node: str
    at_ms: int
    step_ms: int
    intervals: _containers.RepeatedCompositeFieldContainer[HistoryInterval]
    problem: str
    def __init__(self, node: _Optional[str] = ..., at_ms: _Optional[int] = ..., step_ms: _Optional[int] = ..., intervals: _Optional[_Iterable[_Union[HistoryInterval, _Mapping]]] = ..., problem: _Optional[str] = ...) -> None: ...

class ActivityRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ActivityCounts(_message.Message):
    __slots__ = ("reads", "writes", "lock_waits", "conflicts", "failed_compares")
    READS_FIELD_NUMBER: _ClassVar[int]
    WRITES_FIELD_NUMBER: _ClassVar[int]
    LOCK_WAITS_FIELD_NUMBER: _ClassVar[int]
    CONFLICTS_FIELD_NUMBER: _ClassVar[int]
    FAILED_COMPARES_FIELD_NUMBER: _ClassVar[int]
    reads: int
    writes: int
    lock_waits: int
    conflicts: int
    failed_compares: int
    def __init__(self, reads: _Optional[int] = ..., writes: _Optional[int] = ..., lock_waits: _Optional[int] = ..., conflicts: _Optional[int] = ..., failed_compares: _Optional[int] = ...) -> None: ...

class KeyActivity(_message.Message):
    __slots__ = ("key", "is_prefix", "counts")
    KEY_FIELD_NUMBER: _ClassVar[int]
    IS_PREFIX_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    is_prefix: bool
    counts: ActivityCounts
    def __init__(self, key: _Optional[bytes] = ..., is_prefix: bool = ..., counts: _Optional[_Union[ActivityCounts, _Mapping]] = ...) -> None: ...

class UserActivity(_message.Message):
    __slots__ = ("name", "counts")
    NAME_FIELD_NUMBER: _ClassVar[int]
    COUNTS_FIELD_NUMBER: _ClassVar[int]
    name: str
    counts: ActivityCounts
    def __init__(self, name: _Optional[str] = ..., counts: _Optional[_Union[ActivityCounts, _Mapping]] = ...) -> None: ...

class ActivityResponse(_message.Message):
    __slots__ = ("window_ms", "total", "keys", "users", "has_all_keys", "has_all_users")
    WINDOW_MS_FIELD_NUMBER: _ClassVar[int]
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    KEYS_FIELD_NUMBER: _ClassVar[int]
    USERS_FIELD_NUMBER: _ClassVar[int]
    HAS_ALL_KEYS_FIELD_NUMBER: _ClassVar[int]
    HAS_ALL_USERS_FIELD_NUMBER: _ClassVar[int]
    window_ms: int
    total: ActivityCounts
    keys: _containers.RepeatedCompositeFieldContainer[KeyActivity]
    users: _containers.RepeatedCompositeFieldContainer[UserActivity]
    has_all_keys: bool
    has_all_users: bool
    def __init__(self, window_ms: _Optional[int] = ..., total: _Optional[_Union[ActivityCounts, _Mapping]] = ..., keys: _Optional[_Iterable[_Union[KeyActivity, _Mapping]]] = ..., users: _Optional[_Iterable[_Union[UserActivity, _Mapping]]] = ..., has_all_keys: bool = ..., has_all_users: bool = ...) -> None: ...
