"""Derives tokens from the passwords of etcd's clients, off the event loop and at a bounded cost.

The secret of such a token is the scrypt hash of the password (RFC 7914). The cluster stores the salt and the
token's SHA-256 hash, so every node accepts the token, and it ends as any other token does.

A node remembers correct passwords, so that the clients of a restarted deployment need only one hash. A login
consults that memory only in its turn, so no guess is tested before the pause of the previous one has ended.
"""

from __future__ import annotations

import asyncio
import hashlib
import hmac
import random
from functools import partial
from typing import Final

from kvapi.v1.access_pb2 import AccessToken
from kvnode.errors import Overloaded
from kvnode.runtime.worker import Worker
from kvnode.security.rbac import EXPIRES_MS_MAX
from kvnode.types import Seconds

PASSWORD_SIZE_BYTES_MAX: Final = 512
SALT_SIZE_BYTES: Final = 16
SCRYPT_COST: Final = 2**14
"""One hash takes 16 MiB, and about as long as etcd's bcrypt. Another value would invalidate all passwords."""
WRONG_PASSWORD_PAUSE: Final[Seconds] = 0.1
"""No password is checked for this long after a wrong one, so that guessing cannot occupy a core."""
WAITING_PER_HOST_MAX: Final = 1_024
"""It covers the clients behind one address that arrive while the first one's password is hashed."""
WAITING_MAX: Final = 2_048
"""Beyond this, only a host without a waiting login is admitted."""
REMEMBERED_MAX: Final = 1_024
"""The correct passwords that a node remembers. It forgets the least recently used one."""
_NO_PASSWORD: Final = AccessToken(salt=bytes(SALT_SIZE_BYTES))
"""Stands in for a missing password, so that the time of a login does not reveal which users exist."""


def _derive(password: str, known: AccessToken) -> str:
    secret = hashlib.scrypt(password.encode(), salt=known.salt, n=SCRYPT_COST, r=8, p=1, dklen=32)
    return f"kvt_{known.id}_{secret.hex()}"


def _token_if_correct(password: str, known: AccessToken) -> str:
    token = _derive(password, known)
    return token if hmac.compare_digest(known.sha256, hashlib.sha256(token.encode()).digest()) else ""


def _fingerprint(password: str, known: AccessToken) -> bytes:
    """Return a fast hash of the password and its record. A changed password has another record."""
    return hmac.digest(known.sha256, password.encode(), "sha256")


class PasswordHasher:
    """Hashes one password at a time. The clients' hosts take turns, so guessing delays others very little.

    A turn covers a host's remembered passwords up to the first one that needs a hash.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, worker: Worker, secrets: random.Random) -> None:
        self._loop = loop
        self._worker = worker
        self._secrets = secrets
        self._queues: dict[str, dict[asyncio.Future[str], tuple[str, AccessToken]]] = {}
        """The password and the record of each login, by host. The first host has the next turn."""
        self._waiting = 0
        self._is_busy = False
        """True during a hash and the pause after it."""
        self._remembered: dict[bytes, str] = {}
        """The tokens of correct passwords by `_fingerprint`, with the most recently used one last."""

    async def new_token(self, user: str, password: str) -> AccessToken:
        """Return the record of a new password. Only admins get here, so this does not wait for a turn."""
        known = AccessToken(
            id=self._secrets.randbytes(6).hex(),
            user=user,
            expires_ms=EXPIRES_MS_MAX,
            salt=self._secrets.randbytes(SALT_SIZE_BYTES),
            from_password=True,
        )
        token = await self._worker.submit(_derive, password, known)
        known.sha256 = hashlib.sha256(token.encode()).digest()
        return known

    async def is_unchanged(self, password: str, known: AccessToken) -> bool:
        """Return True if an admin sets the password that the user already has."""
        return bool(await self._worker.submit(_token_if_correct, password, known))

    async def log_in(self, host: str, password: str, known: AccessToken | None) -> str:
        """Return the token of a correct password, or "". Raise `Overloaded` if too many logins wait."""
        if len(password.encode()) > PASSWORD_SIZE_BYTES_MAX:
            return ""
        waiting = len(self._queues.get(host, ()))
        if waiting >= WAITING_PER_HOST_MAX or (waiting and self._waiting >= WAITING_MAX):
            raise Overloaded(f"{waiting} logins from this host are waiting; try again later")
        login: asyncio.Future[str] = self._loop.create_future()
        queue = self._queues.setdefault(host, {})
        queue[login] = (password, known or _NO_PASSWORD)
        self._waiting += 1
        try:
            self._take_turns()
            return await login
        finally:
            self._waiting -= 1
            del queue[login]
            if not queue:
                del self._queues[host]

    def _take_turns(self) -> None:
        """Answer the hosts' logins in their order of arrival, until one needs a hash."""
        if self._is_busy:
            return
        for host, queue in self._queues.items():
            for login, (password, known) in queue.items():
                if login.done():
                    continue
                fingerprint = _fingerprint(password, known)
                if token := self._remembered.pop(fingerprint, ""):
                    self._remembered[fingerprint] = token
                    login.set_result(token)
                    continue
                # The turn lasts until the hash is done, even if the client cancels its call.
                job = self._worker.submit(_token_if_correct, password, known)
                job.add_done_callback(partial(self._on_hashed, host, login, fingerprint))
                self._is_busy = True
                return

    def _on_hashed(
        self, host: str, login: asyncio.Future[str], fingerprint: bytes, job: asyncio.Future[str]
    ) -> None:
        error = job.exception()
        token = "" if error else job.result()
        if not login.done():
            if error is None:
                login.set_result(token)
            else:
                login.set_exception(error)
        if token:
            self._remembered[fingerprint] = token
            if len(self._remembered) > REMEMBERED_MAX:
                del self._remembered[next(iter(self._remembered))]
        self._loop.call_later(0 if token else WRONG_PASSWORD_PAUSE, self._end_turn, host)

    def _end_turn(self, host: str) -> None:
        if host in self._queues:
            self._queues[host] = self._queues.pop(host)
        self._is_busy = False
        self._take_turns()
