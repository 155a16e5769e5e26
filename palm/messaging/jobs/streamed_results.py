"""Deduplicates the partial results that `Client.stream` delivers while a function is still running."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from palm.core.message import Early, Status
from palm.core.route import Route
from palm.errors import MessageFailed
from palm.messaging.jobs.result_buffer import Chunk, PartialResults


class StreamedResults:
    """Remembers which results of a streamed message the caller has received.

    The partial results that a server sends while its function runs can be lost or repeated, but the final reply
    contains all the results. By comparing each reply with the results delivered so far, this class gives the caller
    each result once and in order.
    """

    def __init__(self) -> None:
        self._delivered: list[bytes] = []
        self.has_diverged = False
        """Whether a second execution of the function has produced different results. If so, no more partial results are
        delivered, and the message should be cancelled.
        """

    def filter_partial(self, early: Early) -> Chunk | None:
        """Return the new partial results in the argument `early`. Returns None if the caller has already received all
        of them, or if they cannot be delivered as a direct continuation of the results delivered so far.
        """
        overlap = len(self._delivered) - early.first
        if overlap < 0:
            return None  # earlier results were lost
        repeated, new_results = early.results[:overlap], early.results[overlap:]
        if tuple(self._delivered[early.first : early.first + len(repeated)]) != repeated:
            self.has_diverged = True
        if self.has_diverged or not new_results:
            return None
        self._delivered += new_results
        return [early.sequence], [PartialResults(new_results)], [Status.MANY]

    def filter_final(self, reply: Chunk, route: Route) -> tuple[Chunk, MessageFailed | None]:
        """Return the results in the final answer that the caller has not received yet, and an error if the answer
        contradicts the results that were already delivered.
        """
        sequences, payloads, statuses = reply
        if self.has_diverged and statuses is not None and statuses[0] == Status.CANCELLED:
            return self._fail(sequences, route)
        if not self._delivered or statuses is not None and statuses[0] not in (Status.OK, Status.MANY):
            return reply, None
        [payload] = payloads
        results: Any = payload if isinstance(payload, tuple) else (payload,)
        count = len(self._delivered)
        if results[:count] == tuple(self._delivered):
            return (sequences, [results[count:]], [Status.MANY]), None
        return self._fail(sequences, route)

    def _fail(self, sequences: Sequence[int], route: Route) -> tuple[Chunk, MessageFailed]:
        error = MessageFailed(
            f"message to {' -> '.join(map(str, route))}: the function ran again and its results differ from the "
            f"{len(self._delivered)} already received: discard those and call it again (or make the function "
            "deterministic)"
        )
        error.sequence, error.definite = sequences[0], False
        return (sequences, [()], [Status.MANY]), error
