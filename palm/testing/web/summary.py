"""Finds the reasons why a web test may pass although the application is broken, for pytest's summary.

None of them is certain: a test may expect a 404, and a late write may be only a log. So they are notes, not warnings.
"""

from __future__ import annotations

from collections.abc import Iterator
from http import HTTPStatus

from palm.sim.timeline.explain import location
from palm.sim.timeline.model import Execution, Step
from palm.sim.timeline.targets import is_transaction_control
from palm.sim.user_code.effects import SQL_KINDS
from palm.testing.notes import Note
from palm.testing.web.after_response import MAX_WAIT_S
from palm.testing.web.pool import ProcessPool


def notes_on(pool: ProcessPool, *, has_faults: bool) -> Iterator[Note]:
    """Yield the notes on one application. `has_faults` says whether the test has injected faults of its own."""
    has_success = any(_has_succeeded(status, execution) for status, execution in pool.responses)
    if pool.responses and not has_success and not has_faults:
        statuses = ", ".join(map(str, sorted({status for status, _ in pool.responses})))
        yield Note(f"no request succeeded, even without faults: {pool.name} only answered with status {statuses}")
    if pool.is_realistic:
        for request in pool.sim.after_response.abandoned:
            text = f"a handler was still running {MAX_WAIT_S} s after the end of the test, so its end was not checked"
            yield Note(text, request)
        return
    for _, execution in pool.responses:
        if (write := _late_write(execution)) is not None:
            place = f" at {location(write.source)}" if write.source else ""
            text = (
                f"a request wrote after its response{place}, and only a test client waits for that: "
                "pass realistic=True to serve_web"
            )
            yield Note(text, execution.payload)
    if pool.responses and len(pool.sim.cluster.instances[pool.name]) > 1:
        yield Note(
            "requests took turns among the processes, which can hide a stale cache or a race in one process: "
            "with serve_web(realistic=True), explore also tries each on another process"
        )


def _has_succeeded(status: int, execution: Execution) -> bool:
    if status >= HTTPStatus.BAD_REQUEST:
        return False
    # A form that was accepted redirects, but so does a middleware that demands a login or HTTPS.
    return status < HTTPStatus.MULTIPLE_CHOICES or any(map(_changes_data, execution.steps))


def _late_write(execution: Execution) -> Step | None:
    # The client does not wait for a thread or task that outlives the call, so the test has seen its real timing.
    late = [step for step in execution.steps if step.is_after_response and not step.is_in_background]
    # A dependency may commit after every request, but that matters only if the transaction has changed something.
    has_open_changes = any(_changes_data(step) and step.is_uncommitted for step in execution.steps)
    for step in late:
        if _changes_data(step) or (has_open_changes and step.description.upper().startswith("COMMIT")):
            return step
    return None


def _changes_data(step: Step) -> bool:
    return step.writes and not (step.kind in SQL_KINDS and is_transaction_control(step))
