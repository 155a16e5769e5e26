"""Chooses a few of the saved calls of each function, as different from each other as possible."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from palm.errors import BadRequest
from palm.testing.findings.facts import leaves, parse
from palm.testing.server_check.calls import Call
from palm.testing.server_check.saved.records import Record
from palm.testing.server_check.saved.references import ReturnedIds
from palm.testing.server_check.saved.sample import sample_tests
from palm.testing.server_check.subject import Subject

MAX_CALLS_PER_FUNCTION = 6
"""Each chosen call costs two serial runs and at least one race."""
MAX_CALLS_PER_TEST = 50
"""Every run of a call repeats the calls that its test made before it."""


class SavedCall(NamedTuple):
    """A call, and the calls that its test made before and after it."""

    before: tuple[Call, ...]
    call: Call
    after: tuple[Call, ...]
    has_failed_in_test: bool


class Choice(NamedTuple):
    """The calls to check, and how many calls of the server the file has."""

    calls: list[SavedCall]
    total: int


class _Candidate(NamedTuple):
    saved: SavedCall
    traits: frozenset[Hashable]


def choose_calls(file: Path, records: Sequence[Record], subject: Subject, before: tuple[Call, ...]) -> Choice:
    """Choose among the `records` of a file, whose tests will begin after the calls in `before`.

    The choice does not depend on the order of the tests. Raises BadRequest if none has called the server.
    """
    tests: dict[tuple[str, int], list[Record]] = defaultdict(list)
    for record in records:
        if record.server == subject.name and record.function in subject.signatures:
            tests[record.test, record.simulation].append(record)
    if not tests:
        raise BadRequest(_describe_mismatch(file, records, subject))
    by_function: dict[str, dict[Hashable, _Candidate]] = defaultdict(dict)
    for test in sample_tests([tests[name][:MAX_CALLS_PER_TEST] for name in sorted(tests)]):
        for candidate in _candidates_in(test, subject, before):
            saved = candidate.saved
            by_function[saved.call.function].setdefault((saved.before, saved.call, saved.after[:1]), candidate)
    chosen = [saved for candidates in by_function.values() for saved in _most_varied(list(candidates.values()))]
    chosen.sort(key=lambda saved: len(saved.before))
    return Choice(chosen, total=sum(map(len, tests.values())))


def _describe_mismatch(file: Path, records: Sequence[Record], subject: Subject) -> str:
    problem = f"{file} has no calls for the server {subject.name!r}"
    if not records:
        return f"{problem}: it is empty, so no simulator test that calls a server has passed"
    routes = ", ".join(sorted({f"{record.server}.{record.function}" for record in records}))
    return f"{problem}, only for {routes:.300}: serve it under that name in the tests, and save their calls again"


def _candidates_in(records: list[Record], subject: Subject, before: tuple[Call, ...]) -> Iterator[_Candidate]:
    ids = ReturnedIds()
    calls: list[Call] = []
    for index, record in enumerate(records, len(before)):
        headers = ids.headers_with_references(record.headers or {})
        calls.append(_call_of(record, subject, ids)._replace(headers=headers))
        ids.add_result(index, record.function, record.result)
    for index, call in enumerate(calls):
        saved = SavedCall((*before, *calls[:index]), call, tuple(calls[index + 1 :]), records[index].failed)
        yield _Candidate(saved, _traits_of(saved, records[index : index + 2]))


def _call_of(record: Record, subject: Subject, ids: ReturnedIds) -> Call:
    """Return the call that sends the saved payload. Only the spaces in JSON may differ."""
    function, text = record.function, record.payload
    if not text and function in subject.parameters:
        return Call.of(function, {})
    literal = Call.of(function, parse(text))
    call = ids.with_references(literal)
    if subject.takes_json(function) or call != literal:
        return call
    if isinstance(call.payload, dict | list):  # a function without hints parses it itself
        return call
    return Call.of(function, text)  # the function must see any quotes


def _traits_of(saved: SavedCall, own_and_next: list[Record]) -> frozenset[Hashable]:
    """Return the properties of a call that make it worth checking, unless a chosen call has them too."""
    traits: set[Hashable] = {saved.call, ("follows", frozenset(call.function for call in saved.before))}
    for path, value in leaves(saved.call.payload):
        # A list's second item is new, but its third is not.
        place = tuple(min(step, 1) if isinstance(step, int) else step for step in path)
        traits.add((place, value if isinstance(value, bool) else type(value).__name__))
    # A call that comes just before a rejected one may have taken the last place in a limit.
    traits.add(tuple(map(_outcome_of, own_and_next)))
    return frozenset(traits)


def _outcome_of(record: Record) -> Hashable:
    flags = frozenset((path, value) for path, value in leaves(record.result) if value is None or type(value) is bool)
    return record.function, record.failed, flags


def _most_varied(candidates: list[_Candidate]) -> Iterator[SavedCall]:
    candidates.sort(key=lambda candidate: (candidate.saved.has_failed_in_test, len(candidate.saved.before)))
    seen: set[Hashable] = set()
    for _ in range(min(MAX_CALLS_PER_FUNCTION, len(candidates))):
        best = max(candidates, key=lambda candidate: len(candidate.traits - seen))
        candidates.remove(best)
        seen.update(best.traits)
        yield best.saved
