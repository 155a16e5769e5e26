"""Totals, rates and latencies of functions, computed from repeated surveys."""

from __future__ import annotations

import pytest

from palm.core.message import FunctionCounts, Peer, Pong
from palm.runtime.client.activity import RATE_WINDOW_S, Activity, FunctionRate, last_errors, quantile_ms
from palm.runtime.client.survey import InstanceStatus
from tests.core.nodes import published


def status(name: str, *counts: FunctionCounts, responds: bool = True, pong: Pong = Pong(1)) -> InstanceStatus:
    instance = published(server="one", peer=Peer(name), address="", functions=("f",))
    return InstanceStatus(instance, pong, functions=counts if responds else None)


def survey(ended: int, failed: int) -> list[InstanceStatus]:
    """An instance whose first eight messages took no time, and the rest 4 to 7 ns. Each waits for 3 ms."""
    return [status("a", FunctionCounts("f", ended, failed, 1, 5000 * ended, 2000 * ended, (8, 0, 0, ended - 8)))]


def test_rates_are_averaged_over_recent_surveys() -> None:
    """A single survey gives only the messages in flight. Old surveys drop out of the window."""
    activity = Activity()
    activity.record(survey(10, 2), 100.0)
    assert activity.rates() == [FunctionRate("one", "f", 1, None, None, None, None, None)]
    activity.record(survey(30, 6), 110.0)
    [pace] = activity.rates()
    assert (pace.rate, pace.errors, pace.queue_ms) == (2.0, 0.4, 3.0)
    assert pace.p50_ms == pytest.approx(6e-6) and pace.p99_ms == pytest.approx(8e-6, rel=0.01)
    activity.record(survey(30, 6), 110.5)
    assert activity.rates()[0].rate == pytest.approx(20 / 10.5), "the rate between two close surveys would fluctuate"
    for second in (111.0, 121.0, 122.0):
        activity.record(survey(30, 6), second)
    assert [(pace.rate, pace.errors, pace.p50_ms) for pace in activity.rates()] == [(0.0, 0.0, None)]

    activity, begins = Activity(), {}
    for second in (0, 5, 10, 15, 16, 40):
        activity.record(survey(8 + second**2, 0), second)
        begins[second] = (activity.rates()[0].rate or 0) - second  # as (b² - a²) / (b - a) is a + b
        assert activity.rates()[0].queue_ms == (3.0 if second else None)
    assert begins == {0: 0, 5: 0, 10: 0, 15: 0, 16: 5, 40: 16} and RATE_WINDOW_S == 10
    activity.record([status("b", FunctionCounts("new", 3, by_length=(0, 3)))], 41)
    [known, new] = activity.rates()
    assert (known.rate, new.rate, new.p50_ms) == ((40**2 - 16**2) / 25, 3 / 25, 1.5e-6)


def test_work_is_counted_once_as_instances_come_go_and_fall_silent() -> None:
    """Instances in the first survey count from then on, and later ones from their start."""
    totals = Activity()

    def f(ended: int, *by_length: int) -> FunctionCounts:
        return FunctionCounts("f", ended, 0, 2, ended * 10, ended * 5, by_length)

    def record(*statuses: InstanceStatus) -> FunctionCounts:
        totals.record(statuses)
        return totals.by_function.get(("one", "f"), FunctionCounts("f"))

    assert record(status("a", f(10, 10)), status("b", responds=False)) == FunctionCounts(
        "f", in_flight=2, by_length=(0,)
    )
    grown = record(status("a", f(15, 10, 5)), status("b", f(1000, 1000)), status("c", f(4, 1, 0, 3)))
    assert grown == FunctionCounts("f", 9, 0, 6, 90, 45, (1, 5, 3))
    assert record(status("a", responds=False)) == grown._replace(in_flight=0)
    assert record(status("a", f(16, 10, 6))).ended == 10


def test_a_quantile_lies_within_its_bucket() -> None:
    """The last value of a bucket is estimated at the bucket's upper bound."""
    lengths = [4, 0, 0, 4]
    assert [quantile_ms(lengths, share) for share in (0.25, 0.5, 0.75, 1)] == [0.5e-6, 1e-6, 6e-6, 8e-6]
    assert quantile_ms([0, 0], 0.5) is None


def test_the_latest_error_of_each_function_is_returned() -> None:
    """It may come from any instance. Functions without errors are left out."""

    def failed(name: str, text: str, ago_s: int) -> FunctionCounts:
        return FunctionCounts(name, 1, 1, error=text, error_ago_us=ago_s * 1_000_000)

    seen = [
        status("x", failed("f", "old", 9), FunctionCounts("h", 3)),
        status("x", failed("f", "new", 2), failed("g", "other", 1)),
        status("x", failed("f", "oldest", 99)),
    ]
    assert [(one.function, one.text, one.ago_s) for one in last_errors(seen)] == [
        ("g", "other", 1.0),
        ("f", "new", 2.0),
    ]
