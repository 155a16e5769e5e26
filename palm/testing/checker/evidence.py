"""`Evidence`: what the runs have shown about one function, and why that is not enough to call it checked."""

from __future__ import annotations

import re
from collections.abc import Iterable

from palm.sim.timeline.model import Step
from palm.sim.timeline.targets import targets_of
from palm.testing.checker.reach.tracing import Executed, Visits
from palm.testing.checker.reach.unreached import Unreached, unreached_writes

_NO_ROWS = re.compile(r"0 rows|(UPDATE|DELETE|INSERT 0) 0\b")


class Evidence:
    """The code and the steps of one function's calls, including those of their tasks.

    Attributes:
        executed: The code that the calls have run, at any depth.
        has_written: Whether a call has changed any data.
        gaps: The reasons, other than unreached code, why some of what the calls do cannot be checked.
    """

    def __init__(self) -> None:
        self.executed: Executed = {}
        self.gaps: list[str] = []
        self._has_read = self.has_written = False
        self._idle_update: Step | None = None
        self._unreached: list[Unreached] | None = None

    def add_code(self, executed: Executed, *, is_own: bool) -> None:
        """Add the code of a run. Unless `is_own`, the run had other functions too, and adds only to known code."""
        for code, visits in executed.items():
            if (is_own or code in self.executed) and self.executed.setdefault(code, Visits()).add(visits):
                self._unreached = None

    def add_steps(self, steps: Iterable[Step]) -> None:
        for step in steps:
            self._has_read = self._has_read or not step.writes
            has_succeeded = step.is_done and not step.outcome.startswith(("raised", "error"))
            if step.writes and has_succeeded and not self.has_written and is_about_data(step):
                # SQLite counts the rows of a statement with RETURNING only as they are fetched.
                if not _NO_ROWS.match(step.outcome) or "RETURNING" in str(step.statements).upper():
                    self.has_written, self._unreached = True, None
                elif self._has_read and step.description.upper().startswith("UPDATE"):
                    self._idle_update = step

    @property
    def unreached(self) -> list[Unreached]:
        """The code that may write, and that no call has reached."""
        if self._unreached is None:
            self._unreached = unreached_writes(self.executed, in_handlers=not self.has_written)
        return self._unreached

    @property
    def idle_update(self) -> Step | None:
        """An UPDATE that has matched no row, if nothing else was written either."""
        return None if self.has_written else self._idle_update


def is_about_data(step: Step) -> bool:
    """Whether a step is more than the start or end of a transaction, or the enqueueing of a task."""
    if step.statements:
        return any(not target.name.startswith("palm_") for target in targets_of(step))
    return step.kind != "journal"
