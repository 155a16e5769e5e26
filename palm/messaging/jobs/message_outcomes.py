"""`Outcome`, which tells how one message of a job ended, and the code that pairs results with their payloads."""

from collections import deque
from dataclasses import dataclass
from itertools import repeat
from typing import Any

from palm.core.pickling import pickled_by_public_name
from palm.errors import MessageFailed, PalmError, drop_tracebacks
from palm.messaging.jobs.result_buffer import Ending, ReducedIndexes, endings_of
from palm.messaging.jobs.runner import JobRunner
from palm.messaging.payloads import ResultDecoder


@pickled_by_public_name
@dataclass(slots=True)
class Outcome:
    """The record of how one message ended.

    Attributes:
        sequence: The message's index in its job, starting at 0. None for the result of a reduction or a window, which
            belongs to no single message.
        payload: The payload as you gave it. A named job returns bytes, strings and JSON data, so a dataclass comes
            back as a dict.
        results: The message's results: usually one, but any number for a generator. Empty if the message failed.
        error: The exception that describes the failure, or None.
        id: The value of `self.message.id`, for a message of a named job. For any other job, `id` is empty.
    """

    sequence: int | None
    payload: Any
    results: list[Any]
    error: PalmError | None
    id: str = ""


def decode_outcome(outcome: Outcome, decoder: ResultDecoder, stage: object) -> Outcome:
    """Decode an outcome's results in place. If a result does not have the expected type, the decoding error becomes the
    outcome's error.
    """
    try:
        outcome.results = [decoder.decode(outcome.sequence, result, stage) for result in outcome.results]
    except MessageFailed as error:
        outcome.results, outcome.error = [], error
    else:
        return outcome
    drop_tracebacks([outcome.error])
    return outcome


class OutcomeReader:
    """Consumes a running job's results message by message, on the caller's thread."""

    def __init__(self, job: JobRunner) -> None:
        job.claim_outcomes()
        self._job = job
        self._ready: deque[tuple[int | None, Ending]] = deque()

    def pop(self) -> Outcome | None:
        """Return the next outcome, in order if the job is ordered, or None if none is available yet."""
        job = self._job
        while not self._ready:
            if (chunk := job.pop_chunk()) is None:
                return None
            sequences = repeat(None) if isinstance(chunk[0], ReducedIndexes) else chunk[0]
            self._ready.extend(zip(sequences, endings_of(chunk, job.route), strict=False))
        if job.is_abandoned:
            return None
        sequence, ending = self._ready.popleft()
        job.count_message(ending)
        payload = None if sequence is None else job.payloads.pop(sequence)
        if isinstance(ending, PalmError):
            return Outcome(sequence, payload, [], ending)
        outcome = Outcome(sequence, payload, [ending] if isinstance(ending, bytes) else list(ending), None)
        if job.decoder is not None and decode_outcome(outcome, job.decoder, job.route[-1]).error is not None:
            job.counts.undecodable += 1
        return outcome
