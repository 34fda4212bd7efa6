"""Starts nodes with longer time limits than those that ship, for tests that a busy machine must not fail."""

from __future__ import annotations

import sys

_SCRIPT = """
import os, sys
os.environ.setdefault("GRPC_VERBOSITY", "NONE")  # kvnode's own default comes too late, because the next line imports grpc.
import kvnode.__main__
from kvnode.process import daemon
from kvnode.runtime import handover
{assignments}
sys.exit(kvnode.__main__.main())
"""


def node_command(*assignments: str, config: str = "{config}") -> list[str]:
    """Return a command that runs a node after `assignments` to constants of the modules `daemon` and `handover`."""
    return [
        sys.executable,
        "-c",
        _SCRIPT.format(assignments="\n".join(assignments)),
        "run",
        "--config",
        config,
    ]
