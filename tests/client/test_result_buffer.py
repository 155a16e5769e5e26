"""The buffer between the thread that delivers results and the thread that consumes them."""

from __future__ import annotations

from palm.client.jobs.result_buffer import ResultBuffer
from palm.core.message import Failure, Status
from palm.errors import HandlerFailed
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


def test_failures_and_ordered_results_are_never_prefetched() -> None:
    """These must go through `pop`."""
    failure = Failure("HANDLER_RAISED", "ValueError", "no")
    one_failed: list[int] = [Status.OK, Status.FAILED]
    for ordered, statuses in ((False, one_failed), (True, None)):
        buffer = ResultBuffer(FIRST, ordered=ordered, report_interval=4)
        buffer.put((range(2), [b"0", b"1" if statuses is None else failure], statuses))
        assert buffer.pop() == (0, b"0")
        buffer.prefetch()
        assert not buffer.ready
        second = buffer.pop()
        assert second is not None and (second[1] == b"1" or isinstance(second[1], HandlerFailed))


def test_results_that_are_popped_together_count_once() -> None:
    """They can be mixed with results that are popped one at a time."""
    buffer = ResultBuffer(FIRST, ordered=False, report_interval=6)
    buffer.put((range(8), [b"12"] * 8, None))
    assert buffer.pop() == (0, b"12")
    assert buffer.pop_results(9, 5) == (range(1, 4), [b"12"] * 3, 6)
    assert buffer.pop_results(1, 9) == (range(4, 5), [b"12"], 2)
    assert buffer.pop() == (5, b"12") and buffer.count() == (6, 6, 12)
    assert buffer.pop() == (6, b"12") and buffer.count() == (1, 1, 2)
