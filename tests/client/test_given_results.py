"""What the caller of `stream` is given, from words of which any may be lost, come twice, or be of another run."""

from __future__ import annotations

from palm.client.given_results import GivenResults
from palm.client.result_buffer import Chunk
from palm.core.message import Early, Status
from palm.core.route import parse_route

ROUTE = parse_route("chat.answer")


def given(known: GivenResults, first: int, *results: bytes) -> tuple[bytes, ...]:
    chunk = known.next(Early(1, 1, 0, first, results))
    return () if chunk is None else tuple(chunk[1][0])  # type: ignore[arg-type]  # results are what it has


def rest(known: GivenResults, *results: bytes) -> tuple[bytes, ...] | str:
    answer: Chunk = [0], [results], [Status.MANY]
    (_, [left], _), error = known.rest(answer, ROUTE)
    return str(error) if error else left  # type: ignore[return-value]  # as above


def test_each_result_is_given_once() -> None:
    """Words that overlap, as of two runs, and one that comes twice."""
    known = GivenResults()
    assert given(known, 0, b"a", b"b") == (b"a", b"b")
    assert given(known, 0, b"a", b"b") == ()
    assert given(known, 1, b"b", b"c") == (b"c",)
    assert given(known, 0, b"a") == ()
    assert rest(known, b"a", b"b", b"c", b"d") == (b"d",)


def test_what_comes_after_a_lost_word_waits_for_the_answer() -> None:
    """Results are never given out of order."""
    known = GivenResults()
    assert given(known, 0, b"a") == (b"a",)
    assert given(known, 2, b"c") == ()
    assert rest(known, b"a", b"b", b"c") == (b"b", b"c")


def test_a_run_that_differs_adds_nothing_to_what_was_given() -> None:
    """Nor does it end the call: the first run may be the one that answers."""
    known = GivenResults()
    assert given(known, 0, b"a", b"b") == (b"a", b"b")
    assert given(known, 0, b"x") == ()
    assert given(known, 1, b"y", b"z") == ()
    assert given(known, 2, b"c") == ()
    assert rest(known, b"a", b"b", b"c") == (b"c",)


def test_an_answer_that_does_not_begin_with_what_was_given_is_an_error() -> None:
    """Also where it is only shorter."""
    for answer in ([b"x", b"b", b"c"], [b"a"], []):
        known = GivenResults()
        assert given(known, 0, b"a", b"b") == (b"a", b"b")
        assert "its results differ" in rest(known, *answer)
