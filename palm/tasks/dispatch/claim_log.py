"""The lines that `palm.tasks` has at DEBUG: for each stage that a dispatcher starts, and each task that succeeds."""

from __future__ import annotations

import logging
from typing import Collection, Iterable

from palm.tasks.dispatch.outcomes import Claim, Finished, Outcome
from palm.tasks.names import task_name
from palm.tasks.task_log import TaskLog


def log_started(log: TaskLog, claims: Iterable[Claim]) -> None:
    if not log.is_enabled_for(logging.DEBUG):
        return
    for claim in claims:
        text = "task %r (%s) started after waiting %.3f s"
        log.write(logging.DEBUG, text, claim.id, _function_of(claim), _wait_s(claim), task=claim.id)


def log_succeeded(log: TaskLog, outcomes: Iterable[Outcome], not_done: Collection[int], now: float) -> None:
    """`not_done` has the row numbers of tasks that were cancelled or taken over before their results were stored."""
    if not log.is_enabled_for(logging.DEBUG):
        return
    for outcome in outcomes:
        claim = outcome.claim
        if isinstance(outcome, Finished) and outcome.is_final and claim.number not in not_done:
            text = "task %r (%s) succeeded in %.3f s, after waiting %.3f s"
            times = now - claim.claimed_at, _wait_s(claim)
            log.write(logging.DEBUG, text, claim.id, _function_of(claim), *times, task=claim.id)


def _function_of(claim: Claim) -> str:
    return task_name(claim.lane.queue.text, claim.payload) or str(claim.lane.target)


def _wait_s(claim: Claim) -> float:
    # The `at` of a task may lie before its enqueueing, and the client's clock may be ahead.
    return max(0.0, claim.claimed_at - max(claim.enqueued_at, claim.due_at or 0))
