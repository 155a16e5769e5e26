"""Reduces a large file of saved calls to a few tests, because comparing all its calls would take minutes."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from itertools import chain, zip_longest

import msgspec

from palm.testing.server_check.saved.records import Record

MAX_COMPARED_CALLS = 2_000
MAX_SCANNED_CHARACTERS = 500

_KEY_OR_FLAG = re.compile(r'"[A-Za-z_]+":|true|false|null')


def sample_tests(tests: Sequence[list[Record]]) -> list[list[Record]]:
    """Return tests with about `MAX_COMPARED_CALLS` calls, in their order. Every function keeps at least one.

    The functions take turns, and so do the forms of their calls, so that one rare call is not lost among many alike.
    """
    if sum(map(len, tests)) <= MAX_COMPARED_CALLS:
        return list(tests)
    by_function: dict[str, dict[Hashable, list[int]]] = defaultdict(lambda: defaultdict(list))
    for index, records in enumerate(tests):
        for record in records:
            by_function[record.function][_form_of(record)].append(index)
    kept, calls = set[int](), 0
    for turn, index in enumerate(_in_turns(_in_turns(forms.values()) for forms in by_function.values())):
        if calls >= MAX_COMPARED_CALLS and turn >= len(by_function):
            break
        if index not in kept:
            kept.add(index)
            calls += len(tests[index])
    return [tests[index] for index in sorted(kept)]


def _form_of(record: Record) -> Hashable:
    """Return whether a call has failed, and the keys and flags in its payload and result."""
    in_payload = _KEY_OR_FLAG.findall(record.payload, 0, MAX_SCANNED_CHARACTERS)
    in_result = _KEY_OR_FLAG.findall(msgspec.json.encode(record.result).decode(), 0, MAX_SCANNED_CHARACTERS)
    return record.failed, frozenset(in_payload), frozenset(in_result)


def _in_turns(groups: Iterable[Iterable[int]]) -> Iterator[int]:
    return (index for index in chain.from_iterable(zip_longest(*groups)) if index is not None)
