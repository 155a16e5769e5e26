"""The `programs` block: Python functions that run in client processes, such as named jobs and producers of tasks."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from palm.scenario.forms import DURATION, NAME, FieldKey, block_of, list_of
from palm.scenario.sources import FUNCTION, Run


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramBlock:
    """A function that is called with a `palm.Client`, in a process of its own on `host`.

    The program starts again after its process is killed, and after an error that an outage can cause. It must return
    before the run ends. Any other exception, such as a failed `assert`, breaks the check `program`.
    """

    id: Annotated[str, FieldKey("id", NAME)]
    host: Annotated[str, FieldKey("host", NAME)]
    run: Annotated[Run, FieldKey("run", FUNCTION)]
    start_ns: Annotated[int, FieldKey("start", DURATION)] = 0
    line: int = 0


PROGRAMS = list_of(block_of(ProgramBlock, "program"))
