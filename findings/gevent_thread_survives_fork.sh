#!/usr/bin/env bash
# gevent 26.9.0: after `monkey.patch_all()`, a thread keeps running in a forked child, while `threading` reports it as dead.
#
# One expects either POSIX's rule that only the forking thread survives, or a thread that is alive and says so. Seen:
#     in the child: is_alive() False, listed False, still running True
# A library that restarts its background thread when `is_alive()` is false after a fork therefore runs two of them.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check gevent==26.9.0

"$folder/venv/bin/python" - <<'PYTHON'
from gevent import monkey

monkey.patch_all()

import os
import sys
import threading
import time

ticks = []


def tick():
    while True:
        time.sleep(0.01)
        ticks.append(os.getpid())


thread = threading.Thread(target=tick, daemon=True)
thread.start()
if child := os.fork():
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
time.sleep(0.5)
seen = thread.is_alive(), thread in threading.enumerate(), os.getpid() in ticks
print("in the child: is_alive() {}, listed {}, still running {}".format(*seen), flush=True)
os._exit(0 if seen == (False, False, True) else 1)
PYTHON
