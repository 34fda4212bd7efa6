"""Opens the SDK's blocking client for a command, and converts the SDK's errors to `CliError`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from kvctl.cli.errors import CliError, error_for_reason
from kvctl.cli.options import Context
from kvctl.cli.output import note

if TYPE_CHECKING:
    from kvclient import Client, KvError

_KEY_IN_PYTHON = re.compile(r"\bkey b(['\"])")
"""Matches the Python bytes literal in which a node's error message quotes a transaction's key."""


@contextmanager
def open_client(
    context: Context, *, waits_for_cluster: bool = False, whole_cluster: bool = False
) -> Iterator[Client]:
    """Yield a connected SDK client, and convert its errors to `CliError`.

    With `waits_for_cluster`, unreachable nodes are not an error yet, because the caller's operation retries.
    With `whole_cluster`, the client ignores the URL's namespace.
    """
    import kvclient
    from kvcommon.errors import TLS_ADVICE
    from kvctl.remote.connection_errors import CONNECTION_FAILURE_REASONS, unreachable_error

    uri = context.uri
    if context.differs_from_application:
        source = context.url_source or "--dir"
        note(f"{source} overrides KVCLIENT_URL, so your application may see other keys and locks")
    context = context.without_namespace() if whole_cluster else context
    try:
        client = kvclient.connect_sync(
            f"{context.url}?timeout={context.timeout_s}", credentials=uri.credentials
        )
        with closing(client):
            try:
                # A caller that waits has its own deadline, so this attempt only looks for wrong credentials.
                client.open(wait_timeout=min(1.0, context.timeout_s) if waits_for_cluster else 0)
            except kvclient.KvError as error:
                if error.reason not in CONNECTION_FAILURE_REASONS:
                    raise
                tls_advice = error.metadata.get(TLS_ADVICE, "")
                if tls_advice or not waits_for_cluster:
                    cause = error.message.rstrip(".")
                    raise unreachable_error(uri.endpoints, cause, error.reason, tls_advice) from None
            yield client
    except kvclient.KvError as error:
        raise failure_of(error, context) from None


def failure_of(error: KvError, context: Context) -> CliError:
    """Convert an SDK error to a `CliError` that names the key and the node."""
    message = error.message.rstrip(".")
    about = []
    if error.key is not None:
        key = f"key '{context.encoding.encode(error.key)}'"
        message = message.replace(f"key {error.key!r}", key)
        about += [key] if key not in message else []
    message = _KEY_IN_PYTHON.sub(r"key \1", message)
    about += [f"node {error.node}"] if error.node else []
    message = f"{', '.join(about)}: {message}" if about else message
    return error_for_reason(error.reason, message, error.metadata)
