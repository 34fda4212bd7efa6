from kvapi.v1 import kv_pb2 as _kv_pb2
from kvapi.v1 import message_pb2 as _message_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class RelayCall(_message.Message):
    __slots__ = ("id", "method", "request", "timeout_us", "hops", "traceparent", "tracestate", "nonblocking", "flow", "splits")
    ID_FIELD_NUMBER: _ClassVar[int]
    METHOD_FIELD_NUMBER: _ClassVar[int]
    REQUEST_FIELD_NUMBER: _ClassVar[int]
    TIMEOUT_US_FIELD_NUMBER: _ClassVar[int]
    HOPS_FIELD_NUMBER: _ClassVar[int]
    TRACEPARENT_FIELD_NUMBER: _ClassVar[int]
    TRACESTATE_FIELD_NUMBER: _ClassVar[int]
    NONBLOCKING_FIELD_NUMBER: _ClassVar[int]
    FLOW_FIELD_NUMBER: _ClassVar[int]
    SPLITS_FIELD_NUMBER: _ClassVar[int]
    id: int
    method: str
    request: bytes
    timeout_us: int
    hops: int
    traceparent: str
    tracestate: str
    nonblocking: bool
    flow: str
    splits: int
    def __init__(self, id: _Optional[int] = ..., method: _Optional[str] = ..., request: _Optional[bytes] = ..., timeout_us: _Optional[int] = ..., hops: _Optional[int] = ..., traceparent: _Optional[str] = ..., tracestate: _Optional[str] = ..., nonblocking: bool = ..., flow: _Optional[str] = ..., splits: _Optional[int] = ...) -> None: ...

class RelayRequest(_message.Message):
    __slots__ = ("message", "calls", "cancelled", "access_epoch", "sent_bytes")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    CALLS_FIELD_NUMBER: _ClassVar[int]
    CANCELLED_FIELD_NUMBER: _ClassVar[int]
    ACCESS_EPOCH_FIELD_NUMBER: _ClassVar[int]
    SENT_BYTES_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    calls: _containers.RepeatedCompositeFieldContainer[RelayCall]
    cancelled: _containers.RepeatedScalarFieldContainer[int]
    access_epoch: int
    sent_bytes: int
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., calls: _Optional[_Iterable[_Union[RelayCall, _Mapping]]] = ..., cancelled: _Optional[_Iterable[int]] = ..., access_epoch: _Optional[int] = ..., sent_bytes: _Optional[int] = ...) -> None: ...

class RelayResult(_message.Message):
    __slots__ = ("id", "response", "error")
    ID_FIELD_NUMBER: _ClassVar[int]
    RESPONSE_FIELD_NUMBER: _ClassVar[int]
    ERROR_FIELD_NUMBER: _ClassVar[int]
    id: int
    response: bytes
    error: _kv_pb2.OperationError
    def __init__(self, id: _Optional[int] = ..., response: _Optional[bytes] = ..., error: _Optional[_Union[_kv_pb2.OperationError, _Mapping]] = ...) -> None: ...

class RelayPart(_message.Message):
    __slots__ = ("id", "size_bytes", "offset", "data")
    ID_FIELD_NUMBER: _ClassVar[int]
    SIZE_BYTES_FIELD_NUMBER: _ClassVar[int]
    OFFSET_FIELD_NUMBER: _ClassVar[int]
    DATA_FIELD_NUMBER: _ClassVar[int]
    id: int
    size_bytes: int
    offset: int
    data: bytes
    def __init__(self, id: _Optional[int] = ..., size_bytes: _Optional[int] = ..., offset: _Optional[int] = ..., data: _Optional[bytes] = ...) -> None: ...

class RelayResponse(_message.Message):
    __slots__ = ("message", "results", "received_bytes", "part")
    MESSAGE_FIELD_NUMBER: _ClassVar[int]
    RESULTS_FIELD_NUMBER: _ClassVar[int]
    RECEIVED_BYTES_FIELD_NUMBER: _ClassVar[int]
    PART_FIELD_NUMBER: _ClassVar[int]
    message: _message_pb2.Message
    results: _containers.RepeatedCompositeFieldContainer[RelayResult]
    received_bytes: int
    part: RelayPart
    def __init__(self, message: _Optional[_Union[_message_pb2.Message, _Mapping]] = ..., results: _Optional[_Iterable[_Union[RelayResult, _Mapping]]] = ..., received_bytes: _Optional[int] = ..., part: _Optional[_Union[RelayPart, _Mapping]] = ...) -> None: ...
