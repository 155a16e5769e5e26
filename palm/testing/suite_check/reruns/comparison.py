"""Compares the state after a redelivery with that of runs in which the function was not interrupted."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Sequence
from functools import reduce
from operator import and_

from palm.testing.findings.facts import TASK, Fact
from palm.testing.findings.outcomes import Difference, Masks, Outcome, difference
from palm.testing.suite_check.sends.model import GUESSED

_KEY_NAME = re.compile(r"(.*[._])?id")
_NUMBER = re.compile(r"((?:(?<!\w)-)?\d{1,18})")


def masked(facts: Iterable[Fact], masks: Masks) -> Outcome:
    """Also hide serial keys, because an insert uses one up even if it is rolled back or ignored."""

    def hide(name: str, text: str) -> tuple[str, str]:
        return name, '"<id>"' if text.isdigit() and _KEY_NAME.fullmatch(name) else text

    return masks.apply(fact._replace(fields=tuple(hide(*field) for field in fact.fields)) for fact in facts)


def nearest_difference(actual: Outcome, references: Iterable[Outcome]) -> Difference:
    def compare(expected: Outcome) -> Difference:
        places = {fact[:2] for fact in expected.facts}
        if actual.facts == expected.facts and actual.links != expected.links:
            return difference(actual.numbered, expected.numbered, places)
        return difference(actual.facts, expected.facts, places)

    return min(map(compare, references), key=lambda gap: (has_wrong_data(gap), gap.size))


def has_wrong_data(gap: Difference) -> bool:
    """Whether more differs than a further mail, task or call of a mock. No code can send a mail exactly once."""
    return bool(gap.missing) or any(fact.kind not in ("mail", TASK, GUESSED) for fact in gap.extra)


def lost_kinds(actual: Outcome, references: Sequence[Outcome], *, has_skipped_write: bool) -> set[str]:
    """Return the kinds of fact in which a value is missing that all references have.

    Single values are compared, because a count of attempts makes a whole row differ between one run and two. If every
    write was made, such a count or a service's serial number may have grown, and that is no loss.
    """
    values, common = _values(actual), reduce(and_, map(_values, references))
    spare = [] if has_skipped_write else sorted((values - common).elements(), key=_numbers)
    lost = set()
    for missing in sorted((common - values).elements(), key=_numbers):
        grown = next((value for value in spare if _has_grown(missing, value)), None)
        if grown is None:
            lost.add(missing.partition(":")[0])
        else:
            spare.remove(grown)
    return lost


def _values(outcome: Outcome) -> Counter[str]:
    lasting = (fact for fact in outcome.facts.elements() if not fact.expires)
    return Counter(f"{fact.kind}:{fact.place} {field}" for fact in lasting for field in ("", *fact.fields))


def _has_grown(old: str, new: str) -> bool:
    return _NUMBER.split(old)[::2] == _NUMBER.split(new)[::2] and _numbers(new) > _numbers(old)


def _numbers(text: str) -> list[int]:
    return list(map(int, _NUMBER.findall(text)))
