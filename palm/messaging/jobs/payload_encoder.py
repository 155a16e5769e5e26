"""Turns the items of a job's iterable into payloads, on whichever thread reads it."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from palm.core.route import Stage
from palm.errors import PayloadTooLarge
from palm.messaging.jobs.retained_payloads import RetainedPayloads
from palm.messaging.payloads import encoded_payload
from palm.payloads.declared import StringForm


class PayloadEncoder:
    """Encodes the payloads for a job's first stage, checks their size, and keeps the originals in `retained`."""

    def __init__(self, stage: Stage, max_bytes: int, retained: RetainedPayloads) -> None:
        self.max_bytes = max_bytes
        self.form = StringForm.OTHER
        """How the stage takes strings. This is set before the first payload is read."""
        self._stage = stage
        self._retained = retained

    def encode_all(self, source: object) -> Iterator[bytes]:
        """Iterate over the source, and encode each item."""
        assert isinstance(source, Iterable), "AsyncClient supplies the feed for async sources"
        max_bytes, retained = self.max_bytes, self._retained
        for index, payload in enumerate(source):
            if type(payload) is not bytes or len(payload) > max_bytes:  # fast path: skip the call to `encode`
                payload = self.encode(index, payload)
            elif (by_sequence := retained.by_sequence) is not None:
                by_sequence[index] = payload
            yield payload

    def encode(self, index: int, payload: object) -> bytes:
        """Encode the payload with index `index`. Raises TypeError or PayloadTooLarge if it cannot be sent."""
        if (by_sequence := self._retained.by_sequence) is not None:
            by_sequence[index] = payload
        try:
            return encoded_payload(payload, self.max_bytes, "", self.form)
        except (TypeError, PayloadTooLarge) as error:  # naming every message in advance takes longer than encoding it
            error.args = (f"message {index} of the job to {self._stage}{error.args[0]}", *error.args[1:])
            raise
