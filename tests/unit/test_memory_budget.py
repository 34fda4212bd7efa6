"""Tests of the division of a node's memory."""

from __future__ import annotations

import pytest

from kvnode.config.settings import Node
from kvnode.memory_budget import AMPLE_BYTES, MIB, fair_share


@pytest.mark.parametrize(
    ("setting_mib", "available_mib", "budget_mib"),
    [(0, 512, 512), (256, 512, 256), (1024, 512, 512), (0, 64, 128)],
)
def test_budget_respects_the_setting_and_the_system(
    setting_mib: int, available_mib: int, budget_mib: int
) -> None:
    node = Node.model_validate({"name": "n1", "data_dir": "data", "memory_bytes": setting_mib * MIB})
    assert node.memory_budget(available_mib * MIB).size_bytes == budget_mib * MIB


@pytest.mark.parametrize(
    ("sizes", "share"), [([], AMPLE_BYTES), ([10, 90], AMPLE_BYTES), ([10, 91], 90), ([70, 0, 20, 500], 40)]
)
def test_small_users_leave_their_share_to_large_ones(sizes: list[int], share: int) -> None:
    assert fair_share(sizes, 100) == share
