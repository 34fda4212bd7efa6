"""Starts nodes with longer time limits than the defaults, so that tests do not fail on a busy machine."""

from __future__ import annotations

import sys

_SCRIPT = """
import os, sys
# kvnode sets this default too late, because the next line imports grpc.
os.environ.setdefault("GRPC_VERBOSITY", "NONE")
import kvnode.__main__
from kvnode import limits
from kvnode.peer import leadership_transfer
from kvnode.process import daemon
{assignments}
sys.exit(kvnode.__main__.main())
"""


def node_command(*assignments: str, config: str = "{config}") -> list[str]:
    """Return a command that runs a node after `assignments` have overridden constants of its modules."""
    # Reading each constant first makes a misspelled name fail instead of silently having no effect.
    lines = "\n".join(f"{assignment.partition(' =')[0]}; {assignment}" for assignment in assignments)
    return [sys.executable, "-c", _SCRIPT.format(assignments=lines), "run", "--config", config]
