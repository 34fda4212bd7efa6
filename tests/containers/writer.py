"""Increments a counter until the file `stop` exists, and checks that each increment counted exactly once.

The argument is the cluster's URI. The file `written` gets a line for each acknowledged increment.
"""

from __future__ import annotations

import sys
from pathlib import Path

import kvclient


def main(uri: str) -> None:
    """Write until stopped. Any failed request ends the program with an error."""
    count = 0
    with kvclient.connect_sync(uri) as kv, Path("written").open("w", buffering=1) as written:
        while not Path("stop").exists():
            kv.increment("counter")
            kv.put(f"key/{count % 64}", str(count))  # These keys involve every shard.
            count += 1
            print(count, file=written)
        assert kv.get("counter").text == str(count)


if __name__ == "__main__":
    main(sys.argv[1])
