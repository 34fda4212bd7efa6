"""Keeps each group's log and JUnit XML file, and builds the summary from those files."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from tools.ci.group import Group

OUTCOMES = ("passed", "failed", "skipped")
LOG_LINES_MAX = 400
"""The number of lines that are printed from the log of a failed group."""


class Results:
    """A directory with the files NAME.log and NAME.xml for each group."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)

    def log_path(self, group: Group) -> Path:
        return self.directory / f"{group.name}.log"

    def xml_path(self, group: Group) -> Path:
        return self.directory / f"{group.name}.xml"

    def report_path(self, group: Group) -> Path:
        """Return the file for the command's own XML. An interrupted pytest reports no failure in it."""
        return self.directory / f"{group.name}.unfinished"

    def clear(self, group: Group) -> None:
        """Remove the results of an earlier run."""
        for path in (self.log_path(group), self.xml_path(group), self.report_path(group)):
            path.unlink(missing_ok=True)

    def log_tail(self, group: Group) -> str:
        """Return the last lines of a group's output."""
        path = self.log_path(group)
        lines = path.read_text(errors="replace").splitlines() if path.exists() else []
        return "\n".join(lines[-LOG_LINES_MAX:])

    def record(self, group: Group, seconds: float, error: str) -> None:
        """Write the XML file of a group that has ended. `error` is empty if its command succeeded.

        The command itself counts as a test if it reported no tests, or failed although none of them did.
        """
        suite = _read_suite(self.report_path(group))
        self.report_path(group).unlink(missing_ok=True)
        outcomes = _outcomes(suite)
        if not outcomes or (error and not outcomes["failed"]):
            case = SubElement(suite, "testcase", classname=group.name, name="command", time=f"{seconds:.3f}")
            suite.set("tests", str(outcomes.total() + 1))
            if error:
                SubElement(case, "error", message=error)
                suite.set("errors", "1")
        suite.attrib |= {"name": group.name, "time": f"{seconds:.3f}"}
        root = Element("testsuites")
        root.append(suite)
        ElementTree.ElementTree(root).write(self.xml_path(group), encoding="utf-8", xml_declaration=True)

    def outcomes(self, group: Group) -> Counter[str]:
        """Return the number of tests with each outcome. A group without results counts as one failure."""
        return _outcomes(_read_suite(self.xml_path(group))) or Counter(failed=1)

    def summary(self, groups: Sequence[Group], notes: Sequence[str]) -> str:
        """Return a table of the groups, the tests that did not pass, `notes`, and a line with the totals."""
        row = "{:<18}{:>7}{:>8}{:>8}{:>9}  {}".format
        table = [row("group", "time", *OUTCOMES, "")]
        details = []
        total = Counter[str]()
        for group in groups:
            suite = _read_suite(self.xml_path(group))
            outcomes = self.outcomes(group)
            total += outcomes
            duration = minutes(float(suite.get("time", 0)))
            scope = group.scope if len(suite) else "no results"
            table.append(row(group.name, duration, *(outcomes[name] for name in OUTCOMES), scope))
            details += [
                _describe(group, case) for case in suite.iter("testcase") if _outcome(case) != "passed"
            ]
        totals = ", ".join(f"{total[name]} {name}" for name in OUTCOMES)
        return "\n".join(line.rstrip() for line in (*table, "", *details, *notes, totals))


def _read_suite(path: Path) -> Element:
    try:
        return next(ElementTree.parse(path).iter("testsuite"))
    except OSError, ElementTree.ParseError:
        return Element("testsuite")


def minutes(seconds: float) -> str:
    """Format a duration as minutes and seconds, such as 3:07."""
    return "{}:{:02}".format(*divmod(round(seconds), 60))


def _outcome(case: Element) -> str:
    tags = {child.tag for child in case}
    if tags & {"failure", "error"}:
        return "failed"
    return "skipped" if "skipped" in tags else "passed"


def _outcomes(suite: Element) -> Counter[str]:
    return Counter(map(_outcome, suite.iter("testcase")))


def _describe(group: Group, case: Element) -> str:
    message = " ".join("".join(child.get("message", "") for child in case).split())
    name = f"{case.get('classname')}::{case.get('name')}"
    return f"{_outcome(case).upper()} in {group.name}: {name:.200}: {message:.1000}"
