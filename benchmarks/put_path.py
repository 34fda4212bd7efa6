"""Count the modules, functions and coroutines that a strong put passes through on a single node.

The node runs in this process under a profiler, while a client in another process writes. Only functions that
run during every put are counted, which excludes background work.

Example:
    python benchmarks/put_path.py [--functions]
"""

from __future__ import annotations

import argparse
import asyncio
import inspect
import statistics
import sys
import tempfile
from collections import Counter
from types import CodeType, FrameType
from typing import Any

from kvctl.playground.cluster import free_base_port
from kvnode.config.settings import Config
from kvnode.process.daemon import Process
from kvnode.process.sd_notify import SystemdNotifier

ROUNDS = 20
PROJECT_PACKAGES = ("/kvnode/", "/kvwire/", "/kvclient/")
CLIENT = """
import sys, kvclient
with kvclient.connect_sync("kv://127.0.0.1:" + sys.argv[1]) as client:
    for line in sys.stdin:
        client.put("k", "v")
        print("done", flush=True)
"""


class Profile:
    """A `sys.setprofile` callback that records the calls of this project's functions."""

    def __init__(self) -> None:
        self.functions: Counter[CodeType] = Counter()
        self.coroutines: dict[FrameType, CodeType] = {}

    def __call__(self, frame: FrameType, event: str, argument: Any) -> None:
        code = frame.f_code
        if event == "call" and any(part in code.co_filename for part in PROJECT_PACKAGES):
            self.functions[code] += 1
            if code.co_flags & inspect.CO_COROUTINE:
                self.coroutines[frame] = code


async def main() -> None:
    """Start a node, profile a series of puts, and print the counts."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--functions", action="store_true", help="list every function")
    options = parser.parse_args()
    address = f"127.0.0.1:{free_base_port(1)}"
    with tempfile.TemporaryDirectory() as directory:
        config = Config.model_validate(
            {
                "node": {"name": "n1", "listen": address, "data_dir": f"{directory}/n1"},
                "cluster": {"id": "path", "shards": 1, "replication_factor": 1, "members": {"n1": address}},
            }
        )
        process = Process(config, lambda: config, SystemdNotifier({}))
        running = asyncio.ensure_future(process.run())
        client = await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", CLIENT, address.rpartition(":")[2]),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
        )
        assert client.stdin is not None
        assert client.stdout is not None
        puts = [Profile() for _ in range(ROUNDS)]
        # The first put connects and waits for a leader, so it is not profiled.
        for number, profile in enumerate([Profile(), *puts]):
            sys.setprofile(profile if number else None)
            client.stdin.write(b"\n")
            await client.stdout.readline()
            sys.setprofile(None)
        client.stdin.close()
        await client.wait()
        process._end(0)
        await running
    common = {code for code in puts[0].functions if all(code in put.functions for put in puts)}
    coroutines = statistics.median(sum(code in common for code in put.coroutines.values()) for put in puts)
    modules = {code.co_filename for code in common}
    print(f"{len(modules)} modules, {len(common)} functions, {coroutines:.0f} coroutines")
    for code in (
        sorted(common, key=lambda code: (code.co_filename, code.co_firstlineno)) if options.functions else ()
    ):
        print(f"{puts[0].functions[code]:3}  {code.co_qualname:50}  {code.co_filename}:{code.co_firstlineno}")


if __name__ == "__main__":
    asyncio.run(main())
