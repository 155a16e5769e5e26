"""Presents the findings of `palm check` as text, JSON, HTML pages, JUnit XML and pytest tests."""

from __future__ import annotations

import os
import re
import shlex
from argparse import Namespace
from collections import defaultdict
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

from palm.cli.check.call_options import call_arguments
from palm.sim.places import describe_places
from palm.sim.timeline.page import failure_page
from palm.sim.user_code.origin import SourceLine
from palm.testing.findings.finding_text import advise_accepting, counted, describe_counts, describe_difference, wrapped
from palm.testing.server_check.calls import ONE_INSTANCE, Call
from palm.testing.server_check.checker import ServerFinding, ServerReport
from palm.testing.server_check.saved.choice import Choice

MAX_SHOWN_NOTES = 6
LONG_CHECK_S = 600
"""The estimated CPU time above which the report advises checking fewer functions."""

_BOUND = "Checked means two concurrent calls, or one call with one fault. A bug that needs more may remain."
_SAVE_HEADERS = "If the calls need headers, run pytest with --palm-save-headers too"
_NOT_XML = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f\ud800-\udfff\ufffe\uffff]")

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
    """A report without the accepted questions. `args` are the options that the user gave in `folder`."""

    def __init__(
        self, report: ServerReport, accepted: Collection[str], args: Namespace, folder: Path, choice: Choice | None
    ) -> None:
        self._choice = choice
        self.questions = [finding for id, finding in sorted(report.questions.items()) if id not in accepted]
        self._accepted = sorted({*report.questions.keys() & accepted, *report.accepted_errors})
        self._findings = [*report.errors, *self.questions]
        self._report, self._args, self._folder = report, args, folder
        self._arguments = [args.target]
        for option, value in (("--settings", args.settings), ("--setup", args.setup)):
            self._arguments += [option, value] if value else []
        for name, value in args.headers:
            self._arguments += ["--header", f"{name}={value}"]

    def as_text(self, *, shows_steps: bool) -> str:
        report, lines = self._report, []
        for finding in self._findings:
            lines.append(self.finding_as_text(finding, shows_steps=shows_steps))
        for function, reason in report.not_checked.items():
            lines.append(f"not checked: {function}: {reason}")
            if function in report.unreached:
                command = self._example_command(function)
                lines.append(f"  Add data with --setup, or fill in arguments that reach it: {command}")
            elif function in report.examples:
                lines.append(f"  Fill in arguments that work: {self._example_command(function)}")
            for id, line in report.unreached.get(function, {}).items():
                lines.append(f"  {line.file}:{line.line}: {line.text}")
                lines.append(f"    If this code need not be checked, add: --accept {id}")
        for function, notes in report.notes.items():
            lines.append(f"note: {function}: not reached by calls made one at a time:")
            lines += [f"  {line.file}:{line.line}: {line.text}" for line in notes[:MAX_SHOWN_NOTES]]
            lines += [f"  ... and {len(notes) - MAX_SHOWN_NOTES} more"] * (len(notes) > MAX_SHOWN_NOTES)
        if report.without_kill:
            lines.append(f"note: no kill was tried after {describe_places(report.without_kill)}")
        lines += self._describe_saved_calls()
        if report.runs_left:
            lines.append(
                f"About {counted(report.runs_left, 'required run')} did not fit. "
                f"Try --budget {report.budget_needed_s}, or --only-required without a limit."
            )
        if report.budget_needed_s > LONG_CHECK_S and len(report.checked) + len(report.not_checked) > 1:
            lines.append("To save time, check one function at a time with --only FUNCTION.")
        if report.checked and not report.errors:
            lines.append(_BOUND)
        counts = describe_counts(len(report.errors), len(self.questions), len(self._accepted))
        total = counted(len(report.checked) + len(report.not_checked), "function")
        ending = "" if report.is_complete else " A larger budget would try more."
        return "\n".join([*lines, f"{counts}. Checked {len(report.checked)} of {total}.{ending}"])

    def finding_as_text(self, finding: ServerFinding, *, shows_steps: bool = False) -> str:
        return "\n".join([title_of(finding), *(f"  {line}" for line in self._describe(finding, shows_steps)), ""])

    def as_json(self) -> dict[str, Any]:
        report = self._report
        result: dict[str, Any] = {
            "errors": [self._as_json(finding) for finding in report.errors],
            "questions": [self._as_json(finding) for finding in self.questions],
            "accepted": self._accepted,
            "checked": report.checked,
            "not_checked": self._reasons,
            "examples": {function: self._example_command(function) for function in report.examples},
            "notes": {function: list(map(_line_as_json, lines)) for function, lines in report.notes.items()},
            "runs": report.runs,
            "complete": report.is_complete,
            "runs_left": report.runs_left,
            "budget_needed": report.budget_needed_s,
        }
        if self._choice is not None:
            calls, total = self._choice
            result["saved_calls"] = {"total": total, "chosen": len(calls), "failed": len(report.saved_failures)}
        return result

    def write_pages(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for name, finding in self._named():
            problem = "\n".join([*_calls(finding), *_difference(finding)])
            page = failure_page(finding.explanation, title_of(finding), problem, self._replay_command(finding))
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

    def write_junit(self, file: Path, server: str) -> None:
        """Write a test case for each function. It fails for the same reasons as the command."""
        suite = ElementTree.Element("testsuite", name="palm check", errors="0")
        functions = [*self._report.checked, *self._report.not_checked]
        for finding in self._findings:
            if set(functions).isdisjoint(finding.workload.functions):  # `--only` names a task, and this enqueues it
                functions += finding.workload.functions
        for function in functions:
            case = ElementTree.SubElement(suite, "testcase", classname=server, name=function)
            for tag, parts in self._junit_parts(function).items():
                element = ElementTree.SubElement(case, tag)
                element.text = _NOT_XML.sub("?", "\n\n".join(parts))
                if tag != "system-out":
                    element.set("message", element.text.partition("\n")[0])
        for name, path in (("tests", "testcase"), ("failures", "*/failure"), ("skipped", "*/skipped")):
            suite.set(name, str(len(suite.findall(path))))
        root = ElementTree.Element("testsuites")
        root.append(suite)
        file.parent.mkdir(parents=True, exist_ok=True)
        ElementTree.ElementTree(root).write(file, encoding="utf-8", xml_declaration=True)

    def _describe_saved_calls(self) -> Iterator[str]:
        if self._choice is not None:
            calls, total = self._choice
            yield f"Chose {len(calls)} of {counted(total, 'saved call')} in {self._args.examples}."
        if failures := self._report.saved_failures:
            yield f"  {len(failures)} of them failed here but not in the tests, for example: {failures[0]}"
            yield "  Create the tests' rows and fakes with --setup."
        if self._needing_headers:
            yield f"  Every saved call of {', '.join(self._needing_headers)} was refused. {_SAVE_HEADERS}."

    @property
    def _needing_headers(self) -> list[str]:
        """The functions that may have refused their saved calls for lack of a header."""
        has_headers = self._choice is not None and any(saved.call.headers for saved in self._choice.calls)
        return [] if has_headers else self._report.refusing_functions

    @property
    def _reasons(self) -> dict[str, str]:
        """Why each function is not checked, for the formats that have no other place for advice."""
        return {
            function: f"{reason}. {_SAVE_HEADERS}" if function in self._needing_headers else reason
            for function, reason in self._report.not_checked.items()
        }

    def _junit_parts(self, function: str) -> dict[str, list[str]]:
        parts = defaultdict(list)
        for finding in self._findings:
            if function in finding.workload.functions:
                tag = "failure" if finding.verdict.is_error or self._args.strict else "system-out"
                parts[tag].append("\n".join([title_of(finding), *self._describe(finding, shows_steps=False)]))
        if reason := self._reasons.get(function):
            is_required = self._args.require_all and function not in self._report.skipped
            tag = "failure" if is_required or "failure" in parts else "skipped"
            parts[tag].append(f"not checked: {reason}")
        return parts

    def _example_command(self, function: str) -> str:
        """Return this command with one more example call."""
        arguments = call_arguments("--before", self._args.before)
        if self._args.examples:
            arguments += ["--examples", str(self._args.examples)]
        for selected in self._args.only:
            arguments += ["--only", selected]
        calls = [*self._args.call, self._report.examples[function]]
        arguments += call_arguments("--call", calls)
        return shlex.join(["palm", "check", *self._arguments, *arguments])

    def _named(self) -> Iterator[tuple[str, ServerFinding]]:
        for number, finding in enumerate(self._findings, 1):
            yield re.sub(r"\W+", "_", f"{number} {title_of(finding).partition(': ')[2]}"), finding

    def _describe(self, finding: ServerFinding, shows_steps: bool) -> list[str]:
        if shows_steps:
            explanation = finding.explanation.as_text().splitlines()
        else:
            explanation = wrapped(finding.explanation.summary)
        lines = [*_calls(finding), *_difference(finding), *explanation, f"replay: {self._replay_command(finding)}"]
        return [*lines, advise_accepting("--accept", finding.id, is_error=finding.verdict.is_error)]

    def _as_json(self, finding: ServerFinding) -> dict[str, Any]:
        verdict, involved = finding.verdict, finding.explanation.involved or finding.verdict.trial.executions
        groups = finding.workload.before, finding.workload.calls
        before, calls = (list(map(_call_as_json, group)) for group in groups)
        sources = {step.source for execution in involved for step in execution.effects if step.source}
        if race := finding.explanation.race:
            sources.update(race.lines_apart() or ())
        return {
            "id": finding.id,
            "kind": verdict.kind,
            "before": before,
            "calls": calls,
            "detail": verdict.detail,
            "missing": list(map(str, verdict.difference.missing.elements())),
            "extra": list(map(str, verdict.difference.extra.elements())),
            "explanation": finding.explanation.summary,
            "lines": list(map(_line_as_json, sorted(sources))),
            "replay": self._replay_command(finding),
        }

    def _replay_arguments(self, finding: ServerFinding) -> list[str]:
        arguments = list(self._arguments)
        for option, calls in (("--before", finding.workload.before), ("--call", finding.workload.calls)):
            arguments += call_arguments(option, calls)
        token = ONE_INSTANCE * finding.workload.shares_instance + str(finding.plan)
        return [*arguments, "--replay", token, *([] if finding.verdict.is_error else ["--strict"])]

    def _replay_command(self, finding: ServerFinding) -> str:
        return shlex.join(["palm", "check", *self._replay_arguments(finding)])


def _call_as_json(call: Call) -> dict[str, Any]:
    headers = {"headers": dict(call.headers)} if call.headers else {}
    return {"function": call.function, "payload": call.payload, **headers}


def _line_as_json(line: SourceLine) -> dict[str, Any]:
    return {"file": line.file, "line": line.line, "code": line.text}


def title_of(finding: ServerFinding) -> str:
    if not finding.verdict.is_error:
        return f"question: {finding.verdict.kind} in {finding.id.replace(':', ', on ', 1)}"
    return f"error: {finding.verdict.kind} in {' and '.join(finding.workload.functions)}"


def _calls(finding: ServerFinding) -> list[str]:
    before, calls, shares_instance = finding.workload
    label = "call" if len(calls) == 1 else "concurrent call" + " on one instance" * shares_instance
    return [*(f"before: {call}" for call in before), *(f"{label}: {call}" for call in calls)]


def _difference(finding: ServerFinding) -> list[str]:
    verdict = finding.verdict
    return [verdict.detail] * bool(verdict.detail) + describe_difference(verdict.difference)
