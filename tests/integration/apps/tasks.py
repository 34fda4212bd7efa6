"""A Celery application whose parent process uses the client that the children of its pool inherit."""

import os
import signal
import time

from celery import Celery
from celery.worker.request import Request

import kvclient

kv = kvclient.connect_sync(os.environ["APP_URI"])
kv.get("celery/at-import")
app = Celery(broker="filesystem://")
app.conf.broker_transport_options = {
    **dict.fromkeys(("data_folder_in", "data_folder_out", "control_folder"), os.environ["APP_BROKER"]),
    "polling_interval": 0.05,
}


class RecordedRequest(Request):
    """Records a hard time limit. Celery does that in the parent process, and then forks a new child."""

    def on_timeout(self, soft, timeout):
        super().on_timeout(soft, timeout)
        kv.increment("celery/timeouts")


@app.task(name="count")
def count():
    """Increment a counter under a lock."""
    with kv.lock("celery", ttl=60):
        found = kv.get("celery/count")
        kv.put("celery/count", str(int(found.text) + 1 if found else 1))


@app.task(name="overrun", time_limit=1, Request=RecordedRequest)
def overrun():
    """Hold the lock until the pool kills this process."""
    # The pool sends SIGTERM, and SIGKILL 0.1 s later. A child that is exiting at that moment may hold the
    # lock of the pool's result queue, which then blocks every later child. A sleeping child does not hold
    # that lock, and cannot release its kvnode lock.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    with kv.lock("celery", ttl=5):
        time.sleep(60)
