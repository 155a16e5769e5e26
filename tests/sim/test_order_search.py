"""The search for a linearization agrees with brute force on a register whose writes may be lost."""

from random import Random
from typing import NamedTuple

import pytest

from palm.sim.order_search import find_order


class Call(NamedTuple):
    """A read has only `seen`, a write only `written`, and a compare-and-set both."""

    called: int
    returned: int | None
    seen: int | None
    written: int | None


def apply(value, call):
    if call.seen not in (None, value):
        return None
    return value if call.written is None else call.written


def has_order(calls, value):
    returns = [call.returned for call in calls if call.returned is not None]
    return not returns or any(
        has_order(calls[:index] + calls[index + 1 :], after)
        for index, call in enumerate(calls)
        if call.called <= min(returns) and (after := apply(value, call)) is not None
    )


def random_call(random):
    value, other, called = random.randrange(3), random.randrange(3), random.randrange(12)
    if random.random() < 0.4:  # an early write without an answer can take effect at the most places
        return Call(called // 4, None, random.choice([None, other]), value)
    seen, written = random.choice([(value, None), (value, None), (None, value), (other, value)])
    return Call(called, called + random.randrange(4), seen, written)


@pytest.mark.parametrize("defers_unanswered", [False, True])
def test_verdict_is_that_of_brute_force(defers_unanswered):
    random, verdicts = Random(0), set()
    for size in [2, 4, 5, 6, 7, 7, 7, 7] * 1000:
        calls = [random_call(random) for _ in range(size)]
        holds = find_order(calls, 0, apply, 10**6, defers_unanswered=defers_unanswered).holds
        assert holds == has_order(calls, 0), calls
        verdicts.add(holds)
    assert verdicts == {False, True}
