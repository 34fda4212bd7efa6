"""Serves etcd's services `Lock` and `Election` with transactions and the history.

Both use the keys of etcd's own recipes, so they interoperate with etcdctl and Go programs, which take the
same locks without these services. Each candidate puts the key `NAME/LEASE`, with the lease in hexadecimal.
The key with the lowest create revision holds the lock, and each candidate waits for the key before its own.
A candidate keeps waiting while there is no leader, because it could not delete its key then.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable
from contextlib import suppress
from dataclasses import replace
from typing import Final

from kvapi.v1 import etcd_pb2
from kvcommon.futures import shield
from kvcommon.key_text import quote_key
from kvnode.codec.messages import (
    EtcdCompare,
    EtcdDeleteRangeRequest,
    EtcdEvent,
    EtcdKeyValue,
    EtcdLeaseGrantRequest,
    EtcdLeaseRequest,
    EtcdPutRequest,
    EtcdRangeRequest,
    EtcdRangeResponse,
    EtcdRequestOp,
    EtcdResponseHeader,
    EtcdTxnRequest,
    EtcdTxnResponse,
    EtcdWatchResponse,
    KeyspaceChanges,
    KeyspaceRequest,
)
from kvnode.errors import ErrorKind, KeyspaceError, KvnodeError, OutcomeUnknown, Unavailable
from kvnode.etcd.session import Backend, Session, check_still_allowed, library_header
from kvnode.shard.keyspace.commands import DELETE_EVENT
from kvnode.shard.keyspace.evaluate import COMPARE_CREATE, COMPARE_MOD, DESCEND, SORT_CREATE

DEFAULT_TTL_S: Final = 60
"""The TTL of the lease that is granted for a request without one. Nothing renews that lease."""


async def lock(session: Session, request: etcd_pb2.EtcdLockRequest) -> etcd_pb2.EtcdLockResponse:
    """Wait for a lock. A client that stops waiting loses its place."""
    header, own = await _acquire(session, request.name, request.lease, b"")
    return etcd_pb2.EtcdLockResponse(header=library_header(header), key=own.key)


async def unlock(session: Session, request: etcd_pb2.EtcdUnlockRequest) -> etcd_pb2.EtcdHeaderResponse:
    """Release a lock."""
    response = await _txn(session, EtcdTxnRequest(success=[_delete(request.key)]))
    return etcd_pb2.EtcdHeaderResponse(header=library_header(response.header))


async def campaign(session: Session, request: etcd_pb2.EtcdCampaignRequest) -> etcd_pb2.EtcdCampaignResponse:
    """Wait to become the leader of an election."""
    header, own = await _acquire(session, request.name, request.lease, request.value)
    proof = etcd_pb2.EtcdLeaderKey(name=request.name, key=own.key, rev=own.create_revision, lease=own.lease)
    return etcd_pb2.EtcdCampaignResponse(header=library_header(header), leader=proof)


async def proclaim(session: Session, request: etcd_pb2.EtcdProclaimRequest) -> etcd_pb2.EtcdHeaderResponse:
    """Change the leader's value."""
    proof = _proof(request)
    put = EtcdRequestOp(request_put=EtcdPutRequest(key=proof.key, value=request.value, lease=proof.lease))
    response = await _txn(session, EtcdTxnRequest(compare=[_created_at(proof.key, proof.rev)], success=[put]))
    if not response.succeeded:
        raise KeyspaceError(
            f"key {quote_key(proof.key)} has lost the election", kind=ErrorKind.ELECTION_NOT_LEADER
        )
    return etcd_pb2.EtcdHeaderResponse(header=library_header(response.header))


async def resign(session: Session, request: etcd_pb2.EtcdProclaimRequest) -> etcd_pb2.EtcdHeaderResponse:
    """Release the leadership, if the caller still has it."""
    proof = _proof(request)
    txn = EtcdTxnRequest(compare=[_created_at(proof.key, proof.rev)], success=[_delete(proof.key)])
    return etcd_pb2.EtcdHeaderResponse(header=library_header((await _txn(session, txn)).header))


