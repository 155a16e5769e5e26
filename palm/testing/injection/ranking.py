"""Separates the user's effects from the steps at which a fault rarely shows anything new.

One `enqueue` is several statements, and a transaction may have many writes. If each got its faults in turn, a slow test
would spend its budget before the first commit or request had one.
"""

from __future__ import annotations

from palm.sim.places import is_lasting_write
from palm.sim.timeline.journal_operations import journal_operations
from palm.sim.timeline.model import CALL, STORE, Step, Timeline
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code.effects import REQUEST_KINDS, SQL_KINDS
from palm.testing.injection.plan import Point

_HIDDEN_DIRECTORY = "/.palm-"


class Ranking:
    """Judges the fault points of one finished run."""

    def __init__(self, timeline: Timeline) -> None:
        last_steps = (steps[-1] for steps in journal_operations(timeline.steps))
        self._users_commits = set(filter(_is_commit_or_request, last_steps))
        """The commits in the journal that the user's code has asked for, as with an `enqueue` outside a transaction."""

    def is_last(self, point: Point, step: Step) -> bool:
        """Whether a fault is tried only after all others."""
        if self._is_palms_own(step):
            return True
        # The transaction rolls back, as it does after a kill before its next statement.
        return _is_kill_after(point) and step.writes and step.is_uncommitted

    def is_essential(self, point: Point, step: Step) -> bool:
        """Whether a fault is a kill after the user's commit or request. Each such line should get one."""
        return _is_kill_after(point) and _is_commit_or_request(step) and not self._is_palms_own(step)

    def needs_kill(self, step: Step) -> bool:
        """Whether a step is a lasting write of the user's. Each place with one should get a kill."""
        return is_lasting_write(step) and not self._is_palms_own(step)

    def _is_palms_own(self, step: Step) -> bool:
        if step.is_journal:
            return step not in self._users_commits
        if step.source is not None or step.kind not in ("file", "http"):
            return False
        # A rename that publishes a file has one target that is not hidden.
        return all(_HIDDEN_DIRECTORY in f"/{target.name}" for target in targets_of(step))


def _is_kill_after(point: Point) -> bool:
    return point.fault == "kill" and point.phase == "after"


def _is_commit_or_request(step: Step) -> bool:
    """Unlike the lasting writes, these include the requests that only read, and no query."""
    if step.kind in SQL_KINDS or step.kind == "file":
        return step.writes and is_lasting_write(step)
    return step.kind in REQUEST_KINDS or step.kind in (CALL, STORE)
