"""An error that quotes a long input is shortened before it is processed or logged. A bad request names no file."""

from __future__ import annotations

import logging
import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

import palm
from palm.runtime.user_code.results.tracebacks import format_own_traceback
from palm.testing import simulate
from palm.wire.failure import TRACEBACK_BYTES, shorten


class Blog(palm.RegisteredServer):
    def answer(self, slug: str) -> str:
        raise palm.ApplicationError(f"no such article: {slug}.", status=404)

    def fail(self, slug: str) -> str:
        raise ValueError(f"no such article: {slug}.")

    def chain(self, slug: str) -> str:
        try:
            return self.fail(slug)
        except ValueError as error:
            raise ExceptionGroup(f"no such article: {slug}.", [error]) from error

    @palm.rpc
    def page(self, number: int) -> int:
        return number

    def half(self, number: int) -> int:
        return number // 2


@pytest.mark.parametrize("function", ["answer", "fail", "chain"])
@pytest.mark.parametrize("piece", ["slug", "line\n"])
def test_log_and_caller_get_the_start_and_the_end(function: str, piece: str, caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.DEBUG, "palm.server")
    with simulate(Blog, name="blog", seed=1) as sim, pytest.raises(palm.HandlerFailed) as caught:
        sim.client().call(f"blog.{function}", piece * 500_000)
    assert caught.value.text.startswith(f"no such article: {piece}") and f"{piece}." in caught.value.text
    assert "test_long_errors.py, line" in caught.value.place
    assert f"no such article: {piece.strip()}" in caplog.text and len(caplog.text) < 7 * TRACEBACK_BYTES


def test_message_is_not_split_into_its_lines() -> None:
    """That would need an object for each line, which takes thirty times the memory of this text."""
    error = ValueError("a\n" * 1_000_000)
    tracemalloc.start()
    try:
        format_own_traceback(error, None)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 3 * len(str(error))


def test_long_note_is_shortened() -> None:
    error = ValueError("no such article")
    error.add_note("start\n" + "a\n" * 100_000 + "end")
    text = format_own_traceback(error, None)
    assert text.startswith("ValueError: no such article\nstart\n") and text.endswith("a\nend\n")
    assert len(text) < 2 * TRACEBACK_BYTES


@given(st.text(min_size=65, max_size=400))
def test_shortened_text_keeps_as_much_of_both_ends_as_fits(text: str) -> None:
    raw = text.encode()
    start, end = raw[:16].decode(errors="ignore"), raw[-16:].decode(errors="ignore")
    assert shorten(text, 64) == f"{start}\n[... cut ...]\n{end}"


@pytest.mark.parametrize("function", ["page", "half"])
def test_invalid_argument_names_no_file_of_the_server(function: str) -> None:
    with simulate(Blog, name="blog", seed=1) as sim, pytest.raises(palm.MessageFailed, match="int") as caught:
        sim.client().call(f"blog.{function}", {"number": "one"})
    assert ".py" not in str(caught.value)
