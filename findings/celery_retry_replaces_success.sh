#!/usr/bin/env bash
# celery 5.7.0: a task that has succeeded on its retry can end in the state RETRY, and its result is lost.
#
# One expects SUCCESS to be final, because the key-value backends check for it before each write. But a worker sends the retry
# before it stores RETRY, and the check and the write are separate operations. Seen, with a real worker and a cache backend
# whose write of RETRY is slow:
#     after the second attempt: SUCCESS
#     in the end: RETRY
# A short countdown makes this more likely. A backend prevents it by writing the other states with a compare-and-set.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m venv "$folder/venv"
"$folder/venv/bin/pip" install --quiet --disable-pip-version-check --no-compile celery==5.7.0 kombu==5.7.0

"$folder/venv/bin/python" - <<'PYTHON'
import threading

import celery
from celery.backends.cache import CacheBackend
from celery.contrib.testing.worker import start_worker
from celery.signals import task_success

succeeded = threading.Event()
retry_read = threading.Event()
retry_stored = threading.Event()


class SlowBackend(CacheBackend):
    """Delays the write of RETRY until the next attempt has finished, as a slow connection can."""

    def set(self, key, value):
        if self.decode(value)["status"] != "RETRY":
            return super().set(key, value)
        retry_read.set()
        assert succeeded.wait(60), "a retry waits for the previous state now: this finding is over"
        super().set(key, value)
        retry_stored.set()


app = celery.Celery(broker="memory://", backend="__main__:SlowBackend+memory://")


@app.task(bind=True)
def charge(self):
    if not self.request.retries:
        raise self.retry(countdown=0)
    retry_read.wait(60)
    return "paid"


@task_success.connect
def on_success(**_):
    print("after the second attempt:", app.backend.get_task_meta("order", cache=False)["status"])
    succeeded.set()


print("celery", celery.__version__)
with start_worker(app, pool="threads", concurrency=2, perform_ping_check=False):
    charge.apply_async(task_id="order")
    assert retry_stored.wait(60)
state = app.backend.get_task_meta("order", cache=False)["status"]
print("in the end:", state)
assert state == "RETRY", "a success is final now: this finding is over"
PYTHON
