"""Type aliases made with the `type` statement of Python 3.12."""

from __future__ import annotations

import sys

import pytest

from palm.testing import simulate

if sys.version_info < (3, 12):
    pytest.skip("the `type` statement came with Python 3.12", allow_module_level=True)

SERVER = """
from collections.abc import Iterator
from palm import RegisteredServer

type Line = str
type Lines = Iterator[Line]
type Pair[T] = tuple[T, T]

class Work(RegisteredServer):
    def upper(self, line: Line) -> Line | None:
        return line.upper()

    def words(self, line: Line) -> Lines:
        yield from line.split()

    def twice(self, line: Line) -> Pair[int]:
        return int(line), int(line)
"""


@pytest.mark.parametrize(
    ("function", "results"), [("upper", [b"1 2"]), ("words", [b"1", b"2"]), ("twice", [b"[12,12]"])]
)
def test_alias_uses_the_codec_of_its_target(function: str, results: list[bytes]) -> None:
    """An alias of `str` stays text, and does not become JSON."""
    names: dict[str, object] = {"__name__": __name__}
    exec(SERVER, names)
    with simulate(names["Work"], name="work", seed=1) as sim:
        payload = b"12" if function == "twice" else b"1 2"
        assert list(sim.client().map([payload], f"work.{function}", ordered=True)) == results
