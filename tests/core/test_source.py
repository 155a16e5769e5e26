"""Source files that Python cannot decode."""

from __future__ import annotations

import pytest

from palm.core.text.source import readable


@pytest.mark.parametrize(
    ("source", "expected_text", "line"),
    [("x = 1".encode("utf-16"), "UTF-16", 1), ("x = 1".encode("utf-16-le"), "UTF-16", 1), (b"x\ny\0\n", "null", 2)],
)
def test_undecodable_file_is_rejected_with_a_remedy(source: bytes, expected_text: str, line: int) -> None:
    """The error has the line number, like Python's own."""
    with pytest.raises(SyntaxError, match=expected_text) as caught:
        readable(source, "x.py")
    assert (caught.value.filename, caught.value.lineno) == ("x.py", line)


def test_text_is_read_unchanged() -> None:
    assert readable(b"x = 1", "x.py") == b"x = 1"
