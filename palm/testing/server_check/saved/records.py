"""The file of saved calls, which has a JSON object on each line."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from palm.errors import BadRequest


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """One call. The calls of one simulation are in the order in which the test made them.

    Attributes:
        simulation: Distinguishes the simulations of one test, such as its Hypothesis examples.
        payload: The text that was sent. Only the function's type hints say whether it is JSON.
        headers: Present only with `--palm-save-headers`.
    """

    test: str
    simulation: int = 0
    server: str
    function: str
    payload: str
    result: Any = None
    failed: bool = False
    headers: dict[str, str] | msgspec.UnsetType = msgspec.UNSET

    def as_line(self) -> str:
        return msgspec.json.encode(self).decode() + "\n"


def read_records(file: Path) -> Iterator[Record]:
    """Yield the calls in a file. Raises BadRequest for a line that is not one."""
    with file.open("rb") as lines:
        for number, line in enumerate(lines, 1):
            if line.isspace():
                continue
            try:
                yield msgspec.json.decode(line, type=Record)
            except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
                raise BadRequest(
                    f"{file}:{number} is not a saved call ({error}): write the file with `pytest --palm-save-calls`"
                ) from error
