"""Fuzz tests of corrupt snapshot streams, which a follower must reject without changing its state."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from typing import Any

import google_crc32c
import pytest
from hypothesis import given
from hypothesis import strategies as st

from kvapi.v1 import kv_pb2, replication_pb2
from kvnode.errors import KvnodeError
from kvnode.shard.pending_rows import LOCAL
from kvnode.shard.row_layout import META
from kvnode.shard.state_machine import StateMachine
from kvnode.storage.snapshot import encode_chunks
from tests.fuzz.cluster import Cluster, run_in_cluster
from tests.support.hypothesis_profile import fuzz

CHUNK_SIZE_BYTES = 200
SHARD = 0
Part = replication_pb2.InstallSnapshotRequest
Corruption = tuple[str, int, int]

corruptions = st.tuples(
    st.sampled_from(
        (
            "bit",
            "crc",
            "drop",
            "swap",
            "end",
            "done",
            "index",
            "term",
            "offset",
            "garbage",
            "shard",
            "leader",
            "empty",
            "local",
        )
    ),
    st.integers(0, 2**16),
    st.integers(0, 2**16),
)


def corrupted(parts: list[Part], corruption: Corruption) -> list[Part]:
    """Return a copy of the stream with one corruption."""
    kind, one, other = corruption
    parts = [Part.FromString(part.SerializeToString()) for part in parts]
    part = parts[one % len(parts)]
    if kind == "bit":
        at = other % (len(part.data) * 8)
        part.data = (
            part.data[: at // 8] + bytes([part.data[at // 8] ^ 1 << at % 8]) + part.data[at // 8 + 1 :]
        )
    elif kind == "crc":
        part.crc32c ^= 1 << other % 32
    elif kind == "drop":
        parts.remove(part)
    elif kind == "swap":
        first = one % len(parts)
        second = (one + 1) % len(parts)
        parts[first], parts[second] = parts[second], parts[first]
    elif kind == "end":
        del parts[one % len(parts) :]
    elif kind == "done":
        parts[one % (len(parts) - 1)].done = True
    elif kind == "index":
        _set_on_all(parts, last_index=(0, part.last_index + 1 + other, 2**64 - 1)[one % 3])
    elif kind == "term":
        _set_on_all(parts, last_term=part.last_term + 1 + other)
    elif kind == "offset":
        part.offset = (part.offset + 1 + other) % 2**64
    elif kind == "garbage":
        _with_data(part, (b"", b"\0", bytes(100), b"\xff" * 300)[other % 4])
    elif kind == "shard":
        part.shard = 2 + other
    elif kind == "leader":
        _set_on_all(parts, term=(0, 2**63, 2**64 - 1)[one % 3])
    elif kind == "empty":
        parts = parts[:1]
        _with_data(parts[0], b"")
        parts[0].done = True
    else:
        _with_data(part, part.data + next(encode_chunks([(LOCAL + b"n1", b"mine")], 100)))
    return parts


def _set_on_all(parts: list[Part], **fields: int) -> None:
    for part in parts:
        for name, value in fields.items():
            setattr(part, name, value)


def _with_data(part: Part, data: bytes) -> None:
    part.data, part.crc32c = data, google_crc32c.value(data)


async def stream_to(cluster: Cluster, parts: list[Part], results: list[bool]) -> None:
    """Stream `parts` to n3, and append to `results` whether n3 installed the snapshot."""

    async def stream() -> AsyncIterator[Part]:
        for part in parts:
            yield part
            await asyncio.sleep(0)

    async def install(_: Any) -> None:
        response = await cluster.node("n3").peer_handler.install_snapshot(stream())
        results.append(response.success)

    cluster.spawn("n3", kv_pb2.PutRequest(), install)
    await cluster.wait_for_responses()


async def snapshot_of(cluster: Cluster, behind: int) -> list[Part]:
    """Partition n3 so that it falls behind, and return the leader's snapshot as a stream of several parts."""
    world = cluster.world
    for n in range(4):
        cluster.to_kv("n1", kv_pb2.PutRequest(key=b"a%d" % n, value=b"before" * 9))
    await cluster.wait_for_responses()
    await cluster.check_convergence()
    world.network.isolate("n3")
    await world.sleep(6.0)
    for n in range(behind):
        cluster.to_kv("n1", kv_pb2.PutRequest(key=b"a%d" % n, value=b"after" * 9))
        cluster.to_kv("n1", kv_pb2.DeleteRequest(key=b"gone%d" % n))
    await cluster.wait_for_responses()
    leader = next(name for name in ("n1", "n2") if cluster.node(name).replicas[SHARD].is_leader)
    node = cluster.node(leader)
    group = world.nodes[leader].group
    assert group is not None
    await group.create_task(node.storage.flusher.flush(), name="flush")
    with node.env.store.snapshot(SHARD) as rows:
        chunks = list(encode_chunks([row for row in rows if not row[0].startswith(LOCAL)], CHUNK_SIZE_BYTES))
    at = StateMachine.position(node.env.store.get(SHARD, META))
    parts = []
    offset = 0
    for chunk in chunks:
        part = Part(
            shard=SHARD,
            term=node.replicas[SHARD].raft.term,
            last_index=at.index,
            last_term=at.term,
            offset=offset,
            data=chunk,
        )
        part.crc32c = google_crc32c.value(chunk)
        part.message.CopyFrom(cluster.header(leader, "n3"))
        parts.append(part)
        offset += len(chunk)
    parts[-1].done = True
    assert len(parts) > 2
    assert cluster.node("n3").replicas[SHARD].applied < at.index
    return parts


@pytest.mark.slow
@given(cases=st.lists(corruptions, min_size=1, max_size=12), behind=st.integers(3, 8))
@fuzz(6)
def test_corrupt_snapshots_are_rejected_and_leave_the_state_unchanged(
    cases: list[Corruption], behind: int
) -> None:
    """After all the corrupt streams, the follower still installs the valid one."""

    async def send(cluster: Cluster) -> None:
        parts = await snapshot_of(cluster, behind)
        replica = cluster.node("n3").replicas[SHARD]
        store = cluster.node("n3").env.store
        before = list(store.scan(SHARD, b"", None))
        applied = replica.applied
        for corruption in cases:
            installed: list[bool] = []
            try:
                await stream_to(cluster, corrupted(parts, corruption), installed)
            except KvnodeError:
                pass
            assert installed in ([], [False]), f"the snapshot with {corruption} was installed"
            assert (list(store.scan(SHARD, b"", None)), replica.applied) == (before, applied), (
                f"{corruption} changed the state"
            )
        installed = []
        await stream_to(cluster, [*parts[:1], *parts], installed)
        assert installed == [True]
        assert replica.applied == parts[0].last_index
        cluster.world.network.heal()

    run_in_cluster(send)
