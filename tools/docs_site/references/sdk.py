"""Divides the SDK's public names among its reference pages, as instructions for mkdocstrings."""

from __future__ import annotations

import kvclient
from tools.docs_site.references.text import blocks


def sections() -> dict[str, str]:
    """Return the section of each page."""
    asynchronous = ["connect", "AsyncClient"]
    blocking = ["connect_sync", "Client"]
    exceptions = ["KvError"]
    others = []
    for name in kvclient.__all__:
        if name in (*asynchronous, *blocking, *exceptions, "errors"):
            continue
        if name.startswith("Async"):
            asynchronous.append(name)
        elif f"Async{name}" in kvclient.__all__:
            blocking.append(name)
        elif name in kvclient.errors.__all__:
            exceptions.append(name)
        else:
            others.append(name)
    # The attributes that all exceptions share are shown once, and each exception names its base classes.
    own_members = "\n    options: {inherited_members: false, show_bases: true, show_if_no_docstring: false}"
    return {
        "reference of the client for asyncio": _instructions(asynchronous),
        "reference of the blocking client": _instructions(blocking),
        "reference of the types": _instructions(others),
        "reference of the exceptions": _instructions(exceptions, own_members),
    }


def _instructions(names: list[str], options: str = "") -> str:
    return blocks(*(f"::: kvclient.{name}{options}" for name in names))
