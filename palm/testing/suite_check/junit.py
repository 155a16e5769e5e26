"""Adds findings to the file of `--junitxml`, from which a CI server shows why the command has failed."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from xml.etree import ElementTree

from palm.testing.suite_check.report import SuiteReport

_ILLEGAL_IN_XML = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")


def add_findings(file: Path, report: SuiteReport, command_for: Callable[[str], str]) -> None:
    """Add a failed test case for each error, and a skipped one for each question. The tests' own results stay."""
    tree = ElementTree.parse(file)
    suite = next(tree.iter("testsuite"))
    for occurrences in report.races:
        finding, _ = occurrences[0]
        lines = list(report.describe_finding(occurrences, command_for, shows_steps=False))
        _add_case(suite, finding.id, lines, is_failure=finding.is_error)
    if report.has_failed and not any(finding.is_error for finding, _ in report.findings):
        lines = ["Nothing could be checked.", *report.lines(command_for, shows_steps=False)]
        _add_case(suite, "coverage", lines, is_failure=True)
    tree.write(file, encoding="utf-8", xml_declaration=True)


def _add_case(suite: ElementTree.Element, name: str, lines: list[str], *, is_failure: bool) -> None:
    tag, counter = ("failure", "failures") if is_failure else ("skipped", "skipped")
    case = ElementTree.SubElement(suite, "testcase", classname="palm-check", name=_escaped(name), time="0")
    ElementTree.SubElement(case, tag, message=_escaped(lines[0])).text = _escaped("\n".join(lines))
    for attribute in ("tests", counter):
        suite.set(attribute, str(int(suite.get(attribute, 0)) + 1))


def _escaped(text: str) -> str:
    return _ILLEGAL_IN_XML.sub(lambda match: ascii(match[0])[1:-1], text)
