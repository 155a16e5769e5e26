"""Recognizes the ids that a fake HTTP service counts, so that a repeated request does not look like a wrong value.

After a repeated request, a server keeps `label_2` where a serial run has `label_1`. Such an id is the same with every
seed, and may be a plain number. So one serial run delivers the request twice and answers with the second reply. The
numbers that have grown in its outcome are the service's ids.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable

from palm.testing.findings.facts import Fact
from palm.testing.server_check.generated_ids import Position, numbers_in, with_numbers_replaced

ServiceIds = dict[Position, int]
"""The positions that hold a service's ids, each with the first id that the workload gets."""

_VARIABLE_PART = re.compile(r"\?.*|(?<=/)[^/?\d]*\d[^/?]*")


def endpoint_of(request: str) -> str:
    """Return a request's method and URL, without the query and the segments that may be ids."""
    return _VARIABLE_PART.sub("", request)


def repeated_endpoints(state: list[Fact], serial_states: Iterable[list[Fact]]) -> frozenset[str]:
    """Return the endpoints that have accepted more requests than in any serial run."""
    most = Counter[str]()
    for serial in serial_states:
        most |= _count_requests(serial)
    return frozenset(_count_requests(state) - most).intersection(most)


def find_service_ids(plain: Counter[Fact], doubled: Counter[Fact]) -> ServiceIds:
    """Compare the masked facts of a serial run with and without doubled requests. Only ids may differ."""
    ids: ServiceIds = {}
    for position, number in sorted(_count_numbers(plain) - _count_numbers(doubled)):
        ids.setdefault(position, number)
    return ids if without_service_ids(plain, ids) == without_service_ids(doubled, ids) else {}


def without_service_ids(facts: Counter[Fact], ids: ServiceIds) -> Counter[Fact]:
    def mask(position: Position, digits: str) -> str:
        return "<id>" if position in ids and int(digits) >= ids[position] else digits

    return Counter(with_numbers_replaced(fact, mask) for fact in facts.elements()) if ids else facts


def count_service_ids(facts: Iterable[Fact], ids: ServiceIds) -> int:
    """Return how many different ids the facts hold."""
    numbers = (pair for fact in facts for pair in numbers_in(fact))
    return len({number for position, number in numbers if position in ids and number >= ids[position]})


def _count_requests(state: list[Fact]) -> Counter[str]:
    return Counter(endpoint_of(fact.place) for fact in state if fact.kind == "http")


def _count_numbers(facts: Counter[Fact]) -> Counter[tuple[Position, int]]:
    return Counter(number for fact in facts.elements() for number in numbers_in(fact))
