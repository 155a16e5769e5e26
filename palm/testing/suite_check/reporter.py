"""`Reporter`: follows the results of a test run as they arrive, and saves the findings that the user accepts.

A check can take many minutes, and a CI server may end a job that is silent, or end it before the report.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterator, Sequence
from pathlib import Path

from palm.errors import BadRequest
from palm.testing.findings import accepted
from palm.testing.findings.finding_text import counted
from palm.testing.suite_check.ledger import Ledger
from palm.testing.suite_check.report import SuiteReport, headline
from palm.testing.suite_check.results import Result

PROGRESS_CPU_S = 5
"""The replays' CPU time between two lines of progress. Tests may have frozen the clock."""


class Reporter:
    """Creating this object saves `given_ids` in the project's file, and raises BadRequest if that is invalid."""

    def __init__(self, folder: Path, given_ids: Sequence[str], *, accepts_all: bool, checks_all: bool) -> None:
        self._file = accepted.project_file(folder)
        accepted.accept(self._file, given_ids)
        self._accepted = accepted.read_accepted(self._file)
        self._given_ids, self._accepts_all, self._checks_all = given_ids, accepts_all, checks_all
        self._results: list[Result] = []
        self._shown_ids: set[str] = set()
        self._next_progress_cpu_s = 0.0

    def progress(self, ledger: Ledger) -> Iterator[str]:
        """Yield the lines to print for the results since the last call."""
        new = ledger.new_results()
        self._results += new
        if any(result.findings for result in new):
            for occurrences in self._report().races:
                if occurrences[0][0].id not in self._shown_ids:
                    yield f"palm-check: {headline(*occurrences[0])}"
                self._shown_ids.update(finding.id for finding, _ in occurrences)
        times_s = [result.cpu_s for result in self._results if result.cpu_s] if new else []
        if (cpu_s := sum(times_s)) > self._next_progress_cpu_s:
            self._next_progress_cpu_s = cpu_s + PROGRESS_CPU_S
            yield f"palm-check: {counted(len(times_s), 'replay')} so far, in {cpu_s:.1f} s of CPU time"

    def finish(self, ledger: Ledger) -> SuiteReport:
        self._results = ledger.results()
        notes = self._accept_all() if self._accepts_all else []
        report = self._report()
        for id in dict.fromkeys(self._given_ids):
            if id not in report.known_ids:
                notes.append(f"note: {shlex.quote(id)} is saved as accepted, but matches no finding of this run.")
        report.notes += notes
        return report

    def _accept_all(self) -> list[str]:
        """Save an id for each cause, because the outcome that shows depends on which test comes first."""
        findings = [finding for finding, _ in self._report().findings]
        with_errors = {finding.cause for finding in findings if finding.is_error}
        ids = sorted({finding.cause_id for finding in findings if finding.is_error or finding.cause not in with_errors})
        try:
            accepted.accept(self._file, ids)
        except (BadRequest, OSError) as error:
            return [f"note: --palm-accept-all saved nothing: {error}"]
        self._accepted += ids
        return [f"accepted in {self._file.name}: {id}" for id in ids]

    def _report(self) -> SuiteReport:
        return SuiteReport(self._results, self._accepted, checks_all=self._checks_all)
