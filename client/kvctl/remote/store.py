"""A command's connection to the store: the SDK's blocking client, with failures in kvctl's words.

Owns which failures mean that there is no cluster. What is read and written is `kvctl.commands.keys`.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import TYPE_CHECKING

from kvctl.cli.errors import CliError, by_reason
from kvctl.cli.options import Context

if TYPE_CHECKING:
    from kvclient import Client, KvError

_KEY_IN_PYTHON = re.compile(r"\bkey b(['\"])")
"""As nodes name the keys of a transaction."""


@contextmanager
def open_client(call: Context, *, waits_for_cluster: bool = False) -> Iterator[Client]:
    """Yield a client of the SDK, and turn its errors into failures.

    With `waits_for_cluster`, it is no failure yet that the nodes are down. The caller's own operation keeps trying.
    """
    import kvclient
    from kvcommon.errors import TLS_ADVICE
    from kvctl.remote.connection_errors import NOT_THERE, nobody_answers

    endpoints = call.endpoints
    try:
        client = kvclient.connect_sync(f"kv://{','.join(endpoints)}?timeout={call.timeout_s}")
    except kvclient.KvError as error:
        raise failure_of(error, call) from None
    try:
        client.open()
    except kvclient.KvError as error:
        tls_advice = error.metadata.get(TLS_ADVICE, "")
        if error.reason not in NOT_THERE:
            client.close()
            raise failure_of(error, call) from None
        if tls_advice or not waits_for_cluster:
            client.close()
            raise nobody_answers(endpoints, error.message.rstrip("."), error.reason, tls_advice) from None
    try:
        with closing(client):
            yield client
    except kvclient.KvError as error:
        raise failure_of(error, call) from None


def failure_of(error: KvError, call: Context) -> CliError:
    """What an exception of the SDK means."""
    message = error.message.rstrip(".")
    about = []
    if error.key is not None:
        key = f"key '{call.encoding.encode(error.key)}'"
        message = message.replace(f"key {error.key!r}", key)
        about += [key] if key not in message else []
    message = _KEY_IN_PYTHON.sub(r"key \1", message)
    about += [f"node {error.node}"] if error.node else []
    message = f"{', '.join(about)}: {message}" if about else message
    return by_reason(error.reason, message, error.metadata)
