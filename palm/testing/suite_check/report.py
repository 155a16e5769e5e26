"""Merges the results of all replays into one report, which says what was found and what was not checked.

One bug, such as a race in a middleware, can appear in many endpoints, so findings are grouped by their cause. The
unchecked endpoints are listed because a report without findings would otherwise suggest that they are correct.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterator, Sequence

from msgspec.structs import replace

from palm.testing.findings.finding_text import advise_accepting, counted, describe_counts, wrapped
from palm.testing.suite_check.grouping import Occurrence, group_by_race, group_replay
from palm.testing.suite_check.results import ONLY_CACHE, Result, SuiteFinding

MAX_LISTED_ENDPOINTS = 10

_NOTHING_SEEN = (
    "No request wrote to a database. The tests must send requests to a Django, Flask or Starlette application in "
    "their own process, and it must use SQLite or PostgreSQL."
)
_NO_FUNCTION_SEEN = "No server's function or task wrote anything in a test that can be checked."
_ONLY_REQUESTS = "note: --palm-check-all also checks whether tasks and servers' functions can safely run twice."
_ONLY_COPIES = "note: a message is raced only with its own copy. To race two different messages, use @explore."


def headline(finding: SuiteFinding, result: Result) -> str:
    return f"{'error' if finding.is_error else 'question'}: {finding.kind} in {' and '.join(result.endpoints)}"


class SuiteReport:
    """The report of a whole test run.

    Attributes:
        races: The findings that are not accepted, grouped as they are printed.
        known_ids: Every id that would accept one of the run's findings.
        notes: Lines to print before the summary.
    """

    def __init__(self, results: Sequence[Result], accepted_ids: Collection[str], *, checks_all: bool = False) -> None:
        self._checks_all = checks_all
        self.notes = sorted({f"note: {result.reason}" for result in results if result.is_note and result.reason})
        self._writing_requests = sum(result.writing_requests for result in results)
        self._repeats = sum(result.repeats for result in results)
        self._invalid_requests = sum(result.invalid_requests for result in results)
        results = _with_distinct_names([result for result in results if not result.is_note])
        # Sorted, so that the report does not depend on which worker was faster. One request explains more than two.
        self._results = sorted(results, key=lambda result: (len(result.endpoints), result.endpoints, result.test))
        found = [(finding, result) for result in self._results for finding in _distinct_findings(result)]
        self.known_ids = {id for finding, _ in found for id in finding.ids}
        self._accepted = {finding.id for finding, _ in found if not finding.ids.isdisjoint(accepted_ids)}
        self.races = group_by_race(pair for pair in found if pair[0].ids.isdisjoint(accepted_ids))
        self._errors = sum(occurrences[0][0].is_error for occurrences in self.races)
        self._by_endpoint: dict[str, list[Result]] = defaultdict(list)
        for result in self._results:
            if len(result.endpoints) == 1 and result.has_written:
                self._by_endpoint[result.endpoints[0]].append(result)
        self._checked = [endpoint for endpoint, results in self._by_endpoint.items() if _is_checked(results)]

    @property
    def findings(self) -> list[Occurrence]:
        """The first occurrence of each id that the report prints."""
        return [occurrence for occurrences in self.races for occurrence in _first_of_each_id(occurrences)]

    @property
    def has_failed(self) -> bool:
        # A check that covered nothing must not pass in CI.
        is_excused = any(result.is_skipped for result in self._results)
        return bool(self._errors) or not (self._checked or is_excused)

    def lines(self, command_for: Callable[[str], str], *, shows_steps: bool) -> list[str]:
        """Return the report. `command_for` returns the command that runs and checks one test."""
        lines = []
        for occurrences in self.races:
            title, *details = self.describe_finding(occurrences, command_for, shows_steps)
            lines += [title, *(f"  {line}" for line in details), ""]
        lines += self._describe_unchecked()
        if not self._by_endpoint:
            lines += wrapped([_NOTHING_SEEN, _NO_FUNCTION_SEEN] if self._checks_all else [_NOTHING_SEEN])
        lines += self.notes
        lines.append(_ONLY_COPIES if self._checks_all else _ONLY_REQUESTS)
        lines += self._describe_unreplayed()
        counts = describe_counts(self._errors, len(self.races) - self._errors, len(self._accepted))
        return [*lines, f"{counts}. {self._describe_coverage()}"]

    def _describe_unreplayed(self) -> Iterator[str]:
        singles = [result for result in self._results if len(result.endpoints) == 1]
        replayed = sum(result.is_replayed for result in singles)
        if count := self._writing_requests - replayed:
            total = counted(self._writing_requests, "writing request")
            calls = " (including direct calls)" if any(result.is_function for result in singles) else ""
            advice = f" --palm-every-request also replays the {self._repeats} of a known kind." if self._repeats else ""
            yield f"{count} of {total}{calls} {'was' if count == 1 else 'were'} not replayed.{advice}"
        if self._invalid_requests:
            refusals = counted(self._invalid_requests, "refused request")
            yield f"{refusals} looked like invalid input, which only --palm-every-request replays."

    def _describe_coverage(self) -> str:
        functions = {name for name, results in self._by_endpoint.items() if results[0].is_function}
        endpoints = self._by_endpoint.keys() - functions
        shares = []
        if endpoints or not self._checks_all:
            shares.append(f"{len(endpoints.intersection(self._checked))} of {counted(len(endpoints), 'endpoint')}")
        if self._checks_all:
            shares.append(f"{len(functions.intersection(self._checked))} of {counted(len(functions), 'function')}")
        overlapped = sum(_is_only_overlapped(self._by_endpoint[name]) for name in self._checked)
        remark = f" ({counted(overlapped, 'function')} only overlapped, and not killed)" if overlapped else ""
        return f"Checked {' and '.join(shares)} that wrote{remark}."

    def describe_finding(
        self, occurrences: list[Occurrence], command_for: Callable[[str], str], shows_steps: bool
    ) -> Iterator[str]:
        (finding, result), *variants = _first_of_each_id(occurrences)
        verb = "run" if result.is_function else "sent"
        yield f"{headline(finding, result)} ({verb} by {result.test})"
        yield from finding.lines
        for variant, source in variants:
            yield f"It also shows as a {variant.kind} in {' and '.join(source.endpoints)}:"
            yield from (f"  {line}" for line in variant.outcome or variant.lines)
        others = {endpoint for _, other in occurrences for endpoint in other.endpoints}.difference(result.endpoints)
        if others:
            yield f"The same cause also affects {_listed(others)}."
        if shows_steps:
            yield from ("", *finding.steps, "")
        yield f"replay: {command_for(result.test)} --palm-steps"
        for shown, _ in _first_of_each_id(occurrences):
            yield advise_accepting("--palm-accept", shown.id, is_error=shown.is_error)

    def _describe_unchecked(self) -> Iterator[str]:
        for endpoint, results in self._by_endpoint.items():
            done = {result.request_kind for result in results if not result.reason}
            failed = [result for result in results if result.request_kind not in done]
            if failed:
                label = "partly checked" if endpoint in self._checked else "not checked"
                first = min(failed, key=lambda result: result.is_refused)
                yield f"{label}: {endpoint}: {first.reason} ({first.test})"
            for gap in dict.fromkeys(gap for result in results for gap in result.gaps):
                yield f"partly checked: {endpoint}: {gap}"
        pairs = [result for result in self._results if len(result.endpoints) == 2 and not result.is_rolled_back]
        if skipped := [result for result in pairs if result.reason]:
            first = skipped[0]
            yield (
                f"not checked: {len(skipped)} of {counted(len(pairs), 'pair')} of successive requests, such as "
                f"{' and '.join(first.endpoints)}: {first.reason}"
            )
        left_out = Counter(result.reason for result in self._results if not result.endpoints)
        for reason, count in sorted(left_out.items()):
            yield f"left out: {counted(count, 'simulator test')} {reason}"
        singles = [result for result in self._results if len(result.endpoints) == 1]
        if refreshing := {result.endpoints[0] for result in singles if result.is_repeated_refresh}:
            yield f"note: requests that only refresh a session shared an earlier replay in {_listed(refreshing)}."
        undone = {result.endpoints[0] for result in singles if result.is_rolled_back}.difference(self._by_endpoint)
        if undone:
            yield f"note: all writes were rolled back in {_listed(undone)}."
        cached = {result.endpoints[0] for result in singles if result.reason == ONLY_CACHE}.difference(
            self._by_endpoint
        )
        if cached:
            yield f"note: only Django's cache was written in {_listed(cached)}."
        silent = {result.endpoints[0] for result in singles if not result.has_written} - undone - cached
        silent.difference_update(self._by_endpoint)
        if functions := silent.intersection(result.endpoints[0] for result in singles if result.is_function):
            yield f"note: these functions were not checked, because no write was seen: {_listed(functions)}."
        if silent := silent - functions:
            yield f"note: no write to SQLite or PostgreSQL was seen in {_listed(silent)}."


def _with_distinct_names(results: Sequence[Result]) -> list[Result]:
    """Add the view to the name of each endpoint that shares its route with another."""
    views: dict[str, set[str]] = defaultdict(set)
    for result in results:
        for endpoint, view in zip(result.endpoints, result.views, strict=False):
            views[endpoint].add(view)

    def name(endpoint: str, view: str) -> str:
        return f"{endpoint} [{view}]" if view and len(views[endpoint] - {""}) > 1 else endpoint

    return [
        replace(result, endpoints=list(map(name, result.endpoints, result.views))) if result.views else result
        for result in results
    ]


def _distinct_findings(result: Result) -> list[SuiteFinding]:
    """Leave out the findings that are probably another view of one that stays."""
    return [group[0] for group in group_replay(result.findings, is_pair=len(result.endpoints) == 2)]


def _first_of_each_id(occurrences: list[Occurrence]) -> list[Occurrence]:
    first: dict[str, Occurrence] = {}
    for finding, result in occurrences:
        first.setdefault(finding.id, (finding, result))
    return list(first.values())


def _is_checked(results: list[Result]) -> bool:
    """A refused request may write too, as to a log. That says nothing about the requests that the endpoint accepts."""
    accepted_requests = [result for result in results if not result.is_refused]
    return any(not result.reason for result in accepted_requests or results)


def _is_only_overlapped(results: list[Result]) -> bool:
    return all(result.is_only_overlapped for result in results if not result.reason)


def _listed(endpoints: Collection[str]) -> str:
    rest = len(endpoints) - MAX_LISTED_ENDPOINTS
    return ", ".join(sorted(endpoints)[:MAX_LISTED_ENDPOINTS]) + (f" and {rest} more" if rest > 0 else "")
