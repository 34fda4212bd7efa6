"""Renders the report's "About" section, which lists the data sources and what is missing."""

from __future__ import annotations

from collections.abc import Iterator

from markupsafe import Markup

from kvctl.cli.format import count_text
from kvctl.report.markup import tag
from kvctl.report.model import Report
from kvctl.report.sections import at, section

FILES_NAMED_MAX = 20


def about_section(report: Report) -> Markup:
    facts = [tag("dt", name) + tag("dd", value) for name, value in _facts(report)]
    return section("about", "About this report", "", tag("dl", *facts, class_="about"))


def _facts(report: Report) -> Iterator[tuple[str, str]]:
    sources = report.sources
    yield "generated", at(sources.made_at_ms)
    if sources.queried:
        answered = [member.name for member in report.members if member.name not in sources.unreachable]
        yield "queried", f"{', '.join(answered) or 'no nodes'} at {', '.join(sources.queried)}"
    else:
        yield "queried", "no cluster; trace files do not include availability or the counts of all requests"
    for node, reason in sorted((sources.unreachable | sources.denied).items()):
        yield f"missing: {node}", reason
    if sources.files:
        unnamed = sources.files[FILES_NAMED_MAX:]
        more = f" and {len(unnamed)} more" if unnamed else ""
        yield "files", ", ".join(sources.files[:FILES_NAMED_MAX]) + more
    yield "traces", f"{count_text(sources.spans, 'span')} of {count_text(sources.requests, 'request')}"
    if sources.corrupt_lines:
        yield "corrupt", f"{count_text(sources.corrupt_lines, 'line')} skipped"
    yield "this file", "is self-contained and makes no network requests"
