"""Compares the results of a `PalmMachine`'s job with those that the user expects for its payloads."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from palm.core.application_errors import label_of
from palm.errors import ApplicationError, HandlerFailed
from palm.sim.timeline.model import Execution, Timeline
from palm.testing.machine.allowed_errors import AllowedErrors
from palm.testing.machine.tally import first_fault_ns
from palm.testing.rules import Sent

Prediction = bytes | ApplicationError | None


def check_answers(job: Sent, predictions: Sequence[Prediction]) -> int:
    """Assert that the job's application errors were expected. Returns how many of them had a prediction."""
    predicted = {index: answer for index, answer in job.answers.items() if predictions[index] is not None}
    for index, answer in predicted.items():
        wanted = _describe(predictions[index])
        assert label_of(answer) == wanted, f"{job.payloads[index]!r} gave {label_of(answer)}, not {wanted}"
    return len(predicted)


def check_totals(job: Sent, predictions: Sequence[Prediction], received: Sequence[bytes]) -> None:
    """Assert that each result was expected for some payload, if all payloads have a prediction."""
    if not any(prediction is None for prediction in predictions):
        surplus = Counter[Any](received) - Counter[Any](
            item for item in predictions if not isinstance(item, ApplicationError)
        )
        assert not surplus, f"{list(job.payloads)} gave {received}, not {list(predictions)}"


def is_unedited(job: Sent, received: Sequence[bytes]) -> bool:
    """Whether these are all of the job's results, as they arrived."""
    count = sum(len(ending.results) for ending in job.endings.values())
    return list(received) == job.drained and len(received) == count


def check_each_result(job: Sent, predictions: Sequence[Prediction]) -> None:
    """Assert that each result was expected for its own payload."""
    for index, ending in job.endings.items():
        if (prediction := predictions[index]) is not None:
            for result in ending.results:
                assert result == prediction, f"{job.payloads[index]!r} gave {result!r}, not {_describe(prediction)}"


def check_nothing_is_missing(job: Sent, predictions: Sequence[Prediction]) -> None:
    """Assert that each message with a prediction has a result, unless it has failed."""
    for index, ending in job.endings.items():
        if predictions[index] is not None and ending.error is None:
            assert ending.results, f"{job.payloads[index]!r} gave no result, not {_describe(predictions[index])}"


def check_errors(job: Sent, timeline: Timeline, allowed: AllowedErrors) -> None:
    """Assert that no message failed before the first fault, except with an application error or an allowed one."""
    __tracebackhide__ = True
    faults_began_ns = first_fault_ns(timeline)
    for index, (_, error, at_ns) in job.endings.items():
        if error is None or isinstance(error, ApplicationError) or at_ns >= faults_began_ns:
            continue
        if not allowed.allows(error, _failed_run(job, index, timeline)):
            raise AssertionError(
                f"{job.payloads[index]!r} failed before any fault: {error}\n"
                "If that is an answer, raise an ApplicationError. If it may happen, add its class to `may_raise`."
            ) from error


def _failed_run(job: Sent, index: int, timeline: Timeline) -> Execution | None:
    """Return the run whose exception has failed a message. That of a batch is listed under another message."""
    _, error, at_ns = job.endings[index]
    if not isinstance(error, HandlerFailed):
        return None
    function, message = f"{error.server}.{error.function}", (job.job_id, index)
    runs = [
        run
        for run in timeline.executions
        if run.function == function and run.error_types[:1] == (error.kind,) and (run.ended_ns or 0) <= at_ns
    ]
    return max(runs, key=lambda run: ((run.job, run.sequence) == message, run.ended_ns), default=None)


def _describe(prediction: Prediction) -> str:
    return label_of(prediction) if isinstance(prediction, ApplicationError) else repr(prediction)
