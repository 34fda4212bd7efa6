"""Implements the `kvapi.v1.Access` service, which manages users, roles and tokens."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any

from kvapi.v1 import access_pb2, access_pb2_grpc, members_pb2
from kvnode.api.auth.passwords import PASSWORD_SIZE_BYTES_MAX, PasswordHasher
from kvnode.api.members_admin import MapChangeClient
from kvnode.errors import InvalidRequest
from kvnode.grpc_status import await_or_abort
from kvnode.membership.controller import ClusterMapController
from kvnode.routing.proposer import Proposer
from kvnode.security.principal import CALLER
from kvnode.security.rbac import ADMIN_ROLE, ADMIN_USER, password_of


@dataclass(eq=False, repr=False)
class AccessService(access_pb2_grpc.AccessServicer):
    """Lists and changes the access rules. Any node can serve these requests."""

    controller: ClusterMapController
    changes: MapChangeClient
    proposer: Proposer
    passwords: PasswordHasher

    async def WhoAmI(self, request: access_pb2.WhoAmIRequest, context: Any) -> access_pb2.WhoAmIResponse:
        """Return the caller's identity and permissions."""
        caller = CALLER.get()
        rights = caller.permissions
        expires_ms = int(caller.expires * 1000) if caller.expires < math.inf else 0
        may = access_pb2.AccessRole(
            read=rights.read, write=rights.write, operate=rights.operate, admin=rights.admin
        )
        return access_pb2.WhoAmIResponse(
            caller=str(caller), credential=caller.credential, expires_ms=expires_ms, may=may
        )

    async def ListAccess(
        self, request: access_pb2.ListAccessRequest, context: Any
    ) -> access_pb2.ListAccessResponse:
        """Return all roles, users and tokens, without the tokens' hashes and salts."""
        rules = access_pb2.AccessRules(roles=[ADMIN_ROLE], users=[ADMIN_USER])
        rules.MergeFrom(self.controller.map.access)
        for token in rules.tokens:
            token.ClearField("sha256")
            token.ClearField("salt")
        return access_pb2.ListAccessResponse(rules=rules)

    async def ChangeAccess(
        self, request: access_pb2.ChangeAccessRequest, context: Any
    ) -> access_pb2.ChangeAccessResponse:
        """Change the access rules through the leader of shard 0."""
        return await await_or_abort(context, self._change(request))

    async def _change(self, request: access_pb2.ChangeAccessRequest) -> access_pb2.ChangeAccessResponse:
        self.proposer.check_no_split_restore()
        if request.HasField("set_password"):
            request = access_pb2.ChangeAccessRequest(set_password=await self._hashed(request.set_password))
        return (await self.changes.request(members_pb2.ChangeRequest(access=request))).access

    async def _hashed(self, given: access_pb2.AccessPassword) -> access_pb2.AccessPassword:
        """Return the change without the password, which must not leave this node."""
        if not 0 < len(given.password.encode()) <= PASSWORD_SIZE_BYTES_MAX:
            raise InvalidRequest("set_password.password", f"must have 1 to {PASSWORD_SIZE_BYTES_MAX} bytes")
        token = await self.passwords.new_token(given.user, given.password)
        hashed = access_pb2.AccessPassword(user=given.user, token=token)
        current = password_of(self.controller.map.access, given.user)
        if current is not None and await self.passwords.is_unchanged(given.password, current):
            hashed.same_as = current.id
        return hashed
