"""Transactions whose keys are known in advance: comparisons and two branches, sent as one request."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

from kvclient import _hints
from kvclient._async.put_leases import set_lease_ids
from kvclient._decoding import txn_result_from
from kvclient._lease_requests import LeaseHandle
from kvclient._namespace import Namespace
from kvclient._requests import Call, check_replacement, invalid, txn_call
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
        *,
        has_checked_puts: bool = False,
    ) -> None:
        self._execute = execute
        self._namespace = namespace
        self._reservation_id = reservation_id
        self._has_checked_puts = has_checked_puts
        """True for the commit of an optimistic transaction, which knows its own decodings."""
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
            InvalidArgument: The transaction is too large, writes a key twice, or was already committed. Or
                the `Put` of a compared key lacks a stored field that `.json(Model)` has skipped.
        """
        if self._is_used:
            raise invalid("txn", "commit() was already called; build a new transaction")
        call = txn_call(
            [encode_compare(compare, self._namespace) for compare in self._compares],
            [encode_operation(operation, self._namespace) for operation in self._then],
            [encode_operation(operation, self._namespace) for operation in self._otherwise],
            self._reservation_id,
        )
        if not self._has_checked_puts:
            self._check_replacements()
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

    def _check_replacements(self) -> None:
        """Check each put of a key that a comparison shows to have been read. Revision 0 is a missing key."""
        puts = [put for put in (*self._then, *self._otherwise) if isinstance(put, Put)]
        for compare in self._compares:
            if compare.subject in ("revision", "value") and compare.operand:
                for put in puts:
                    if put.key == compare.key:
                        check_replacement(put.key, compare.operand, put.value, put._classes)
