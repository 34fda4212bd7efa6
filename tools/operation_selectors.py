"""The PromQL selectors of the operations that alerts and dashboards count, derived from the node's methods.

A new method counts as a request unless it is excluded here, so monitoring cannot overlook it.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from kvnode.api.methods import METHODS
from kvnode.etcd import services

_EXCLUDED = {
    "batch",  # Each of its operations counts.
    "etcd_compact",  # It is maintenance.
}
_LABELS = [
    label
    for label in (
        *(method.label for method in METHODS),
        *(f"etcd_{method.label}" for method in services.METHODS if method.path.startswith(services.KV)),
    )
    if label not in _EXCLUDED
]
_READS = {method.label for method in METHODS if method.is_read} | {"etcd_range", "etcd_rangestream"}
_WITHOUT_ONE_COMMIT = {
    "deleteprefix",  # It writes any number of log entries.
    "renew",  # It waits for other renewals, in order to share a log entry.
}


def _selector(labels: Iterable[str]) -> str:
    return f'operation=~"{"|".join(labels)}"'


REQUESTS = _selector(_LABELS)
READS = _selector(label for label in _LABELS if label in _READS)
WRITES = _selector(label for label in _LABELS if label not in _READS | _WITHOUT_ONE_COMMIT)
_WRITES_WITHOUT_TXN = WRITES.replace("|txn", "")
"""The latency of a transaction depends on the application's contention, so it raises no alert."""


def with_selectors(rules: str) -> str:
    """Return the text of the alerting rules with current selectors."""
    rules = re.sub(r'(?<=kvnode_requests_total\{)operation=~"[^"]*"', REQUESTS, rules)
    return re.sub(r'(?<=_seconds_bucket\{)operation=~"[^"]*"', _WRITES_WITHOUT_TXN, rules)
