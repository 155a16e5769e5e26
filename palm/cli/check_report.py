"""Presents the findings of `palm check` as text, JSON, HTML pages and pytest tests."""

from __future__ import annotations

import os
import re
import shlex
import textwrap
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from palm.sim.timeline.page import failure_page
from palm.testing.checker.checker import Finding, Report

MAX_SHOWN_FACTS = 6
MAX_FACT_CHARACTERS = 200
WIDTH = 116

_TEST_FILE = '''"""Findings of `palm check`. Each test repeats one run, and then explores its calls again."""

import subprocess
import sys
from pathlib import Path

FOLDER = Path(__file__).parent / {folder!r}


def check(*arguments):
    command = [sys.executable, "-m", "palm", "check", *arguments]
    done = subprocess.run(command, cwd=FOLDER, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
'''


class Presentation:
    """A report without the accepted questions. `target` and `setup` are as the user gave them in `folder`."""

    def __init__(self, report: Report, accepted: Collection[str], target: str, setup: str | None, folder: Path) -> None:
        self.questions = [finding for id, finding in sorted(report.questions.items()) if id not in accepted]
        self._accepted = sorted(report.questions.keys() & accepted)
        self._findings = [*report.errors, *self.questions]
        self._report = report
        self._arguments = [target, *(["--setup", setup] if setup else [])]
        self._folder = folder

    def as_text(self, *, shows_steps: bool) -> str:
        report, lines = self._report, []
        for finding in self._findings:
            lines += [_title(finding), *(f"  {line}" for line in self._describe(finding, shows_steps)), ""]
        lines += [f"not checked: {function}: {reason}" for function, reason in report.not_checked.items()]
        counts = [_count(len(report.errors), "error"), _count(len(self.questions), "question")]
        counts += [f"{len(self._accepted)} accepted"] if self._accepted else []
        total = _count(len(report.checked) + len(report.not_checked), "function")
        ending = "" if report.is_complete else " A larger budget would try more."
        return "\n".join([*lines, f"{', '.join(counts)}. Checked {len(report.checked)} of {total}.{ending}"])

    def as_json(self) -> dict[str, Any]:
        report = self._report
        return {
            "errors": [self._as_json(finding) for finding in report.errors],
            "questions": [{"id": finding.id, **self._as_json(finding)} for finding in self.questions],
            "accepted": self._accepted,
            "checked": report.checked,
            "not_checked": report.not_checked,
            "runs": report.runs,
            "complete": report.is_complete,
        }

    def write_pages(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for name, finding in self._named():
            problem = "\n".join([*_calls(finding), *_difference(finding)])
            page = failure_page(finding.explanation, _title(finding), problem, self._replay_command(finding))
            (folder / f"{name}.html").write_text(page, encoding="utf-8", errors="replace")

    def write_tests(self, file: Path) -> None:
        if not self._findings:
            return
        parts = [_TEST_FILE.format(folder=os.path.relpath(self._folder, file.parent))]
        for name, finding in self._named():
            arguments = "".join(f"        {argument!r},\n" for argument in self._replay_arguments(finding))
            parts.append(f"def test_{name}():\n    check(\n{arguments}    )\n")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("\n\n".join(parts), encoding="utf-8")

    def _named(self) -> Iterator[tuple[str, Finding]]:
        for number, finding in enumerate(self._findings, 1):
            yield re.sub(r"\W+", "_", f"{number} {_title(finding).partition(': ')[2]}"), finding

    def _describe(self, finding: Finding, shows_steps: bool) -> list[str]:
        if shows_steps:
            explanation = finding.explanation.as_text().splitlines()
        else:
            explanation = [line for text in finding.explanation.summary for line in textwrap.wrap(text, WIDTH)]
        lines = [*_calls(finding), *_difference(finding), *explanation, f"replay: {self._replay_command(finding)}"]
        if finding.id:
            lines.append(f"If this is harmless, add: --accept {shlex.quote(finding.id)}")
        return lines

    def _as_json(self, finding: Finding) -> dict[str, Any]:
        verdict, involved = finding.verdict, finding.explanation.involved or finding.verdict.trial.executions
        before, calls = ([{"function": one.function, "payload": one.payload} for one in of] for of in finding.workload)
        sources = {step.source for execution in involved for step in execution.effects if step.source}
        return {
            "kind": verdict.kind,
            "before": before,
            "calls": calls,
            "detail": verdict.detail,
            "missing": list(map(str, verdict.difference.missing.elements())),
            "extra": list(map(str, verdict.difference.extra.elements())),
            "explanation": finding.explanation.summary,
            "lines": [{"file": one.file, "line": one.line, "code": one.text} for one in sorted(sources)],
            "replay": self._replay_command(finding),
        }

    def _replay_arguments(self, finding: Finding) -> list[str]:
        arguments = list(self._arguments)
        for option, calls in zip(("--before", "--call"), finding.workload, strict=True):
            arguments += [word for call in calls for word in (option, *call)]
        return [*arguments, "--replay", str(finding.plan), *(["--strict"] if finding.id else [])]

    def _replay_command(self, finding: Finding) -> str:
        return shlex.join(["palm", "check", *self._replay_arguments(finding)])


def _title(finding: Finding) -> str:
    if finding.id:
        return f"question: {finding.verdict.kind} in {finding.id.replace(':', ', on ', 1)}"
    return f"error: {finding.verdict.kind} in {' and '.join(finding.workload.functions)}"


def _calls(finding: Finding) -> list[str]:
    before, calls = finding.workload
    label = "call" if len(calls) == 1 else "concurrent call"
    return [*(f"before: {call}" for call in before), *(f"{label}: {call}" for call in calls)]


def _difference(finding: Finding) -> list[str]:
    verdict, lines = finding.verdict, []
    for label, facts in zip(("missing:", "extra:  "), verdict.difference, strict=True):
        texts = sorted(map(str, facts.elements()))
        lines += [f"  {label} {text:.{MAX_FACT_CHARACTERS}}" for text in texts[:MAX_SHOWN_FACTS]]
        lines += [f"  ... and {len(texts) - MAX_SHOWN_FACTS} more"] * (len(texts) > MAX_SHOWN_FACTS)
    return [verdict.detail] * bool(verdict.detail) + ["Compared with the nearest serial outcome:"] * bool(lines) + lines


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'s' * (number != 1)}"
