"""Marks tests that put a stand-in of their own in the place of a class that may be compiled: such a class takes none."""

from __future__ import annotations

import pytest

from kvnode.protocol.raft import core

IS_COMPILED = not str(core.__file__).endswith(".py")
INTERPRETED_ONLY = pytest.mark.skipif(IS_COMPILED, reason="compiled classes take no stand-ins; the simulator covers this")
