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
async def test_a_restarted_deployment_logs_in_with_one_hash() -> None:
    hasher, worker, known = await hasher_with_password()
    tokens = await asyncio.gather(*(hasher.log_in("a", "right", known) for _ in range(1_000)))
    assert (len(set(tokens)), worker.submitted) == (1, 1)
    assert TOKEN_FORM.fullmatch(tokens[0])


@pytest.mark.parametrize("host", ["a", "b"])
@in_virtual_time
async def test_a_client_with_an_old_password_does_not_hold_up_a_deployment(host: str) -> None:
    hasher, _, known = await hasher_with_password()

    async def keep_trying() -> None:
        while True:
            await hasher.log_in(host, "old", known)

    leftover = asyncio.create_task(keep_trying())
    async with asyncio.timeout(3 * (HASH_S + WRONG_PASSWORD_PAUSE)):
        assert all(await asyncio.gather(*(hasher.log_in("a", "right", known) for _ in range(160))))
    leftover.cancel()
    await asyncio.wait([leftover])


@in_virtual_time
async def test_a_remembered_password_opens_only_its_own_record() -> None:
    hasher, _, known = await hasher_with_password()
    assert await hasher.log_in("a", "right", known)
    for other in (await hasher.new_token("k/a", "changed"), await hasher.new_token("k/b", "other"), None):
        assert not await hasher.log_in("a", "right", other)
    assert not await hasher.log_in("a", "wrong", known)


@in_virtual_time
async def test_a_remembered_password_does_not_speed_up_guessing() -> None:
    """If the right guess skipped the queue, a host could test any number of guesses at once."""
    hasher, _, known = await hasher_with_password()
    assert await hasher.log_in("a", "right", known)
    began = asyncio.get_running_loop().time()
    guesses = [asyncio.create_task(hasher.log_in("b", guess, known)) for guess in ("x", "y", "z", "right")]
    assert await guesses[-1]
    assert asyncio.get_running_loop().time() - began == pytest.approx(3 * (HASH_S + WRONG_PASSWORD_PAUSE))


@in_virtual_time
async def test_only_recently_used_passwords_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "REMEMBERED_MAX", 2)
    hasher, worker, _ = await hasher_with_password()
    records = {user: await hasher.new_token(user, "right") for user in "abc"}
    hashed = ""
    for user in "abacab":
        before = worker.submitted
        assert await hasher.log_in("host", "right", records[user])
        hashed += user * (worker.submitted - before)
    assert hashed == "abcb"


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
