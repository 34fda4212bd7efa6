"""Runs `kvnode`, optionally as a simulated next release that supports one more cluster version.

This file is run as a script. It replaces only a function of an interpreted module, so it also works with the
compiled wheel.
"""

from __future__ import annotations

import os
import sys

VARIABLE = "TEST_NEXT_RELEASE"
"""If this environment variable is set, the node runs as the next release."""
COMMAND = (sys.executable, "-P", __file__, "run", "--config", "{config}")

if __name__ == "__main__":
    from kvnode import cluster_version
    from kvnode.__main__ import main

    if VARIABLE in os.environ:
        cluster_version.newest = lambda: cluster_version.MAX_SUPPORTED + 1
    sys.exit(main())
