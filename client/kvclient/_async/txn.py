"""Transactions whose keys are known in advance: comparisons and two branches, sent as one request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from kvclient import _hints
from kvclient._async.put_leases import set_lease_ids
from kvclient._decoding import txn_result_from
from kvclient._lease_requests import LeaseHandle
from kvclient._namespace import Namespace
from kvclient._requests import Call, invalid, txn_call, warn_if_lossy
from kvclient._txn_encoding import checked_compares, checked_operations, encode_compare, encode_operation
from kvclient.expressions import Compare, Operation, Put
from kvclient.types import Duration, TxnResult


@_hints.explains_mistakes(_hints.TXN)
@_hints.refuses_blocks("{} is no context manager; call commit(), or use kv.transaction() for a block")
class AsyncTxn:
    """A builder for an atomic if-then-else transaction. Create it with `kv.txn()`.

    All comparisons and reads see the state just before the transaction's writes. A branch may write each key
    only once. A transaction has at most 128 comparisons and operations in total.

    Example:
        txn = kv.txn().if_(Key("a").value == "1").then(Put("a", "2")).else_(Get("a"))
        result = await txn.commit()
    """

    def __init__(  # noqa: DOC101, DOC103
        self,
        execute: Callable[[Call, Duration | None], Awaitable[Any]],
        namespace: Namespace,
        reservation_id: bytes = b"",
    ) -> None:
        self._execute = execute
        self._namespace = namespace
        self._reservation_id = reservation_id
        self._compares: list[Compare] = []
        self._then: list[Operation] = []
        self._otherwise: list[Operation] = []
        self._is_used = False

    def if_(self, *compares: Compare) -> AsyncTxn:
        """Add comparisons. The `then` branch runs if all of them hold, or if there are none.

        Args:
            *compares: Comparisons built with `Key`, such as `Key("a").revision == 7`.

        Returns:
            This transaction, for chaining.

        Raises:
            InvalidArgument: An argument is not a comparison.
        """
        self._compares += checked_compares(compares)
        return self

    def then(self, *operations: Operation) -> AsyncTxn:
        """Add operations that run if all comparisons hold.

        Args:
            *operations: Instances of `Put`, `Get`, `Delete`, `Expire`, `Increment` or `Range`.

        Returns:
            This transaction, for chaining.

        Raises:
            InvalidArgument: An argument is not an operation.
        """
        self._then += checked_operations("then", operations)
        return self

    def else_(self, *operations: Operation) -> AsyncTxn:
        """Add operations that run if a comparison does not hold.

        Args:
            *operations: Instances of `Put`, `Get`, `Delete`, `Expire`, `Increment` or `Range`.

        Returns:
            This transaction, for chaining.

        Raises:
            InvalidArgument: An argument is not an operation.
        """
        self._otherwise += checked_operations("else", operations)
        return self

    async def commit(self, *, timeout: Duration | None = None) -> TxnResult:
        """Send the transaction. It can be committed only once.

        Args:
            timeout: Seconds for all attempts together. None uses the client's default.

        Returns:
            The results of the branch that ran. The object is true if all comparisons held.

        Raises:
            Conflict: The transaction lost against others until its timeout, and changed nothing.
            OutcomeUnknown: The transaction may or may not have committed.
            LeaseExpired: The lease of a `Put` has expired or was revoked. A lease object is checked in both
                branches.
            InvalidArgument: The transaction is too large, writes a key twice, or was already committed.
        """
        if self._is_used:
            raise invalid("txn", "commit() was already called; build a new transaction")
        call = txn_call(
            [encode_compare(compare, self._namespace) for compare in self._compares],
            [encode_operation(operation, self._namespace) for operation in self._then],
            [encode_operation(operation, self._namespace) for operation in self._otherwise],
            self._reservation_id,
        )
        for put in (*self._then, *self._otherwise):
            if isinstance(put, Put) and put._typed and self._compares_content(put.key):
                warn_if_lossy(put._typed)
        self._is_used = True
        encoded = (*call.request.then, *call.request.otherwise)
        leased = [
            (message.put, operation.lease)
            for operation, message in zip((*self._then, *self._otherwise), encoded, strict=True)
            if isinstance(operation, Put) and isinstance(operation.lease, LeaseHandle)
        ]
        if leased:
            timeout = await set_lease_ids(leased, timeout)
        response = await self._execute(call, timeout)
        taken = self._then if response.succeeded else self._otherwise
        keys = [getattr(operation, "key", b"") for operation in taken]
        return txn_result_from(response, keys, self._namespace.prefix)

    def _compares_content(self, key: bytes) -> bool:
        """Return True if a comparison shows that the caller has read the key. Revision 0 is a missing key."""
        return any(
            compare.key == key and compare.subject in ("revision", "value") and compare.operand
            for compare in self._compares
        )
