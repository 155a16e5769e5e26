"""Planted bugs in background tasks."""

from __future__ import annotations

from palm.lab.mutation import prepend
from palm.lab.planted import Planted

BUGS = (
    Planted(
        "tasks-of-a-dead-dispatcher-stay-running",
        "tasks.dispatch.claims:Claims.take_over",
        prepend("return 0"),
        "no dispatcher takes over the running tasks of one that has died",
        {"durable/tasks": "program"},
    ),
    Planted(
        "task-claimed-by-a-commit-without-a-reply",
        "tasks.dispatch.held_claims:HeldClaims.end_unknown",
        prepend("return"),
        "a dispatcher that got no reply to its commit never starts the tasks that the commit claimed",
        {"durable/tasks": "program"},
    ),
)
