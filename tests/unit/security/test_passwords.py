"""Tests that passwords are checked one at a time, and that guessing does not lock other hosts out."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Callable
from typing import Any

import pytest

from kvapi.v1.access_pb2 import AccessToken
from kvcommon.credentials import TOKEN_FORM
from kvnode.api.auth import passwords
from kvnode.api.auth.passwords import WAITING_PER_HOST_MAX, WRONG_PASSWORD_PAUSE, PasswordHasher
from kvnode.errors import Overloaded
from tests.support.virtual_time import in_virtual_time

HASH_S = 0.05


class SlowWorker:
    """A worker whose jobs take `HASH_S` of virtual time."""

    def __init__(self) -> None:
        self.submitted = 0

    def submit(self, function: Callable[..., Any], *args: Any, **kwargs: Any) -> asyncio.Future[Any]:
        self.submitted += 1
        loop = asyncio.get_running_loop()
        future = loop.create_future()
        loop.call_later(HASH_S, lambda: future.set_result(function(*args, **kwargs)))
        return future

    def close(self) -> None:
        pass


async def hasher_with_password() -> tuple[PasswordHasher, SlowWorker, AccessToken]:
    worker = SlowWorker()
    hasher = PasswordHasher(asyncio.get_running_loop(), worker, random.Random(1))
    known = await hasher.new_token("k/a", "right")
    worker.submitted = 0
    return hasher, worker, known


@in_virtual_time
async def test_only_the_right_password_yields_the_token() -> None:
    hasher, worker, known = await hasher_with_password()
    assert TOKEN_FORM.fullmatch(await hasher.log_in("a", "right", known))
    assert not await hasher.log_in("a", "wrong", known)
    assert not await hasher.log_in("a", "right", None)
    assert worker.submitted == 3  # An unknown user takes as long as a known one.
    assert (await hasher.new_token("k/b", "right")).salt != known.salt


@in_virtual_time
async def test_a_guessing_host_delays_another_by_one_turn() -> None:
    hasher, worker, known = await hasher_with_password()
    guesses = [asyncio.create_task(hasher.log_in("a", "wrong", known)) for _ in range(WAITING_PER_HOST_MAX)]
    await asyncio.sleep(0)
    with pytest.raises(Overloaded):
        await hasher.log_in("a", "wrong", known)
    assert await hasher.log_in("b", "right", known)
    assert worker.submitted <= 3
    for guess in guesses:
        guess.cancel()
    await asyncio.wait(guesses)
    assert await hasher.log_in("a", "right", known)


@in_virtual_time
async def test_a_host_without_waiting_logins_is_always_admitted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "WAITING_MAX", 2)
    hasher, _, known = await hasher_with_password()
    logins = [hasher.log_in(host, "right", known) for host in "aabb"]
    outcomes = await asyncio.gather(*logins, return_exceptions=True)
    assert [isinstance(outcome, Overloaded) for outcome in outcomes] == [False, False, False, True]


@in_virtual_time
async def test_cancelled_guesses_start_no_more_hashes_than_others() -> None:
    hasher, worker, known = await hasher_with_password()
    for _ in range(100):
        guess = asyncio.create_task(hasher.log_in("a", "wrong", known))
        await asyncio.sleep((HASH_S + WRONG_PASSWORD_PAUSE) / 110)
        guess.cancel()
    assert worker.submitted == 1
