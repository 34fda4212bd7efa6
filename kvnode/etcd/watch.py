"""Serves the stream `Watch.Watch`. The node's `WatchManager` schedules it together with the native streams.

Nothing is read for a stream until it has taken its previous responses, so HTTP/2's flow control bounds the
memory of a slow client.

Invariant 33: the revision in a response's header is one up to which that watch is complete. The answer to a
progress request leaves only when every watch of the stream is complete up to its revision.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Final

from google.protobuf.message import DecodeError

from kvapi.v1 import etcd_pb2
from kvcommon.keyspaces import prefix_of
from kvnode import limits
from kvnode.api.auth.authorization import Authorization
from kvnode.api.auth.interceptor import TaskCall
from kvnode.codec import protobuf
from kvnode.codec.messages import (
    EtcdEvent,
    EtcdResponseHeader,
    EtcdWatchResponse,
    KeyspaceChanges,
    KeyspaceRequest,
    KeyspaceStatus,
)
from kvnode.errors import (
    CorruptRow,
    DeadlineExpired,
    ErrorKind,
    InvalidRequest,
    KeyspaceError,
    KvnodeError,
    NoLeader,
    Overloaded,
    PermissionDenied,
    StaleShardMap,
)
from kvnode.etcd import validation
from kvnode.etcd.errors import etcd_status
from kvnode.etcd.remote_watcher import RemoteWatcher
from kvnode.etcd.session import Session
from kvnode.etcd.watcher import Changes, KeyspaceWatcher, filter_of
from kvnode.grpc_status import CODES
from kvnode.shard.keyspace.history import ACTIVE, Keyspace, state_error
from kvnode.shard.keyspace.requests import NO_END
from kvnode.types import Seconds, Shard
from kvnode.watch.event_batch import RESPONSE_US, VISIT_US, Budget
from kvnode.watch.output import ROUND_SIZE_BYTES_MAX, StreamOutput

NO_WATCH: Final = -1
"""The watch id of a refused watch, and of the answer to a progress request."""
PROGRESS_NOTIFY_INTERVAL: Seconds = 5.0
PROGRESS_POLL_INTERVAL: Final[Seconds] = 0.05
"""The interval at which an unanswered progress request is checked, because quiet watches are not woken."""
NO_LEADER_AFTER: Final[Seconds] = 3.0
"""The time without a leader after which a stream ends, if its client has asked for that."""
FRAGMENT_SIZE_BYTES = 2 * 1024 * 1024
HEADER_SIZE_BYTES_MAX: Final = 64
"""The most that the header and the watch id add to the events of a response."""
UNREAD_REPLIES_MAX: Final = 10_000
"""A stream is closed when its client keeps sending requests while this many replies are unread."""


async def watch(session: Session, requests: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Yield the serialized responses of one stream. It does not end when the client half-closes it."""
    backend = session.backend
    authorization = session.authorization(backend.authorizer, None)
    call = TaskCall(authorization, lambda: False, is_stream=True)  # The status is sent after this ends.
    stream = WatchStream(session, authorization)
    listener = backend.loop.create_task(stream.listen(requests), name="requests of etcd watches")
    try:
        backend.watches.add_stream(stream.output)
        while True:
            with call:
                responses = await stream.output.responses()
            if not responses:
                raise stream.output.error or NoLeader("the stream was closed")
            responses.reverse()
            while responses:  # The stream must not keep a response that it has sent.
                authorization.check_if_outdated()
                session.response_authorization = authorization
                yield responses.pop()
    except KvnodeError as error:
        raise session.stream_ending(error) from None
    finally:
        listener.cancel()
        stream.output.close()


class Watch:
    """One watch of a stream."""

    reader: KeyspaceWatcher | RemoteWatcher

    def __init__(self, stream: WatchStream, watch_id: int, request: etcd_pb2.EtcdWatchCreateRequest) -> None:
        self._stream = stream
        self.id = watch_id
        self.size_bytes = len(request.key) + len(request.range_end)
        self.may_fragment = request.fragment
        self.wants_progress = request.progress_notify
        self.is_quiet = True
        """True if the watch has had no events since the last round of progress notifications."""
        self.first_revision = 0
        self.sent = 0
        """The revision of the last event that was sent."""
        self.asked = KeyspaceChanges(
            key=request.key,
            range_end=request.range_end,
            start_revision=request.start_revision,
            prev_kv=request.prev_kv,
            no_put=request.NOPUT in request.filters,
            no_delete=request.NODELETE in request.filters,
        )

    def wake(self) -> None:
        """Tell the stream that this watch has something to send."""
        self._stream.output.on_due(self)


