"""A program that uses an SDK which does not know about splits, before and after a split of one shard.

It prints a line when the split may begin, and continues when it reads one. test_upgrade.py runs it with the
sources of the previous build. Each part has its own client, so that each meets the split with an old map.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import kvclient

KEYS = [f"{number:04}" for number in range(16)]
LOCK_TTL_S = 6


def _until(condition: Callable[[], object]) -> None:
    while not condition():
        time.sleep(0.05)


@contextmanager
def watch_and_mirror_fail_and_can_be_opened_again(kv: kvclient.Client) -> Iterator[None]:
    with kv.watch(prefix="watched/") as watch, kv.mirror("watched/") as mirror:
        token = watch.resume_token
        yield
        for key in KEYS:
            kv.put(f"watched/{key}", "")
        with pytest.raises(kvclient.SessionInvalid, match="split its shards"):
            watch.next(30)
        with pytest.raises(kvclient.SessionInvalid, match="split its shards"):
            mirror.wait_for(lambda: len(mirror) == len(KEYS), 30)
    with kv.watch(prefix="watched/", resume_token=token, resync=False) as watch:
        changes = [watch.next(30) for _ in KEYS]
    assert sorted(change.key.decode() for change in changes if change) == [f"watched/{key}" for key in KEYS]


@contextmanager
def range_continues(kv: kvclient.Client) -> Iterator[None]:
    for key in KEYS:
        kv.put(f"range/{key}", bytes(400_000))  # These values need several pages.
    items = kv.range(prefix="range/")
    first = next(items)
    yield
    assert [item.key.decode() for item in (first, *items)] == [f"range/{key}" for key in KEYS]


@contextmanager
def lease_ends_with_all_its_keys(kv: kvclient.Client) -> Iterator[None]:
    with kv.lease(600) as lease:
        for key in KEYS:
            kv.put(f"leased/before/{key}", "", lease=lease)
        yield
        for key in KEYS:
            kv.put(f"leased/after/{key}", "", lease=lease)
        assert kv.count(prefix="leased/") == 2 * len(KEYS)
    assert kv.count(prefix="leased/") == 0


@contextmanager
def new_lease_takes_keys_or_rejects_them(kv: kvclient.Client) -> Iterator[None]:
    kv.get("any")
    yield
    written = 0
    with kv.lease(600) as lease:
        for key in KEYS:
            try:
                kv.put(f"new/{key}", "", lease=lease)
                written += 1
            except kvclient.InvalidArgument as error:
                print(error, file=sys.stderr)
        assert kv.count(prefix="new/") == written > 0
    assert kv.count(prefix="new/") == 0


@contextmanager
def locks_stay_held_and_pass_to_their_waiters(kv: kvclient.Client) -> Iterator[None]:
    def take(name: str) -> int:
        with kv.lock(name, wait_timeout=60) as lock:
            return lock.fencing_token

    names = [f"lock/{key}" for key in KEYS[:4]]
    with ThreadPoolExecutor(len(names)) as pool:
        with ExitStack() as stack:
            held = [stack.enter_context(kv.lock(name, ttl=LOCK_TTL_S)) for name in names]
            tokens = [lock.fencing_token for lock in held]
            waiters = [pool.submit(take, name) for name in names]
            _until(lambda: kv.count(prefix="lock/") == 2 * len(names))
            yield
            # A copy of a lock's lease that is not renewed expires before this key.
            kv.put("timer", "", ttl=LOCK_TTL_S + 1)
            _until(lambda: kv.get("timer") is None)
            assert not [waiter.result() for waiter in waiters if waiter.done()]
        assert all(waiter.result() > token for waiter, token in zip(waiters, tokens, strict=True))


def main(uri: str) -> None:
    with ExitStack() as stack:
        for part in (
            locks_stay_held_and_pass_to_their_waiters,
            watch_and_mirror_fail_and_can_be_opened_again,
            range_continues,
            lease_ends_with_all_its_keys,
            new_lease_takes_keys_or_rejects_them,
        ):
            stack.enter_context(part(stack.enter_context(kvclient.connect_sync(uri))))
        print(kvclient.__file__, flush=True)
        input()


if __name__ == "__main__":
    main(sys.argv[1])
