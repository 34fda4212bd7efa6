"""A WSGI application that uses a client, a mirror and a lock at import time, for `gunicorn --preload`."""

import asyncio
import json
import os

import kvclient

kv = kvclient.connect_sync(os.environ["APP_URI"])
PREFIX = os.environ["APP_PREFIX"]
kv.put(f"{PREFIX}/flag", "at import")
flags = kv.mirror(f"{PREFIX}/flag").open()
counter_lock = kv.lock(PREFIX)


def application(environ, start_response):
    """Count the request under the lock, and return the count and the flag.

    The path /wait/N first waits for N concurrent requests.
    """
    if environ["PATH_INFO"].startswith("/wait/"):
        kv.barrier(PREFIX, int(environ["PATH_INFO"].rpartition("/")[2]), wait_timeout=60)
    with counter_lock:
        found = kv.get(f"{PREFIX}/count")
        count = int(found.text) + 1 if found else 1
        kv.put(f"{PREFIX}/count", str(count))
    # Django refuses to use its database on a thread that has a running event loop.
    assert asyncio._get_running_loop() is None
    start_response("200 OK", [("Content-Type", "application/json")])
    return [json.dumps({"count": count, "flag": flags[f"{PREFIX}/flag"].text, "pid": os.getpid()}).encode()]
