"""Parses a scenario's `programs` block, which lists Python functions to run as client programs, for example to run a
named job or to submit background tasks.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated

from palm.scenario.parsers import DURATION, NAME, FieldKey, block_of, list_of
from palm.scenario.sources import FUNCTION, CodeRef


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramBlock:
    """A client program in a scenario: a function that is called with a `palm.Client`, in its own process on the given
    host.

    The program is restarted if its process is killed, or if the program raises an error that an outage can cause. The
    program must return before the scenario's run ends. If the program raises any other exception, such as a failed
    `assert`, the scenario's built-in `program` check fails.
    """

    id: Annotated[str, FieldKey("id", NAME)]
    host: Annotated[str, FieldKey("host", NAME)]
    run: Annotated[CodeRef, FieldKey("run", FUNCTION)]
    start_ns: Annotated[int, FieldKey("start", DURATION)] = 0


PROGRAMS = list_of(block_of(ProgramBlock, "program"))
