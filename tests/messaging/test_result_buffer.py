"""The buffer between the thread that delivers results and the thread that consumes them."""

from __future__ import annotations

from dataclasses import dataclass
from datetime import datetime
from itertools import product

import pytest

from palm.core.message import Failure, Status
from palm.errors import HandlerFailed
from palm.messaging.jobs.result_buffer import ReducedIndexes, ResultBuffer
from palm.messaging.payloads import ResultDecoder
from palm.payloads.marks import BASE64, UTF8
from tests.core.nodes import FIRST


def test_only_results_that_the_caller_read_count_as_consumed() -> None:
    """Prefetched results do not count until they are consumed."""
    buffer = ResultBuffer(FIRST, ordered=False, report_interval=4)
    buffer.put((range(6), [b"%d" % one for one in range(6)], None))
    assert buffer.pop() == (0, b"0") and not buffer.ready
    buffer.prefetch()
    assert buffer.ready.popleft() == b"1" and buffer.count() == (2, 2, 2)
    assert [buffer.ready.popleft(), buffer.ready.popleft()] == [b"2", b"3"] and not buffer.ready
    assert buffer.pop() == (4, b"4") and buffer.count() == (3, 3, 3)


def test_failures_are_never_prefetched() -> None:
    """Only `pop` turns a failure into an exception, so `prefetch` must leave failures in the buffer."""
    buffer = ResultBuffer(FIRST, ordered=False, report_interval=4)
    buffer.put((range(2), [b"0", Failure("HANDLER_RAISED", "ValueError", "no")], [Status.OK, Status.FAILED]))
    assert buffer.pop() == (0, b"0")
    buffer.prefetch()
    assert not buffer.ready
    assert isinstance(buffer.pop()[1], HandlerFailed)


def test_ordered_results_wait_for_earlier_ones() -> None:
    """Neither `pop` nor `prefetch` passes a gap, and the caller is not woken for results behind one."""
    buffer = ResultBuffer(FIRST, ordered=True, report_interval=9)
    assert not buffer.put(([5, 1, 2, 4], [b"5", b"1", b"2", b"4"], None))
    assert buffer.pop() is None and sum(len(chunk[0]) for chunk in buffer.all_chunks()) == 4
    assert buffer.put(([0], [(b"a", b"b")], [Status.MANY]))
    assert [buffer.pop() for _ in range(3)] == [(0, b"a"), (0, b"b"), (1, b"1")]
    buffer.prefetch()
    assert buffer.ready.popleft() == b"2" and not buffer.ready and buffer.pop() is None
    assert buffer.put(([3], [()], [Status.MANY]))
    assert list(iter(buffer.pop, None)) == [(4, b"4"), (5, b"5")]
    assert buffer.count() == (6, 6, 6)


def test_results_that_are_popped_together_count_once() -> None:
    """They can be mixed with results that are popped one at a time."""
    buffer = ResultBuffer(FIRST, ordered=False, report_interval=6)
    buffer.put((range(8), [b"12"] * 8, None))
    assert buffer.pop() == (0, b"12")
    assert buffer.pop_results(9, 5) == (range(1, 4), [b"12"] * 3, 6)
    assert buffer.pop_results(1, 9) == (range(4, 5), [b"12"], 2)
    assert buffer.pop() == (5, b"12") and buffer.count() == (6, 6, 12)
    assert buffer.pop() == (6, b"12") and buffer.count() == (1, 1, 2)


@dataclass
class Row:
    name: str
    count: int = 1


@pytest.mark.parametrize(
    ("returns", "samples"),
    [
        (tuple[bytes, int], [b'["abcd"%b,1]' % BASE64, b'["abcd"%b,2]' % UTF8, b'["abcd",3]', b'["abcd",4] [5]']),
        (list[int], [b"[1]", b"[]", b"", b'["one"]']),
        (Row, [b'{"name":"a"}', b'{"name":"a","count":2}', b"{}"]),
        (datetime, [b'"2020-01-01T00:00:00Z"', b'"2020-01-01T00:00:00.9999999Z"', b"0"]),
    ],
)
def test_prefetched_results_equal_those_that_are_decoded_alone(returns, samples) -> None:
    """Prefetching stops before the first invalid result, whatever its neighbours are."""
    decoder = ResultDecoder(returns)
    for results in product(samples, repeat=3):
        expected = []
        for value, is_valid in (decoder.try_decode(0, result, "", False) for result in results):
            if not is_valid:
                break
            expected.append(value)
        buffer = ResultBuffer(FIRST, ordered=False, report_interval=4)
        buffer.put((range(4), [b"", *results], None))
        buffer.pop()
        buffer.prefetch(decoder)
        assert list(buffer.ready) == expected
        if returns is Row:
            assert list(map(vars, buffer.ready)) == list(map(vars, expected))


def test_many_results_of_a_reduction_are_read_in_few_steps() -> None:
    """The last steps are as small as for any job, so that the window reopens as early."""
    results = [b"%d" % one for one in range(100_000)]
    buffer = ResultBuffer(FIRST, ordered=True, report_interval=256)
    buffer.put((ReducedIndexes(range(len(results))), results, None))
    read, steps = [], []
    while first := buffer.pop():
        buffer.prefetch()
        read += [first[1], *buffer.ready]
        buffer.ready.clear()
        steps.append(buffer.count()[0])
    assert read == results and sum(steps) == len(results)
    assert len(steps) < 50 and max(steps[-8:]) == 256