async def leader(session: Session, request: etcd_pb2.EtcdLeaderRequest) -> etcd_pb2.EtcdLeaderResponse:
    """Return the leader's key and value."""
    found = (await session.call(KeyspaceRequest(range=_candidates(request.name)))).range
    assert found is not None
    if not found.kvs:
        raise KeyspaceError(
            f"election {quote_key(request.name)} has no candidate", kind=ErrorKind.ELECTION_NO_LEADER
        )
    return _leader_response(found.header, found.kvs[0])


async def observe(
    session: Session, request: etcd_pb2.EtcdLeaderRequest
) -> AsyncGenerator[etcd_pb2.EtcdLeaderResponse]:
    """Yield the leader's key and value, and again whenever either changes."""
    candidates = _candidates(request.name)
    while True:
        found = await _range(session, candidates)
        if not found.kvs:
            await _next_events(
                session, found.header, KeyspaceChanges(key=candidates.key, range_end=candidates.range_end)
            )
            continue
        yield _leader_response(found.header, found.kvs[0])
        async for header, event in _events(session, found, KeyspaceChanges(key=found.kvs[0].key)):
            if event.type == DELETE_EVENT:
                break
            yield _leader_response(header, event.kv)


async def _acquire(
    session: Session, name: bytes, lease: int, value: bytes
) -> tuple[EtcdResponseHeader | None, EtcdKeyValue]:
    """Wait for a lock or an election with the caller's lease, or with a new one if `lease` is 0."""
    if lease:
        return await _queue(session, name, lease, value)
    granted = (
        await session.call(KeyspaceRequest(lease_grant=EtcdLeaseGrantRequest(TTL=DEFAULT_TTL_S)))
    ).lease
    assert granted is not None
    try:
        return await _queue(session, name, granted.ID, value)
    except KvnodeError as error:
        if error.definite:
            await _undo_grant(session, granted.ID, error)
        raise


async def _undo_grant(session: Session, lease: int, cause: KvnodeError) -> None:
    """Revoke the lease of a call that has failed, or raise `OutcomeUnknown` (invariant 12)."""
    try:
        await session.call(KeyspaceRequest(lease_revoke=EtcdLeaseRequest(ID=lease)))
    except KvnodeError as error:
        if error.metadata.get("kind") != ErrorKind.LEASE_NOT_FOUND:
            raise OutcomeUnknown(
                f"the call has failed with {cause.reason}, but lease {lease} may remain for {DEFAULT_TTL_S} s"
            ) from error


async def _queue(
    session: Session, name: bytes, lease: int, value: bytes
) -> tuple[EtcdResponseHeader | None, EtcdKeyValue]:
    """Enter the queue of a lock or an election, and return the own key once it is the first."""
    key = b"%b/%x" % (name, lease)
    backend = session.backend
    # The write outlasts a cancelled call, because only its result tells whether the call must delete the key.
    writer = replace(session, deadline=None, sender=None)
    entering = backend.tasks.start(_enter(writer, key, lease, value), "enter a queue")
    if entering is None:
        raise Unavailable(f"{backend.me} is stopping; use another node")
    created = 0
    try:
        created = await shield(entering)
        earlier = _candidates(name)
        earlier.sort_order = DESCEND
        earlier.max_create_revision = created - 1  # It is never 0, because the first revision of a key is 2.
        while (found := await _range(session, earlier)).kvs:
            await _next_events(session, found.header, KeyspaceChanges(key=found.kvs[0].key, no_put=True))
        own = await _range(session, EtcdRangeRequest(key=key))
        check_still_allowed(writer.response_authorization)  # Waiting has needed only read permission.
    except BaseException as error:
        backend.tasks.start(_leave(backend, key, entering), "leave a queue")
        if created and isinstance(error, KvnodeError) and not isinstance(error, OutcomeUnknown):
            # Invariant 12: the error of a read may be definite, but the key was written and may remain.
            # Invariant 27: the message of that error may name the key of another candidate.
            raise OutcomeUnknown(
                f"key {quote_key(key)} may still wait for {quote_key(name)} or hold it, so repeat the call "
                f"with lease {lease} or revoke that lease. The wait has ended with {error.reason}"
            ) from error
        raise
    if not own.kvs or own.kvs[0].create_revision != created:
        raise KeyspaceError(
            f"lease {lease} ended while it waited for {quote_key(name)}", kind=ErrorKind.SESSION_EXPIRED
        )
    return own.header, own.kvs[0]


