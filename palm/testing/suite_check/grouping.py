"""Decides which findings are views of one race, so that a report explains each race once.

A request is held before each of its writes in turn, and one missing lock can show differently each time.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable

from palm.testing.suite_check.results import Result, SuiteFinding

Occurrence = tuple[SuiteFinding, Result]


def group_replay(findings: Iterable[SuiteFinding], *, is_pair: bool) -> list[list[SuiteFinding]]:
    """Group the findings of one replay. The first of each group stands for the others, which need no accepting."""
    ranked = sorted(findings, key=lambda finding: (finding.rank, not finding.racing_lines))
    if is_pair and ranked:
        return [ranked]  # either request may be held, and each way names other lines for the same missing lock
    groups: list[list[SuiteFinding]] = []
    for finding in ranked:
        if group := next((group for group in groups if _stands_for(group[0], finding)), None):
            group.append(finding)
        else:
            groups.append([finding])
    return groups


def group_by_race(occurrences: Iterable[Occurrence]) -> list[list[Occurrence]]:
    """Group the findings of a whole test run, the most serious first. Each id is in one group."""
    by_id: dict[str, list[Occurrence]] = defaultdict(list)
    for finding, result in sorted(occurrences, key=lambda pair: (not pair[0].is_error, pair[0].rank)):
        by_id[finding.id].append((finding, result))
    groups: list[list[Occurrence]] = []
    for same_id in by_id.values():
        if group := next((group for group in groups if _is_same_race(group[0], same_id[0])), None):
            group.extend(same_id)
        else:
            groups.append(same_id)
    return groups


def _stands_for(first: SuiteFinding, other: SuiteFinding) -> bool:
    # One stale read usually leads to several writes, and one write may rest on several reads.
    has_own_lines = bool(other.racing_lines) and set(first.racing_lines).isdisjoint(other.racing_lines)
    return first.kind == other.kind and not has_own_lines


def _is_same_race(first: Occurrence, second: Occurrence) -> bool:
    (finding, result), (other, other_result) = first, second
    if not finding.racing_lines:
        return False
    if finding.is_error != other.is_error and result is not other_result:
        return False  # a lock may protect these lines against one request, and not against another
    if finding.conflict and finding.conflict == other.conflict:
        return True
    if result is other_result:
        return finding.racing_lines[:1] == other.racing_lines[:1]
    return (finding.cause, finding.racing_lines) == (other.cause, other.racing_lines)
