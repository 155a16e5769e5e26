"""Source files that Python cannot read as text."""

from __future__ import annotations

import pytest

from palm.core.text.source import readable


@pytest.mark.parametrize(
    ("source", "said", "line"),
    [("x = 1".encode("utf-16"), "UTF-16", 1), ("x = 1".encode("utf-16-le"), "UTF-16", 1), (b"x\ny\0\n", "null", 2)],
)
def test_a_file_that_is_no_text_is_refused_with_the_way_out(source: bytes, said: str, line: int) -> None:
    """At the line, as Python's own errors have it."""
    with pytest.raises(SyntaxError, match=said) as caught:
        readable(source, "x.py")
    assert (caught.value.filename, caught.value.lineno) == ("x.py", line)


def test_text_is_read_as_it_is() -> None:
    assert readable(b"x = 1", "x.py") == b"x = 1"
