"""Masks the ids and times in a run's facts, and compares the outcomes of two runs.

Times are recognized by their form. Everything else is learned from pairs of runs that differ only in seed and timing.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable
from typing import NamedTuple

from palm.testing.findings.facts import MARK, Fact

_TIME = re.compile(
    r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d(:\d\d(\.\d+)?)?(Z|[+-]\d\d:?\d\d)?|(?<![\w.])1[6-9]\d{8}(\d{3}){0,3}(\.\d+)?\b"
)
_WORD = re.compile(r"[\w-]{6,}(?:/\d+/\d+)?")
"""A word that is long enough to be an id, or a message's id. Shorter random values mask their whole field."""
_BINARY = re.compile(r"\\x|\\u00")
_FRACTION = re.compile(r"-?\d+(\.\d+|(\.\d+)?e[+-]\d+)")
"""A measurement such as a duration. Its digits are no id, because their number varies too."""
_Field = tuple[Fact, str]


class Outcome(NamedTuple):
    """The masked facts of a run.

    Attributes:
        facts: The facts, with `<id>` for every id.
        links: For each id, the fields that contain it. Equal facts with other links mean a broken reference.
        numbered: The facts with `<id1>`, `<id2>` and so on, which shows the links to the user.
    """

    facts: Counter[Fact]
    links: Counter[frozenset[tuple[_Field, int]]]
    numbered: Counter[Fact]


class Difference(NamedTuple):
    missing: Counter[Fact]
    extra: Counter[Fact]

    @property
    def size(self) -> int:
        return self.missing.total() + self.extra.total()

    def on(self, target: str) -> Difference:
        """Return the part of the difference that concerns one `Fact.target` or `Fact.kind`."""
        return Difference(
            *(Counter(fact for fact in of.elements() if target in (fact.target, fact.kind)) for of in self)
        )


class Masks:
    """The parts of a workload's outcome that vary even without concurrency or faults."""

    def __init__(self, twins: list[list[list[Fact]]]) -> None:
        """Each of `twins` holds the facts of two runs of the same serial order."""
        words = [(_words(first), _words(other)) for first, other in twins]
        self._stable = {word for first, other in words for word in first & other}
        self._id_shapes = {_shape(word) for first, other in words for word in (first ^ other) - self._stable}
        self._fields: set[tuple[str, str]] = set()
        self._targets: set[str] = set()
        for first, other in self._applied(twins):
            values, other_values = _field_values(first), _field_values(other)
            self._fields.update(key for key, _ in (values - other_values) + (other_values - values))
        self._targets = {
            fact.target for first, other in self._applied(twins) for fact in (first - other) + (other - first)
        }

    def apply(self, facts: Iterable[Fact]) -> Outcome:
        pairs = sorted((self._masked(fact, None), fact) for fact in facts)
        pairs = [(masked, fact) for masked, fact in pairs if masked.target not in self._targets]
        uses: dict[str, list[_Field]] = defaultdict(list)
        for masked, fact in pairs:
            for name, text in () if fact.expires else (("", fact.place), *fact.fields):
                for word in filter(self._is_id, _words_in(text)):
                    if (masked.target, name) not in self._fields:
                        uses[word].append((masked, _WORD.sub("", name)))
        numbers: dict[str, int] = {}
        return Outcome(
            Counter(masked for masked, _ in pairs),
            Counter(frozenset(Counter(places).items()) for places in uses.values()),
            Counter(self._masked(fact, numbers) for _, fact in pairs),
        )

    def hides(self, fact: Fact) -> bool:
        """Whether a masked value may hold more than the part that varies, as a count that decays with time does."""
        whole = [name for name, text in fact.fields if not name or _BINARY.search(text) or _is_fraction(text)]
        return fact.target in self._targets or any((fact.target, name) in self._fields for name in whole)

    def _applied(self, twins: list[list[list[Fact]]]) -> list[tuple[Counter[Fact], Counter[Fact]]]:
        return [(self.apply(first).facts, self.apply(other).facts) for first, other in twins]

    def _is_id(self, word: str) -> bool:
        return word.startswith(MARK) or (word not in self._stable and _shape(word) in self._id_shapes)

    def _masked(self, fact: Fact, numbers: dict[str, int] | None) -> Fact:
        def placeholder(match: re.Match[str]) -> str:
            if not self._is_id(match[0]):
                return match[0]
            return "<id>" if numbers is None else f"<id{numbers.setdefault(match[0], len(numbers) + 1)}>"

        def mask(text: str) -> str:
            return text if _is_fraction(text) else _WORD.sub(placeholder, _TIME.sub("<time>", text))

        fact = fact._replace(place=mask(fact.place))
        fields = (
            (mask(name), "<varies>" if (fact.target, mask(name)) in self._fields else mask(text))
            for name, text in fact.fields
        )
        return fact._replace(fields=tuple(sorted(fields)))


def difference(
    actual: Counter[Fact], expected: Counter[Fact], serial_places: Collection[tuple[str, str]]
) -> Difference:
    """Compare facts. A key that expires may be absent, like a cache entry. It may also be additional, like a lock, if
    it is not among the `serial_places`, whose possible values are known.
    """
    places = {fact[:2] for fact in actual}
    missing = {fact: n for fact, n in (expected - actual).items() if not fact.expires or fact[:2] in places}
    extra = {fact: n for fact, n in (actual - expected).items() if not fact.expires or fact[:2] in serial_places}
    return Difference(Counter(missing), Counter(extra))


def _words(facts: list[Fact]) -> set[str]:
    texts = (text for fact in facts for field in (("", fact.place), *fact.fields) for text in field)
    return {word for text in texts for word in _words_in(text)}


def _words_in(text: str) -> list[str]:
    return [] if _is_fraction(text) else _WORD.findall(_TIME.sub(" ", text))


def _is_fraction(text: str) -> bool:
    return bool(_FRACTION.fullmatch(text)) and not _TIME.fullmatch(text)


def _shape(word: str) -> int:
    """Ids of one origin have one length, unless they are numbers."""
    return 0 if word.isdigit() else len(word.partition("/")[0])


def _field_values(facts: Counter[Fact]) -> Counter[tuple[tuple[str, str], str]]:
    return Counter(((fact.target, name), text) for fact in facts.elements() for name, text in fact.fields)
