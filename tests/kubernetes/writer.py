"""A client that runs in a pod. It writes until SIGTERM, and then checks that all its writes are stored.

It prints the number of each acknowledged write. Any error ends it with a traceback.
"""

import signal
import sys
import threading

import kvclient

stopping = threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
with kvclient.connect_sync(sys.argv[1]) as kv:
    count = 0
    while not stopping.wait(0.25):
        kv.put(f"written/{count}", str(count))
        print(count, flush=True)
        count += 1
    stored = {item.key: item.value for item in kv.range(prefix="written/")}
    assert stored == {f"written/{number}".encode(): str(number).encode() for number in range(count)}
    print("all writes are stored")
