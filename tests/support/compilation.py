"""Detects whether the tests run on the compiled wheels or on the sources."""

from __future__ import annotations

from kvnode.protocol.raft import core

IS_COMPILED = not str(core.__file__).endswith(".py")
