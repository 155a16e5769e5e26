"""Reading lines from text files in common encodings."""

from __future__ import annotations

import codecs
import tracemalloc

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.text.encodings import decoded
from palm.core.text.lines import lines
from palm.errors import BadRequest

TEXT = "Grüße\n\n2\n扼诚\n"
SAVED = {
    "as it is": TEXT.encode(),
    "with a byte order mark": codecs.BOM_UTF8 + TEXT.encode(),
    "in UTF-16 of PowerShell": codecs.BOM_UTF16_LE + TEXT.replace("\n", "\r\n").encode("utf-16-le"),
    "in UTF-16 of big ends": codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    "on Windows": TEXT.replace("\n", "\r\n").encode(),
    "on an old Mac": TEXT.replace("\n", "\r").encode(),
    "on two systems": TEXT.replace("\n", "\r\n", 2).encode(),
    "without an end": TEXT.rstrip("\n").encode(),
}


def chunks(data: bytes, size: int) -> list[bytes]:
    return [data[at : at + size] for at in range(0, len(data), size)]


@pytest.mark.parametrize("size", [1, 3, 1000])
@pytest.mark.parametrize("how", SAVED)
def test_lines_are_the_same_in_every_encoding(how: str, size: int) -> None:
    """The size of the chunks does not matter either."""
    assert list(lines(chunks(SAVED[how], size))) == ["Grüße".encode(), b"", b"2", "扼诚".encode()]


def test_legacy_code_page_keeps_its_bytes_and_loses_carriage_returns() -> None:
    """The code page is unknown."""
    assert list(lines([b"Gr\xfc\xdfe\r\nzwei\r\n"])) == [b"Gr\xfc\xdfe", b"zwei"]


@settings(max_examples=50)
@given(st.lists(st.binary(min_size=1).map(lambda line: line.replace(b"\n", b"\r")), max_size=9), st.integers(1, 50))
def test_binary_data_passes_unchanged(some: list[bytes], size: int) -> None:
    """Only line feeds end its lines. Carriage returns are kept."""
    data = b"\n".join([b"\0", *some])
    assert list(lines(chunks(data, size))) == [b"\0", *some]


def test_carriage_returns_are_kept_once_the_data_turns_out_to_be_binary() -> None:
    """Earlier lines have already been returned."""
    assert list(lines([b"one\r\n", b"\0\r\n", b"two\r\n"])) == [b"one", b"\0\r", b"two\r"]


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_overlong_line_is_truncated_and_reading_continues(size: int) -> None:
    """One extra byte shows that it was over the limit."""
    data = b"12345\r\n123456\r\n1234567890\r\n1\r\n"
    assert list(lines(chunks(data, size), max_bytes=5)) == [b"12345", b"123456", b"123456", b"1"]


def test_line_is_returned_as_soon_as_it_is_complete() -> None:
    """The reader does not read ahead."""

    def typed():  # type: ignore[no-untyped-def]  # a generator of chunks
        yield b"one\n"
        raise AssertionError("read on")

    assert next(lines(typed())) == b"one"


def test_truncated_utf_16_is_rejected() -> None:
    """Half a character is an error, and is not dropped silently."""
    cut = codecs.BOM_UTF16_LE + "one\ntwo".encode("utf-16-le")[:-1]
    with pytest.raises(BadRequest, match="not valid UTF-16: save it as UTF-8"):
        list(lines([cut]))


def test_file_is_decoded_according_to_its_byte_order_mark() -> None:
    """The mark is not part of the text."""
    assert {decoded(codecs.BOM_UTF8 + b"a"), decoded("a".encode("utf-16")), decoded(b"a")} == {"a"}


def test_endless_line_uses_bounded_memory() -> None:
    """The excess is read and discarded."""
    tracemalloc.start()
    [line] = lines((b"x" * 1_000 for _ in range(1_000)), max_bytes=5)
    most = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert line == b"x" * 6 and most < 100_000
