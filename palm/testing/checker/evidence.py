"""`Evidence`: what the runs have shown about one function, and why that is not enough to call it checked."""

from __future__ import annotations

import re
from collections.abc import Iterable

from palm.sim.timeline.explain import location
from palm.sim.timeline.model import Step
from palm.sim.timeline.targets import targets_of
from palm.testing.checker.unreached import Executed, unreached_writes

_NO_ROWS = re.compile(r"0 rows|(UPDATE|DELETE|INSERT 0) 0\b")


class Evidence:
    """The code and the steps of one function's calls, including those of their tasks.

    Attributes:
        executed: The code that the calls have run, at any depth.
        gaps: The reasons, other than unreached code, why some of what the calls do cannot be checked.
    """

    def __init__(self) -> None:
        self.executed: Executed = {}
        self.gaps: list[str] = []
        self._has_read = self._has_written = False
        self._idle_update: Step | None = None

    def add_code(self, executed: Executed, *, is_own: bool) -> None:
        """Add the code of a run. Unless `is_own`, the run had other functions too, and adds only to known code."""
        for code, offsets in executed.items():
            if is_own or code in self.executed:
                self.executed.setdefault(code, set()).update(offsets)

    def add_steps(self, steps: Iterable[Step]) -> None:
        for step in steps:
            self._has_read = self._has_read or not step.writes
            has_succeeded = step.is_done and not step.outcome.startswith(("raised", "error"))
            if step.writes and has_succeeded and not self._has_written and _is_about_data(step):
                # SQLite counts the rows of a statement with RETURNING only as they are fetched.
                if not _NO_ROWS.match(step.outcome) or "RETURNING" in str(step.statements).upper():
                    self._has_written = True
                elif self._has_read and step.description.upper().startswith("UPDATE"):
                    self._idle_update = step

    def unreached(self, *, has_examples: bool) -> str:
        """Describe a write that no call has made, if there is one. An example that writes is the user's choice of
        the path to check.
        """
        if self._has_written and has_examples:
            return ""
        if lines := unreached_writes(self.executed, in_handlers=not self._has_written, only_evident=has_examples):
            return f"no call reached {location(lines[0])}"
        if self._idle_update is not None and not self._has_written:
            return f"no call changed a row at {location(self._idle_update.source)}"
        return ""


def _is_about_data(step: Step) -> bool:
    """Whether a step is more than the start or end of a transaction, or the enqueueing of a task."""
    if step.statements:
        return any(not target.name.startswith("palm_") for target in targets_of(step))
    return step.kind != "journal"