class WatchStream:
    """The state of one `Watch` call."""

    def __init__(self, session: Session, authorization: Authorization) -> None:
        self._session = session
        self._authorization = authorization
        self._backend = session.backend
        self._manager = session.backend.watches
        user = authorization.caller.user
        self._flow = user or session.address
        assert session.sender is not None
        self.output: StreamOutput[Watch] = StreamOutput(
            self._manager, user, session.address, session.sender, self._produce, self._end_watches
        )
        self._watches: dict[int, Watch] = {}
        self._next_id = 0
        self._header = EtcdResponseHeader(member_id=self._backend.member)
        self._reached = 0
        """The highest revision that the keyspace is known to have reached. No header exceeds it."""
        self._progress_requests = 0
        self._progress_wanted = 0
        self._progress_timer: asyncio.TimerHandle | None = None
        self._notify_timer = self._backend.loop.call_later(PROGRESS_NOTIFY_INTERVAL, self._notify_progress)

    @property
    def _shard(self) -> Shard:
        return self._backend.shard_map.shard_of(prefix_of(self._backend.keyspace))

    # ---- requests ------------------------------------------------------------------------------------------

    async def listen(self, requests: AsyncIterator[bytes]) -> None:
        """Handle the client's requests in order. An error closes the stream."""
        try:
            async for message in requests:
                limits.admit(
                    len(self.output.queued), UNREAD_REPLIES_MAX, "replies are unread", node=self._backend.me
                )
                self.output.claim.admit_request(len(self.output.queued) + self._progress_requests)
                await self._handle(
                    protobuf.parse(etcd_pb2.EtcdWatchRequest, message, limits.REQUEST_PARTS_MAX)
                )
                self.output.maybe_schedule()
                await asyncio.sleep(0)
        except KvnodeError as error:
            self.output.close(error)
        except DecodeError as error:
            self.output.close(InvalidRequest("request", f"cannot be parsed: {error}"))
        except Exception as error:  # The transport has rejected a request that is too large.
            self.output.close(InvalidRequest("request", f"cannot be read: {error}"))

    async def _handle(self, request: etcd_pb2.EtcdWatchRequest) -> None:
        if request.HasField("create_request"):
            await self._create(request.create_request)
        elif request.HasField("progress_request"):
            self._progress_wanted = (await self._status(False)).revision
            self._progress_requests = min(self._progress_requests + 1, UNREAD_REPLIES_MAX)
            self._maybe_report_progress()
        elif request.HasField("cancel_request") and request.cancel_request.watch_id in self._watches:
            watch = self._watches[request.cancel_request.watch_id]
            self._reply(self._complete(watch), EtcdWatchResponse(watch_id=watch.id, canceled=True))
            self._remove(watch)

    async def _status(self, is_linearizable: bool) -> EtcdResponseHeader:
        """Return a current header. A new watch asks the leader, so that it misses no later write and gets no
        earlier one.
        """
        status: KeyspaceStatus | None = None
        try:
            status = await self._session.status(is_linearizable)
        except KvnodeError as error:
            is_transient = error.transient or isinstance(error, DeadlineExpired)
            if not (is_linearizable and is_transient) or self._session.requires_leader:
                raise
        status = status or await self._session.status(False)
        assert status.header is not None
        assert status.info is not None
        if status.info.state != ACTIVE:
            raise state_error(status.info)
        if self._watches and status.header.cluster_id != self._header.cluster_id:
            raise KeyspaceError(
                "the keyspace was dropped and created again, or restored", kind=ErrorKind.MISSING
            )
        if status.header.cluster_id != self._header.cluster_id:
            self._header.cluster_id = status.header.cluster_id
            self._header.raft_term = self._reached = 0
        self._header.raft_term = max(self._header.raft_term, status.header.raft_term)
        self._reached = max(self._reached, status.header.revision)
        return status.header

    async def _create(self, request: etcd_pb2.EtcdWatchCreateRequest) -> None:
        watch = Watch(self, request.watch_id, request)
        try:
            self._check(watch)
        except (PermissionDenied, KeyspaceError) as error:
            self._refuse(_rpc_error_text(error))
            return
        current = (await self._status(request.start_revision == 0)).revision
        if self.output.is_closed:
            return
        if request.start_revision < 0:
            self._refuse("etcdserver: mvcc: required revision has been compacted")
        elif request.range_end not in (b"", NO_END) and request.range_end <= (request.key or b"\0"):
            self._refuse("mvcc: watcher range is empty")
        elif request.watch_id and request.watch_id in self._watches:
            self._refuse("mvcc: duplicate watch ID provided on the WatchStream")
        else:
            watch.first_revision = watch.asked.start_revision = request.start_revision or current + 1
            try:
                self._add(watch)
            except Overloaded as error:
                self._refuse(_rpc_error_text(error))
                return
            self._reply(self._complete(watch), EtcdWatchResponse(watch_id=watch.id, created=True))

    def _check(self, watch: Watch) -> None:
        request = KeyspaceRequest(keyspace=self._backend.keyspace, changes=watch.asked)
        authorizer = self._backend.authorizer
        caller = self._authorization.check()
        try:
            authorizer.authorize(caller, request)
        except PermissionDenied as error:
            raise authorizer.audit_denial(error, self._session.address) from None
        validation.check_request(request, self._backend.shard_map.shards)

    def _refuse(self, reason: str) -> None:
        response = EtcdWatchResponse(watch_id=NO_WATCH, created=True, canceled=True, cancel_reason=reason)
        self._reply(self._reached, response)

    def _local_keyspace(self) -> Keyspace | None:
        """Return this node's replica of the keyspace that the stream has started with, if it is active."""
        replica = self._manager.replicas.get(self._shard)
        keyspace = None if replica is None else replica.machine.keyspaces.by_name.get(self._backend.keyspace)
        if replica is None or keyspace is None or keyspace.info.state != ACTIVE:
            return None
        return (
            keyspace if keyspace.cluster_id(replica.machine.generation) == self._header.cluster_id else None
        )

    def _add(self, watch: Watch) -> None:
        self._manager.check_limits(1, watch.size_bytes, self._flow, is_resumed=watch.asked.start_revision > 0)
        watch.reader = self._reader(watch)
        if not watch.id:
            while self._next_id in self._watches:
                self._next_id += 1
            watch.id = self._next_id
            self._next_id += 1
        self._watches[watch.id] = watch
        self._manager.count_watches(1, watch.size_bytes, self._flow)
        watch.wake()

    def _reader(self, watch: Watch) -> KeyspaceWatcher | RemoteWatcher:
        """Return a reader from the watch's start revision on, of the local replica if there is one."""
        group = self._manager.watcher_group(self._shard)
        keyspace = self._local_keyspace()
        if group is None or keyspace is None:
            return self._remote_reader(watch)
        watch_filter = filter_of(self._backend.keyspace, watch.asked)
        reader = KeyspaceWatcher(
            group, keyspace, watch_filter, watch.asked.start_revision, watch.wake, self._flow
        )
        if self._session.requires_leader:
            reader.staleness_max = NO_LEADER_AFTER
            group.fresh_at = max(group.fresh_at, self._backend.loop.time() - NO_LEADER_AFTER / 2)
        return reader

    def _remote_reader(self, watch: Watch) -> RemoteWatcher:
        return RemoteWatcher(self._session, self.output.claim, watch.asked, self._header, watch.wake)

    def _remove(self, watch: Watch) -> None:
        del self._watches[watch.id]
        self.output.due.pop(watch, None)
        watch.reader.close()
        self._manager.count_watches(-1, -watch.size_bytes, self._flow)

    def _end_watches(self) -> None:
        for watch in list(self._watches.values()):
            self._remove(watch)
        self._notify_timer.cancel()
        if self._progress_timer is not None:
            self._progress_timer.cancel()

    # ---- progress ------------------------------------------------------------------------------------------

    def _complete(self, watch: Watch) -> int:
        """Return the revision up to which the watch has sent all events, but never a future one."""
        revision = watch.reader.revision
        if revision >= watch.first_revision:  # The reader has seen this revision itself.
            self._reached = max(self._reached, revision)
        return min(revision, self._reached)

    def _maybe_report_progress(self) -> None:
        """Answer the progress requests if every watch is complete, or else check again shortly.

        Clients move all their watches to the revision of the answer, so it must not be behind any of them.
        """
        if not self._progress_requests or self.output.is_closed:
            return
        if (keyspace := self._local_keyspace()) is not None:  # A watch of the future does not see it advance.
            self._reached = max(self._reached, keyspace.info.revision)
        watches = self._watches.values()
        complete = [self._complete(watch) for watch in watches]
        revision = min(complete, default=self._reached)
        needed = max(
            [self._progress_wanted, *(max(watch.first_revision - 1, watch.sent) for watch in watches)]
        )
        if revision >= needed:
            for _ in range(self._progress_requests):
                self._reply(revision, EtcdWatchResponse(watch_id=NO_WATCH))
            self._progress_requests = 0
        elif self._progress_timer is None:
            self._progress_timer = self._backend.loop.call_later(
                PROGRESS_POLL_INTERVAL, self._on_progress_timer
            )

    def _on_progress_timer(self) -> None:
        self._progress_timer = None
        self._maybe_report_progress()
        self.output.maybe_schedule()

    def _notify_progress(self) -> None:
        self._notify_timer = self._backend.loop.call_later(PROGRESS_NOTIFY_INTERVAL, self._notify_progress)
        is_reading = not self.output.queued
        for watch in self._watches.values():
            if watch.wants_progress and watch.is_quiet and is_reading and not watch.reader.is_readable:
                if (revision := self._complete(watch)) >= watch.first_revision - 1:
                    self._reply(revision, EtcdWatchResponse(watch_id=watch.id))
            watch.is_quiet = True
        self.output.maybe_schedule()

    # ---- responses -----------------------------------------------------------------------------------------

    def _produce(self, budget: Budget) -> None:
        """Queue one batch from each due watch, as far as the budget allows."""
        if (replica := self._manager.replicas.get(self._shard)) is not None:
            self._header.raft_term = max(self._header.raft_term, replica.raft.term)
        size_bytes = 0
        for _ in range(len(self.output.due)):
            if not self.output.due or budget.left_us <= 0 or size_bytes >= ROUND_SIZE_BYTES_MAX:
                break
            watch, _ = self.output.due.popitem(last=False)
            budget.left_us -= VISIT_US
            size_bytes += self._serve_watch(watch, budget)
        self._maybe_report_progress()

    def _serve_watch(self, watch: Watch, budget: Budget) -> int:
        """Queue the watch's next events, and return their size."""
        try:
            batch = watch.reader.read(budget)
        except KvnodeError as error:
            self._on_failed(watch, error)
            return 0
        if watch.reader.is_readable:
            self.output.due[watch] = None
        if batch is None:
            return 0
        budget.left_us -= RESPONSE_US
        assert batch.changes[-1].kv is not None
        last = batch.changes[-1].kv.mod_revision
        size_max = self._session.response_size_bytes_max
        if size_max and not watch.may_fragment and len(batch.data()) + HEADER_SIZE_BYTES_MAX > size_max:
            # After any other error, the client would resume at the same revision, and fail again.
            watch.reader.compacted = last + 1
            self._on_failed(
                watch, KeyspaceError(f"revision {last} is too large to send", kind=ErrorKind.COMPACTED)
            )
            return 0
        watch.is_quiet = False
        revision = self._complete(watch)
        watch.sent = last
        self._manager.events_sent += batch.earlier_count + len(batch.changes)
        if watch.may_fragment and len(batch.data()) > FRAGMENT_SIZE_BYTES:
            parts = list(_fragments(batch))
            for number, part in enumerate(parts, 1):
                self._reply(
                    revision, EtcdWatchResponse(watch_id=watch.id, fragment=number < len(parts)), part
                )
        else:
            self._reply(revision, EtcdWatchResponse(watch_id=watch.id), batch.data())
        return len(batch.data())

    def _on_failed(self, watch: Watch, error: KvnodeError) -> None:
        reader = watch.reader
        if isinstance(error, StaleShardMap | CorruptRow) and isinstance(reader, KeyspaceWatcher):
            # The shard has moved to other nodes or was split, or its replica here is being repaired.
            watch.asked.start_revision = reader.revision + 1
            reader.close()
            self.output.due.pop(watch, None)
            watch.reader = self._remote_reader(watch)
            if isinstance(error, StaleShardMap) and self._local_keyspace() is not None:
                with suppress(Overloaded):
                    local = self._reader(watch)
                    watch.reader.close()
                    watch.reader = local
                    watch.wake()
            return
        self._manager.ended[error.reason] += 1
        if not isinstance(error, KeyspaceError | InvalidRequest):
            self.output.close(error)
            return
        response = EtcdWatchResponse(watch_id=watch.id, canceled=True)
        if error.metadata.get("kind") == ErrorKind.COMPACTED:
            response.compact_revision = max(1, reader.compacted)
        else:
            response.cancel_reason = error.message
        self._reply(0, response)
        self._remove(watch)

    def _reply(self, revision: int, response: EtcdWatchResponse, events: bytes = b"") -> None:
        self._header.revision = revision
        response.header = self._header
        self.output.queued.append(response.encode() + events)


def _fragments(batch: Changes) -> Iterator[bytes]:
    """Yield the serialized events in fragments. The parts of a large revision are split only if necessary."""
    for data in batch.earlier:
        if len(data) < FRAGMENT_SIZE_BYTES:
            yield data
        else:
            yield from _split(EtcdWatchResponse.decode(data).events)
    yield from _split(batch.changes)


def _split(events: list[EtcdEvent]) -> Iterator[bytes]:
    part: list[EtcdEvent] = []
    size_bytes = 0
    for event in events:
        event_size_bytes = len(event.encode())
        if part and size_bytes + event_size_bytes >= FRAGMENT_SIZE_BYTES:
            yield EtcdWatchResponse(events=part).encode()
            part = []
            size_bytes = 0
        part.append(event)
        size_bytes += event_size_bytes
    yield EtcdWatchResponse(events=part).encode()


def _rpc_error_text(error: KvnodeError) -> str:
    """Return an error as Go's gRPC library prints it. etcd's clients compare a watch's reason with that."""
    code, text = etcd_status(error)
    return f"rpc error: code = {CODES[code].name.title().replace('_', '')} desc = {text}"
