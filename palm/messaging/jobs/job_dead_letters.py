"""Collects a job's dead letters from its outcomes."""

from __future__ import annotations

from collections import deque

from palm.core.effect import Deliver
from palm.core.route import RouteText
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore
from palm.messaging.message_errors import dead_letters_of, stage_inputs_of
from palm.runtime.client.engine import ClientEngine

MAX_DEAD_LETTERS = 1_000
"""The number of dead letters that a job keeps in memory."""


class JobDeadLetters:
    """Keeps the latest dead letters for `Job.dead_letters`, and saves all of them if the client has a store."""

    def __init__(self, route_text: RouteText, store: DeadLetterStore | None) -> None:
        self.latest: deque[DeadLetter] = deque(maxlen=MAX_DEAD_LETTERS)
        self._route_text = route_text
        self._store = store

    def collect(self, outcomes: Deliver, engine: ClientEngine | None, number: int | None, metadata: bytes) -> None:
        """Add the dead letters among the outcomes of the job `number`. `metadata` has the job's headers."""
        letters = dead_letters_of(outcomes.sequences, outcomes.payloads, outcomes.statuses, self._route_text)
        self.latest.extend(letters)
        if letters and self._store is not None and engine is not None and number is not None:
            inputs = stage_inputs_of(outcomes.sequences, outcomes.payloads)
            self._store.save(engine.node.peer, number, letters, lambda _: metadata, inputs)
