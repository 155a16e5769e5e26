"""The results that `stream` delivers when partial results are lost, duplicated or come from another run."""

from __future__ import annotations

from palm.core.message import Early, Status
from palm.core.route import parse_route
from palm.messaging.jobs.result_buffer import Chunk
from palm.messaging.jobs.streamed_results import StreamedResults

ROUTE = parse_route("chat.answer")


def partial_results(known: StreamedResults, first: int, *results: bytes) -> tuple[bytes, ...]:
    chunk = known.filter_partial(Early(1, 1, 0, first, results))
    return () if chunk is None else tuple(chunk[1][0])  # type: ignore[arg-type]  # always a tuple of results


def final_results(known: StreamedResults, *results: bytes) -> tuple[bytes, ...] | str:
    answer: Chunk = [0], [results], [Status.MANY]
    (_, [remaining], _), error = known.filter_final(answer, ROUTE)
    return str(error) if error else remaining  # type: ignore[return-value]  # as above


def test_each_result_is_delivered_once() -> None:
    """Covers overlapping batches from two runs, and a duplicated batch."""
    known = StreamedResults()
    assert partial_results(known, 0, b"a", b"b") == (b"a", b"b")
    assert partial_results(known, 0, b"a", b"b") == ()
    assert partial_results(known, 1, b"b", b"c") == (b"c",)
    assert partial_results(known, 0, b"a") == ()
    assert final_results(known, b"a", b"b", b"c", b"d") == (b"d",)


def test_results_after_a_lost_batch_wait_for_the_answer() -> None:
    """Results are never delivered out of order."""
    known = StreamedResults()
    assert partial_results(known, 0, b"a") == (b"a",)
    assert partial_results(known, 2, b"c") == ()
    assert final_results(known, b"a", b"b", b"c") == (b"b", b"c")


def test_diverging_run_is_ignored() -> None:
    """None of its results is delivered, and the first run's answer counts if it precedes the cancellation."""
    known = StreamedResults()
    assert partial_results(known, 0, b"a", b"b") == (b"a", b"b")
    assert partial_results(known, 0, b"x") == ()
    assert partial_results(known, 1, b"y", b"z") == ()
    assert partial_results(known, 2, b"c") == ()
    assert final_results(known, b"a", b"b", b"c") == (b"c",)


def test_answer_that_contradicts_delivered_results_is_an_error() -> None:
    """This includes an answer that is merely shorter."""
    for answer in ([b"x", b"b", b"c"], [b"a"], []):
        known = StreamedResults()
        assert partial_results(known, 0, b"a", b"b") == (b"a", b"b")
        assert "its results differ" in final_results(known, *answer)
