"""Authorizes a call in flight again, and audits it when it ends (invariant 58).

Every call that is checked after its admission uses this, on the node's own port and on those of keyspaces.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from kvnode.api.auth.authorizer import MethodAuthorizer, Parsed
from kvnode.api.auth.describe import describe
from kvnode.api.validation.malformed import MalformedRequest
from kvnode.errors import KvnodeError
from kvnode.observability.outcomes import outcome_of
from kvnode.observability.rpc import Metadata
from kvnode.security.authenticator import Authenticator, Connection
from kvnode.security.principal import Principal

AUDITED_SIZE_MAX: Final = 4_096
"""The maximum number of characters of a request in an audit entry."""


class Authorization:
    """The permission of one authenticated call. It is an `ActiveCall`.

    A `with` block calls `begin_audit` at its start and `close` at its end.
    """

    def __init__(
        self,
        authenticator: Authenticator,
        authorizer: MethodAuthorizer,
        caller: Principal,
        connection: Connection,
        metadata: Metadata,
        peer: str,
        request: Parsed | None,
    ) -> None:
        """Record what the call was admitted with. `request` is None for a stream."""
        self.caller = caller
        """The caller with the permissions of the latest check."""
        self.expires = caller.expires
        self._authenticator = authenticator
        self._authorizer = authorizer
        self._connection = connection
        self._metadata = metadata
        self._peer = peer
        self._request = request
        self._map = authenticator.map
        self._error: KvnodeError | None = None
        """The error that has ended the call. A permission that is granted again does not revive it."""
        self._on_lost: Callable[[KvnodeError], None] | None = None
        self._description: str | None = None

    def check(self) -> Principal:
        """Return the caller with its current permissions, or raise the error that ends the call."""
        self._authorize_again()
        if self._error is not None:
            raise self._error
        return self.caller

    def check_if_outdated(self) -> None:
        """Call `check` if the rules have changed or the credential has expired since the last time."""
        if self._error is not None or self._is_outdated():
            self.check()

    def denial(self) -> KvnodeError | None:
        """Return the audited error that must replace the next response, or None if that may be sent."""
        if self._is_outdated():
            self._authorize_again()
        return None if self._error is None else self._authorizer.audit_denial(self._error, self._peer)

    def _is_outdated(self) -> bool:
        return self._authenticator.map is not self._map or self._authenticator.wall_clock() >= self.expires

    def _authorize_again(self) -> None:
        if self._error is not None:
            return
        self._map = self._authenticator.map
        try:
            self.caller = self._authorizer.reauthorize(
                self.caller, self._connection, self._metadata, self._peer, self._request
            )
        except KvnodeError as error:
            self._error = error
            on_lost = self._on_lost
            if on_lost is not None:
                on_lost(error)

    # ---- tracking ------------------------------------------------------------------------------------------

    def track(self, on_lost: Callable[[KvnodeError], None]) -> None:
        """Call `on_lost` as soon as the call is no longer allowed, until `untrack` or `close`."""
        self._on_lost = on_lost
        self._authenticator.active_calls.add(self)

    def untrack(self) -> None:
        """Undo `track`, if it was called."""
        self._on_lost = None
        self._authenticator.active_calls.remove(self)

    def reauthorize(self) -> None:
        """Authorize the call again, unless it has ended while `ActiveCalls` was visiting other calls."""
        if self._on_lost is not None:
            self._authorize_again()

    # ---- auditing ------------------------------------------------------------------------------------------

    def begin_audit(self) -> None:
        """Describe the authorized request for `close`, if the method audits this caller."""
        if self._authorizer.is_audited(self.caller) and type(self._request) is not MalformedRequest:
            self._description = describe(self._request)

    def close(self, outcome: str) -> None:
        """Stop tracking the call, and audit it once. `outcome` is the name of its gRPC status."""
        self.untrack()
        description = self._description
        if description is not None:
            self._description = None
            self._authenticator.audit.record(
                self._authorizer.policy.audited,
                method=self._authorizer.path,
                caller=str(self.caller),
                credential=self.caller.credential,
                peer=self._peer,
                request=description[:AUDITED_SIZE_MAX],
                outcome=outcome,
            )

    def __enter__(self) -> None:
        self.begin_audit()

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        self.close(outcome_of(error)[1])
