"""Runner for golden scripts, in the style of the datadriven tests of etcd/raft and CockroachDB.

A script is a sequence of blocks. Each block has commands, a line `----`, the expected output and an empty
line. Lines that start with `#` are comments. The first command selects an environment from `ENVIRONMENTS`.
Every other command calls that environment's `do_*` method with the remaining words as arguments. The
exception is `limit NAME VALUE`, which sets a constant of `kvnode.limits` for the rest of the script.

`python -m tests.golden.script --regenerate FILE...` rewrites the expected output. Review the diff before you
commit it.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from kvnode import limits, rules
from tests.golden.cluster_script import ScriptCluster
from tests.golden.nodes_script import ScriptNodes
from tests.golden.two_phase_script import ScriptShards

SEPARATOR = "----"
ENVIRONMENTS: Mapping[str, Callable[..., Any]] = {
    "cluster": ScriptCluster.begin,
    "shards": ScriptShards.begin,
    "nodes": ScriptNodes,
}
"""The environments, by first command: replicas of one shard, shards with transactions, or complete nodes."""


def run(text: str) -> str:
    """Run a script and return its text with the actual output in place of the expected output."""
    environment: Any = None
    result: list[str] = []
    in_output = False
    with pytest.MonkeyPatch.context() as patch, ExitStack() as stack:
        for line in text.splitlines():
            if in_output:
                # Skip the expected output.
                if not line:
                    in_output = False
                    result.append(line)
                continue
            result.append(line)
            if line == SEPARATOR:
                in_output = True
                if environment is not None:
                    result.extend(environment.output)
                    environment.output.clear()
            elif line and not line.startswith("#"):
                name, *words = line.split()
                if name in ENVIRONMENTS:
                    environment = ENVIRONMENTS[name](*words)
                    if isinstance(environment, ExitStack):
                        stack.enter_context(environment)
                elif name == "limit":
                    patch.setattr(rules if hasattr(rules, words[0]) else limits, words[0], int(words[1]))
                else:
                    assert environment is not None, f"a script must begin with one of {list(ENVIRONMENTS)}"
                    getattr(environment, "do_" + name)(*words)
    return "\n".join(result) + "\n"


def main() -> None:
    """Regenerate the expected output of the scripts named on the command line."""
    assert sys.argv[1:2] == ["--regenerate"], __doc__
    for name in sys.argv[2:]:
        path = Path(name)
        path.write_text(run(path.read_text()))


if __name__ == "__main__":
    main()
