"""Whom a node would ask if its disk were lost."""

from __future__ import annotations

import pytest

from kvnode.config.settings import Config
from kvnode.membership.bootstrap import unconfigured_peers
from tests.support.doctor_subjects import alone, make_config

ONE_OF_THREE = make_config()


@pytest.mark.parametrize(
    ("config", "members", "others"),
    [
        (alone(ONE_OF_THREE), ["n1"], []),
        (alone(ONE_OF_THREE), ["n1~2", "n2", "n3", "n3~2"], ["n2", "n3"]),
        (alone(ONE_OF_THREE), [], []),
        (ONE_OF_THREE, ["n1", "n2", "n4"], []),
    ],
)
def test_members_are_never_asked_by_a_node_that_knows_only_itself(
    config: Config, members: list[str], others: list[str]
) -> None:
    """They go by their nodes' names. One that it would ask tells it of the others."""
    assert unconfigured_peers(config, members) == others
