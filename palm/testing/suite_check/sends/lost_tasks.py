"""Explains a loss that comes from a kill between a commit and the enqueueing of a task.

An eager task's writes look like the caller's own, but one transaction around both would send it before the commit.
"""

from __future__ import annotations

from palm.sim.timeline.explain import location
from palm.testing.suite_check.replay.runs import Commits, Moments, ReplayRun
from palm.testing.suite_check.sends.model import Send, lines_of

_OUTBOX = (
    "Keep it after the commit, so that the worker finds the rows. To close the gap, save the pending work in a row of "
    "the same transaction, and let a periodic job enqueue whatever is still pending."
)
_IN_TRANSACTION = "Its queue is in the database, so enqueue it inside the transaction."
_OWN_WRITES = "Make the other writes that follow in the first transaction."


def advise_on_lost_task(killed: ReplayRun, serial: ReplayRun) -> str:
    """Return the advice if neither the killed attempt nor the next one has enqueued some task, and otherwise ""."""
    call, sent = serial.timeline.executions[0], {send.place for send in killed.sends}
    tasks = [send for send in serial.sends if send.call.is_task and send.outer is None and send.step.execution is call]
    lost = next((task for task in tasks if task.place not in sent), None)
    if lost is None:
        return ""
    line = lost.registered_at or next(reversed(lines_of(lost.step)), None)
    risk = (
        f"The task `{lost.call.name}` is never enqueued if the process dies between the commit and the enqueue, which "
        f"comes from {location(line) or 'a line of a library'}."
    )
    remedy = _IN_TRANSACTION if lost.call.follows_commit else _OUTBOX
    return f"{risk} {remedy} {_OWN_WRITES}" if _has_later_commit(killed, serial, tasks) else f"{risk} {remedy}"


def _has_later_commit(killed: ReplayRun, serial: ReplayRun, tasks: list[Send]) -> bool:
    """Whether the kill has also prevented a commit outside the eager tasks."""
    done = set(map(Moments().of, killed.statements(0)))
    moments, commits = Moments(), Commits()
    for step in serial.statements(0):
        is_later, is_commit = moments.of(step) not in done, commits.is_commit(step)
        if is_later and is_commit and not any(task.contains(step) for task in tasks):
            return True
    return False