async def _leave(backend: Backend, key: bytes, entering: Awaitable[int]) -> None:
    """Delete the key of a call that has failed or was cancelled, unless a second call has written it.

    The delete may be delayed until a retry with the same lease holds the lock, which it must not release.
    It is not authorized, because the client may have lost the permission with which it wrote the key.
    """
    with suppress(KvnodeError):
        is_written_once = EtcdCompare(key=key, target=COMPARE_MOD, mod_revision=await entering)
        txn = EtcdTxnRequest(compare=[is_written_once], success=[_delete(key)])
        await backend.call_as_node(KeyspaceRequest(txn=txn))


async def _enter(session: Session, key: bytes, lease: int, value: bytes) -> int:
    """Put the candidate's key, and return its create revision. An existing key keeps its place."""
    put = EtcdRequestOp(request_put=EtcdPutRequest(key=key, value=value, lease=lease))
    txn = EtcdTxnRequest(success=[put, EtcdRequestOp(request_range=EtcdRangeRequest(key=key))])
    try:
        entered = (await _txn(session, txn)).responses[-1].response_range
    except KeyspaceError as error:
        if error.metadata["kind"] != ErrorKind.LEASE_NOT_FOUND:
            raise
        raise KeyspaceError(error.message, kind=ErrorKind.LOCK_LEASE_NOT_FOUND) from None
    assert entered is not None
    return entered.kvs[0].create_revision


async def _events(
    session: Session, after: EtcdRangeResponse, asked: KeyspaceChanges
) -> AsyncGenerator[tuple[EtcdResponseHeader, EtcdEvent]]:
    """Yield the events after a read, until the history that they need has been compacted."""
    header = after.header
    while (response := await _next_events(session, header, asked)).events:
        header = response.header
        assert header is not None
        for event in response.events:
            # Invariant 58: the rules may have changed while the client was reading the previous event.
            check_still_allowed(session.response_authorization)
            yield header, event


async def _next_events(
    session: Session, after: EtcdResponseHeader | None, asked: KeyspaceChanges
) -> EtcdWatchResponse:
    """Wait for events after a header's revision. The response has none if that history is compacted."""
    asked.wait = True
    while True:
        assert after is not None
        asked.start_revision = after.revision + 1
        response = (await session.read_patiently(KeyspaceRequest(changes=asked))).changes
        assert response is not None
        if response.events or response.compact_revision:
            return response
        after = response.header


async def _range(session: Session, request: EtcdRangeRequest) -> EtcdRangeResponse:
    response = (await session.read_patiently(KeyspaceRequest(range=request))).range
    assert response is not None
    return response


async def _txn(session: Session, request: EtcdTxnRequest) -> EtcdTxnResponse:
    response = (await session.call(KeyspaceRequest(txn=request))).txn
    assert response is not None
    return response


def _candidates(name: bytes) -> EtcdRangeRequest:
    """Return the read of the oldest candidate. "0" is the byte after "/"."""
    return EtcdRangeRequest(key=name + b"/", range_end=name + b"0", sort_target=SORT_CREATE, limit=1)


def _created_at(key: bytes, revision: int) -> EtcdCompare:
    return EtcdCompare(key=key, target=COMPARE_CREATE, create_revision=revision)


def _delete(key: bytes) -> EtcdRequestOp:
    return EtcdRequestOp(request_delete_range=EtcdDeleteRangeRequest(key=key))


def _proof(request: etcd_pb2.EtcdProclaimRequest) -> etcd_pb2.EtcdLeaderKey:
    if not request.HasField("leader"):
        raise KeyspaceError("the request has no field leader", kind=ErrorKind.MISSING_LEADER_KEY)
    return request.leader


def _leader_response(
    header: EtcdResponseHeader | None, kv: EtcdKeyValue | None
) -> etcd_pb2.EtcdLeaderResponse:
    value = etcd_pb2.EtcdKeyValue.FromString(kv.encode() if kv else b"")
    return etcd_pb2.EtcdLeaderResponse(header=library_header(header), kv=value)
