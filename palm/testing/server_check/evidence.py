"""`Evidence`: what the runs have shown about one function, and why that is not enough to call it checked."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache

from palm.sim.places import FunctionPlace, function_place_of, is_lasting_write
from palm.sim.timeline.model import Step
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.origin import SourceLine
from palm.sim.user_code.user_files import is_user_file
from palm.testing.server_check.reach.tracing import Executed, Visits
from palm.testing.server_check.reach.unreached import Unreached, uncovered_branches, unreached_writes

_NO_ROWS = re.compile(r"0 rows|(UPDATE|DELETE|INSERT 0) 0\b")


class Evidence:
    """The code and the steps of one function's calls, including those of their tasks.

    Attributes:
        executed: The code that the calls have run, at any depth.
        has_written: Whether a call has changed any data.
        places: The places of their lasting writes.
        idle_update: An UPDATE that has matched no row, if nothing else was written either.
        gaps: The reasons, other than unreached code, why some of what the calls do cannot be checked.
    """

    def __init__(self) -> None:
        self.executed: Executed = {}
        self.gaps: list[str] = []
        self.places: dict[FunctionPlace, None] = {}
        self._has_read = self.has_written = False
        self.idle_update: Step | None = None
        self._unreached = cache(lambda: unreached_writes(self.executed, in_handlers=not self.has_written))

    def add_code(self, executed: Executed, *, is_own: bool) -> None:
        """Add the code of a run. Unless `is_own`, the run had other functions too, and adds only to known code."""
        for code, visits in executed.items():
            if (is_own or code in self.executed) and self.executed.setdefault(code, Visits()).add(visits):
                self._unreached.cache_clear()

    def add_steps(self, steps: Iterable[Step]) -> None:
        for step in steps:
            if step.is_done and is_lasting_write(step) and not step.is_journal:
                self.places[function_place_of(step)] = None
            self._has_read = self._has_read or not step.writes
            has_succeeded = step.is_done and not step.outcome.startswith(("raised", "error"))
            if step.writes and has_succeeded and not self.has_written and is_about_data(step):
                # SQLite counts the rows of a statement with RETURNING only as they are fetched.
                if not _NO_ROWS.match(step.outcome) or "RETURNING" in str(step.statements).upper():
                    self.has_written, self.idle_update = True, None
                    self._unreached.cache_clear()
                elif self._has_read and step.description.upper().startswith("UPDATE"):
                    self.idle_update = step

    @property
    def unreached(self) -> list[Unreached]:
        """The code that may write, that no call has reached, and without which the function is not checked.

        A library has many optional features, so its writes count only if no call has changed any data.
        """
        return [write for write in self._unreached() if is_user_file(write.line.file) or not self.has_written]

    @property
    def notes(self) -> list[SourceLine]:
        """The branches of the user's code and the writes of libraries that have not run."""
        return list(dict.fromkeys([*uncovered_branches(self.executed), *(write.line for write in self._unreached())]))


def is_about_data(step: Step) -> bool:
    """Whether a step is more than the start or end of a transaction, or the enqueueing of a task."""
    if step.statements:
        return any(not target.name.startswith("palm_") for target in targets_of(step))
    return step.kind != "journal"
