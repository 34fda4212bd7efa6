"""Checks the compiled wheel that is installed in this environment. cibuildwheel runs it for each wheel.

The script imports nothing from the repository. If the server is installed, it also starts a cluster.
"""

from __future__ import annotations

import importlib.util
import subprocess
import sys
import tempfile
from pathlib import Path

import kvclient
import kvwire.core.frames


def main(base_port: str = "7401") -> None:
    """Exit with an error unless the wheel is compiled and works."""
    if kvwire.core.frames.__file__.endswith(".py"):
        sys.exit(f"{kvwire.core.frames.__file__} is not compiled")
    if importlib.util.find_spec("kvnode") is None:
        return
    cluster = [Path(sys.executable).with_name("kvctl"), "cluster"]
    with tempfile.TemporaryDirectory() as directory:
        where = f"--dir={directory}/cluster"
        try:
            subprocess.run([*cluster, "up", where, f"--base-port={base_port}"], check=True)
            with kvclient.connect_sync(f"kv://127.0.0.1:{base_port}") as kv:
                kv.put("greeting", "hello")
                print(kv.get("greeting").text)
        finally:
            subprocess.run([*cluster, "down", where])


if __name__ == "__main__":
    main(*sys.argv[1:])
