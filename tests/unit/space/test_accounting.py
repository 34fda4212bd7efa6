"""Tests of the storage capacity calculation and of classifying commands by their effect on space."""

from __future__ import annotations

import pytest

from kvapi.v1.replication_pb2 import Command
from kvnode.config.settings import Storage
from kvnode.errors import UnusableDirectory
from kvnode.shard.growth import growth_of
from kvnode.shard.space_budget import Growth
from kvnode.space.capacity import capacity_of, check_new_directory, layout_beside_data, layout_of
from kvnode.space.measurements import FileGrowth
from kvnode.storage.disk import DiskUsage
from kvnode.storage.store import StoreUsage
from tests.support.messages import to_generated

MIB = 1 << 20
OWN = {"log-spare-0000": 320 * MIB, "ballast": 16 * MIB, "store": 920 * MIB}


@pytest.mark.parametrize(
    ("free_mib", "quota_mib", "size_mib", "bound"),
    [
        (144, 0, 1000, "the file system"),
        (10_000, 1500, 1000, "storage.quota_bytes"),
        (10_000, 1300, 800, "storage.quota_bytes"),
        (1_000_000, 0, 65_536, "storage.store_size_bytes_max"),
    ],
)
def test_capacity_follows_the_smallest_bound(
    free_mib: int, quota_mib: int, size_mib: int, bound: str
) -> None:
    """The WAL, the ballast and foreign files are subtracted, even if the store exceeds the quota."""
    capacity = capacity_of(
        DiskUsage(free_mib * MIB, quota_mib * MIB, {**OWN, "filler": 100 * MIB}), layout_of(Storage(), 2**40)
    )
    assert (capacity.size_bytes, capacity.bound) == (size_mib * MIB, bound)
    assert capacity.reserve_bytes == max(256 * MIB, size_mib * MIB // 10)


@pytest.mark.parametrize("segment_mib", [1, 4, 32, 256])
def test_every_accepted_directory_has_the_reserve_of_its_log(segment_mib: int) -> None:
    storage = Storage(segment_size_bytes=segment_mib * MIB)
    for size_bytes in range(layout_of(storage, 0).directory_bytes_min, 3000 * MIB, MIB):
        usage = DiskUsage(size_bytes, 0, {})
        layout = layout_of(storage, size_bytes)
        check_new_directory(usage, layout, "data")
        assert capacity_of(usage, layout).reserve_bytes >= layout.reserve_bytes_min


def test_small_directory_is_refused_with_the_size_that_it_needs_unless_it_has_data() -> None:
    layout = layout_of(Storage(), 100 * MIB)
    with pytest.raises(UnusableDirectory, match=r"leaves it 100.0 MiB, but it needs 464.0 MiB.*enlarge"):
        check_new_directory(DiskUsage(100 * MIB, 0, {}), layout, "data")
    check_new_directory(DiskUsage(0, 0, {"log-0000000000000001": 100 * MIB}), layout, "data")


@pytest.mark.parametrize(("store_mib", "grows"), [(500, True), (3_400, False)])
def test_wal_grows_with_the_memory_only_if_the_store_leaves_room(store_mib: int, grows: bool) -> None:
    before = layout_of(Storage(), 4_000 * MIB, 20 * MIB)
    sizes = {"log-0000000000000001": 32 * MIB, "log-spare-0000": before.wal_bytes - 32 * MIB + 4096}
    sizes["store"] = store_mib * MIB
    after = layout_beside_data(Storage(), DiskUsage(4_000 * MIB - sum(sizes.values()), 0, sizes), 96 * MIB)
    assert (after.wal_bytes > before.wal_bytes) is grows
    assert after.log_bytes >= before.log_bytes


def test_only_puts_and_grants_add_data_outside_transactions() -> None:
    """Every operation is classified, so that a new one forces a decision."""
    growths = {}
    for field in Command.DESCRIPTOR.oneofs_by_name["operation"].fields:
        growths[field.name] = growth_of(to_generated(Command(**{field.name: {}})), lambda key: False)  # type: ignore[arg-type]
    assert {name for name, growth in growths.items() if growth is Growth.ADDS} == {"put", "grant"}
    essential = "term_start sequence collect decide resolve forget configure cluster retire revoke expire"
    essential += " keyspace_collect keyspace_step"
    assert {name for name, growth in growths.items() if growth is Growth.ESSENTIAL} == set(essential.split())


@pytest.mark.parametrize("operation", ["transact", "prepare"])
@pytest.mark.parametrize(
    ("otherwise", "growth"),
    [("put", Growth.ADDS), ("increment", Growth.ADDS), ("get", Growth.RESIDUE), ("delete", Growth.FREES)],
)
def test_transaction_growth_considers_both_branches(operation: str, otherwise: str, growth: Growth) -> None:
    """The branch is not known at admission."""
    part = {"then": [{"delete": {"key": b"k"}}], "otherwise": [{otherwise: {}}]}
    assert growth_of(to_generated(Command(**{operation: {"part": part}})), lambda key: key == b"k") is growth  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("read", "deleted", "growth"),
    [(b"k", b"k", Growth.FREES), (b"absent", b"absent", Growth.RESIDUE), (b"other", b"k", Growth.RESIDUE)],
)
def test_pop_of_an_existing_key_counts_as_a_delete(read: bytes, deleted: bytes, growth: Growth) -> None:
    part = {"then": [{"get": {"key": read}}, {"delete": {"key": deleted}}]}
    assert growth_of(to_generated(Command(transact={"part": part})), lambda key: key == b"k") is growth  # type: ignore[arg-type]


@pytest.mark.parametrize(
    "relief",
    [StoreUsage(500, 500, 0, True), StoreUsage(1000, 500, 0, False)],
    ids=["compaction", "the backup ends"],
)
def test_excessive_file_growth_clears_when_free_pages_may_be_reused(relief: StoreUsage) -> None:
    """The bytes in use stay below the limit of 800, while the file grows into the reserve of 200."""
    growth = FileGrowth(StoreUsage(500, 500))
    assert not growth.is_excessive(StoreUsage(890, 500, 0, True), 800, 200)
    assert growth.is_excessive(StoreUsage(1000, 500, 0, True), 800, 200)
    assert growth.is_excessive(StoreUsage(1000, 400, 0, True), 800, 200), "deletes free no pinned page"
    assert not growth.is_excessive(relief, 800, 200)


def test_file_that_a_snapshot_has_grown_does_not_keep_the_node_full() -> None:
    """The second copy of the shard is too small for its deletion to count as a shrinking store."""
    growth = FileGrowth(StoreUsage(890, 890))
    measurements = [StoreUsage(945, 890), StoreUsage(955, 900, inactive_bytes=10), StoreUsage(955, 890)]
    assert [growth.is_excessive(usage, 900, 100) for usage in measurements] == [False] * 3
