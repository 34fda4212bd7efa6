"""Hypothesis settings for fuzz tests.

By default the examples are few and deterministic, so a failure in CI comes from a code change and not from
chance. `make fuzz` sets `KVNODE_FUZZ_FACTOR`, which multiplies the number of examples and randomizes them.
"""

from __future__ import annotations

import os

from hypothesis import HealthCheck, settings

FACTOR = int(os.environ.get("KVNODE_FUZZ_FACTOR", "0"))
"""The multiplier for the number of examples. 0 selects the deterministic default."""


def fuzz(examples: int) -> settings:
    """Return the settings for a test that tries `examples` examples in CI."""
    return settings(
        max_examples=examples * max(1, FACTOR),
        derandomize=not FACTOR,
        database=None,
        deadline=None,
        print_blob=True,
        suppress_health_check=[
            HealthCheck.too_slow,
            HealthCheck.data_too_large,
            HealthCheck.large_base_example,
        ],
    )
