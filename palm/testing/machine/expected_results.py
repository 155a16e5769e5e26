"""Compares the results of a `PalmMachine`'s job with those that the user expects for its payloads."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any

from palm.core.application_errors import label_of
from palm.errors import ApplicationError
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


def check_nothing_is_missing(job: Sent, predictions: Sequence[Prediction], first_fault_ns: float) -> None:
    """Assert that each message with a prediction has an answer, unless it failed after a fault."""
    for index, ending in job.endings.items():
        if predictions[index] is None or isinstance(ending.error, ApplicationError):
            continue
        payload, wanted = job.payloads[index], _describe(predictions[index])
        if ending.error is None:
            assert ending.results, f"{payload!r} gave no result, not {wanted}"
        elif ending.at_ns < first_fault_ns:
            text = f"{payload!r} failed before any fault, instead of giving {wanted}: {ending.error}"
            raise AssertionError(text) from ending.error


def _describe(prediction: Prediction) -> str:
    return label_of(prediction) if isinstance(prediction, ApplicationError) else repr(prediction)
