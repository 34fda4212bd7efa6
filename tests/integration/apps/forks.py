"""Programs that fork after using a client. Run one with `python forks.py NAME URI`."""

import asyncio
import gc
import os
import sys
import threading
import traceback

import kvclient
from kvclient import errors


def in_children(count, work):
    """Run `work` in `count` child processes at once, and wait for all to succeed."""
    children = []
    for _ in range(count):
        if (child := os.fork()) == 0:
            try:
                work()
                gc.collect()
            except BaseException:
                traceback.print_exc()
                os._exit(1)
            os._exit(0)
        children.append(child)
    assert [os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) for child in children] == [0] * count


def raises(error, operation):
    """Return True if `operation()` raises `error`."""
    try:
        operation()
    except error:
        return True
    return False


def blocking(uri):
    """Check that children reconnect with their own ids and do not affect the parent's lock and lease."""
    kv = kvclient.connect_sync(uri)
    key = f"fork/{os.getpid()}"
    session = kv.session()
    lock = kv.lock(key)
    lease = kv.lease(60)
    session.increment(key)
    lock.acquire()
    kv.put(f"{key}/leased", "", lease=lease)

    def child():
        session.increment(key)
        kv.put(f"{key}/random/{kv._context.rng.random()}", "")
        assert (lock.owned(), bool(lease.lost), lock.acquire(blocking=False)) == (False, True, False)
        assert raises(errors.LockLost, lock.release)
        assert raises(errors.LeaseExpired, lambda: kv.put(f"{key}/leased", "", lease=lease))
        lease.revoke()
        with kv.lock(f"{key}/of-children"):
            in_children(1, lambda: kv.increment(key))
        kv.close()

    in_children(3, child)
    assert (kv.increment(key).value, kv.count(prefix=f"{key}/random/")) == (8, 3)
    assert (lock.owned(), lock.locked(), kv.exists(f"{key}/leased")) == (True, True, True)
    kv.close()
    in_children(1, lambda: raises(errors.ClientClosed, lambda: kv.get(key)) or sys.exit(1))


def busy(uri):
    """Check that a child resubscribes its mirror, even if other threads were using the client at the fork."""
    kv = kvclient.connect_sync(uri)
    key = f"fork/{os.getpid()}"
    kv.put(key, "0")
    mirror = kv.mirror(key).open()
    watch = kv.watch(f"{key}/watched").open()
    session = kv.session()
    stop = threading.Event()

    def load():
        while not stop.is_set():
            session.get(key)
            mirror.copy()

    def child():
        value = kv.increment(key).value
        assert int(mirror[key].text) >= value
        value = session.increment(key).value
        mirror.wait_for(lambda: int(mirror[key].text) >= value, wait_timeout=20)
        assert raises(errors.ClientClosed, lambda: watch.next(0))
        with kv.watch(f"{key}/watched", resume_token=watch.resume_token):
            watch.close()

    threads = [threading.Thread(target=load, daemon=True) for _ in range(2)]
    for thread in threads:
        thread.start()
    for _ in range(5):
        in_children(2, child)
    stop.set()
    kv.put(f"{key}/watched", "after")
    assert watch.next(20).text == "after"
    mirror.wait_for(lambda: mirror[key].text == "20", wait_timeout=20)


def with_asyncio(uri):
    """Check that children can use the parent's asyncio client, and must reopen its mirror."""
    kv = kvclient.connect(uri)
    key = f"fork/{os.getpid()}"

    async def parent():
        await kv.increment(key)
        async with kv, kv.lock(key) as lock, kv.mirror(key) as mirror:
            await asyncio.to_thread(in_children, 2, lambda: asyncio.run(child(lock, mirror)))
            await mirror.wait_for(lambda: mirror[key].text == "3", wait_timeout=20)
            assert await lock.locked()

    async def child(lock, mirror):
        value = (await kv.increment(key)).value
        assert (lock.owned(), await lock.locked(), raises(errors.ClientClosed, mirror.copy)) == (
            False,
            True,
            True,
        )
        await mirror.open()
        assert int(mirror[key].text) >= value
        await kv.close()

    asyncio.run(parent())


if __name__ == "__main__":
    globals()[sys.argv[1]](sys.argv[2])
