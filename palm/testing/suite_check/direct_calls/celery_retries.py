"""Runs a Celery task as a worker would, and tells whether it has asked to be run again.

An eager task uses up its retries at once, and then raises its own exception or gives up. So only Celery's signals
show that a worker would have tried again later.
"""

from __future__ import annotations

from contextvars import ContextVar
from importlib import import_module
from typing import Any

from palm.errors import Retry
from palm.testing.suite_check.direct_calls.delivery import AFTER_RETRY

MAX_EAGER_RETRIES = 10
"""A task without `max_retries` would otherwise retry until the stack overflows."""

_RETRIED_IDS = ContextVar[list[str]]("palm.testing.retried_ids")
"""The id of the task behind each retry during this delivery. An eager subtask may retry too."""


def deliver(task: Any, options: dict[str, Any], /, *args: Any, **kwargs: Any) -> object:
    """Run the task with its handlers and retries. Raises Retry if it has asked for one, and has not returned since."""
    signals = import_module("celery.signals")
    signals.task_retry.connect(_on_retry)
    signals.task_success.connect(_on_success)
    retried_ids: list[str] = []
    _RETRIED_IDS.set(retried_ids)
    try:
        result = task.apply(args, kwargs, throw=False, **options)
        if result.failed():
            raise result.result
    except Exception as error:  # the task's own
        if options["task_id"] in retried_ids or _is_requeued(error):
            raise Retry from error
        # The test has chosen the last attempt. An earlier one would have been retried.
        if options["retries"] and isinstance(error, import_module("celery.exceptions").MaxRetriesExceededError):
            raise Retry from error
        raise
    if result.state == "RETRY" or _is_requeued(result.result):
        raise Retry from result.result
    return AFTER_RETRY if options["task_id"] in retried_ids else None


def _on_retry(request: Any, reason: Any, **details: object) -> None:
    retried_ids = _RETRIED_IDS.get([])
    retried_ids.append(request.id)
    if retried_ids.count(request.id) > MAX_EAGER_RETRIES:
        reason.sig = None  # the signature that `apply` would run next


def _on_success(sender: Any, result: object, **details: object) -> None:
    """Celery counts `return self.retry(throw=False)` as a success, but still runs the retry."""
    if isinstance(result, import_module("celery.exceptions").Retry):
        _on_retry(sender.request, result)


def _is_requeued(outcome: Any) -> bool:
    return isinstance(outcome, import_module("celery.exceptions").Reject) and bool(outcome.requeue)
