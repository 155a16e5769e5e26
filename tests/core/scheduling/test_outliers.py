"""Outlier detection: when an instance is ejected, probed and let back in."""

from __future__ import annotations

from itertools import pairwise

import pytest

from palm.core.scheduling.outliers import HISTORY, MAX_PROBE_INTERVAL_NS, MIN_FAILURES, PROBE_SPACING, Health
from tests.core.scheduling.windows import MS


def health(results: str) -> Health:
    """Return the health after these results, with `+` for a success and `-` for a failure."""
    one = Health()
    for result in results:
        one.record(int(result == "+"), int(result == "-"))
    return one


@pytest.mark.parametrize(
    ("own", "other", "is_ejected"),
    [
        ("+" + "-" * MIN_FAILURES, "+", True),
        ("+" + "-" * (MIN_FAILURES - 1), "+", False),
        ("-", "+", True),
        ("-", "", True),
        ("-" * 50, "+-", False),
        ("-" * 13, "-+" * 20, False),
        ("-" * 14, "-+" * 20, True),
        ("-" * 5, "-" * 1000 + "+" * 2 * HISTORY, True),
        ("-" * 50 + "+", "+", False),
    ],
    ids=[
        "run of failures",
        "short run",
        "never succeeded",
        "other has not answered yet",
        "other is failing too",
        "run is likely with half the input bad",
        "run is unlikely with half the input bad",
        "other failed long ago",
        "recovered",
    ],
)
def test_instance_is_ejected_only_if_another_does_much_better(own: str, other: str, is_ejected: bool) -> None:
    assert health(own).is_outlier([health(other)]) is is_ejected


def test_last_instance_is_never_ejected() -> None:
    alone = health("-" * 100)
    assert not alone.is_outlier([alone])


def probe_times_ms(one: Health, until_ms: int, finished_per_step: int) -> list[int]:
    steps = enumerate(range(0, until_ms + 1, 100))
    return [ms for step, ms in steps if one.start_probe(ms * MS, step * finished_per_step)]


def test_probe_interval_doubles_up_to_ten_seconds() -> None:
    times = probe_times_ms(health("-"), 35_000, PROBE_SPACING)
    assert [b - a for a, b in pairwise([0, *times])] == [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000]


def test_probes_are_a_minute_apart_while_the_others_finish_nothing() -> None:
    minute_ms = MAX_PROBE_INTERVAL_NS // MS
    assert probe_times_ms(health("-"), 2 * minute_ms, 0) == [minute_ms, 2 * minute_ms]


@pytest.mark.parametrize(("successes", "first_probe_ms"), [(1, 800), (HISTORY, 100)])
def test_earlier_ejections_count_until_a_long_run_of_successes(successes: int, first_probe_ms: int) -> None:
    one = health("-")
    assert len(probe_times_ms(one, 700, PROBE_SPACING)) == 3
    one.record(successes, 0)
    one.record(0, MIN_FAILURES)
    assert probe_times_ms(one, 1000, PROBE_SPACING)[0] == first_probe_ms
