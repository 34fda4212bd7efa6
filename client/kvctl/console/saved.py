"""Renders the console's views into the single file that `kvctl report` writes.

Invariant: the file's Content Security Policy allows no script and no external resource, but only its own
style sheet, identified by its hash. Data that escaped as markup therefore cannot run code or leave the file.
"""

from __future__ import annotations

import base64
import hashlib
from importlib.resources import files

from markupsafe import Markup

from kvctl.console import palette
from kvctl.console.feed import Reading
from kvctl.console.latency import Area, analyse
from kvctl.console.overview import headline_of, nodes_of
from kvctl.console.rendering import render
from kvctl.console.timeline import timeline_of
from kvctl.report.findings import findings
from kvctl.report.model import Report
from kvctl.traces.store import TraceStore


def saved_page(report: Report, store: TraceStore) -> str:
    """Render the report, which was built from `store`, as an HTML document."""
    style = (files("kvctl.console") / "static" / "console.css").read_text(encoding="utf-8") + palette.css()
    digest = base64.b64encode(hashlib.sha256(style.encode()).digest()).decode()
    examination = report.examination
    return render(
        "saved",
        style=Markup(style),
        policy=f"default-src 'none'; style-src 'sha256-{digest}'; base-uri 'none'; form-action 'none'",
        report=report,
        findings=findings(report),
        headline=examination and headline_of(Reading(examination)),
        nodes=examination and nodes_of(examination, report.placement),
        timeline=report.availability
        and timeline_of(report.availability, report.history.episodes if report.history else ()),
        analysis=analyse(store, {}, Area(), listed_max=0),
    )
