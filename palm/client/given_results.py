"""Deduplicates the partial results that `Client.stream` delivers while a function is still running."""

from __future__ import annotations

from typing import Any

from palm.client.result_buffer import Chunk, PartialResults
from palm.core.message import Early, Status
from palm.core.route import Route
from palm.errors import MessageFailed


class GivenResults:
    """Remembers which results of a streamed message the caller has received.

    The partial results that a server sends while its function runs can be lost or repeated, but the final reply
    contains all the results. By comparing each reply with the results delivered so far, this class gives the caller
    each result once and in order.
    """

    def __init__(self) -> None:
        self._given: tuple[bytes, ...] = ()
        self._differs = False
        """Whether a second execution of the function produced different results. If so, no more partial results are
        delivered until the final reply arrives.
        """

    def next(self, early: Early) -> Chunk | None:
        """Return the partial results in `early` that directly follow those already delivered to the caller, or None if
        there are none.
        """
        known = len(self._given) - early.first
        if known < 0:
            return None  # earlier results were lost
        self._differs |= self._given[early.first :][: len(early.results)] != early.results[:known]
        new = early.results[known:]
        if self._differs or not new:
            return None
        self._given += new
        return [early.sequence], [PartialResults(new)], [Status.MANY]

    def rest(self, answer: Chunk, route: Route) -> tuple[Chunk, MessageFailed | None]:
        """Return the results in the final answer that the caller has not received yet, and an error if the answer
        contradicts the results that were already delivered.
        """
        sequences, payloads, statuses = answer
        if not self._given or statuses is not None and statuses[0] not in (Status.OK, Status.MANY):
            return answer, None
        [payload] = payloads
        results: Any = payload if isinstance(payload, tuple) else (payload,)
        count = len(self._given)
        if results[:count] == self._given:
            return (sequences, [results[count:]], [Status.MANY]), None
        error = MessageFailed(
            f"message to {' -> '.join(map(str, route))}: the function ran again and its results differ from the "
            f"{count} already received: discard those and call it again (or make the function deterministic)"
        )
        error.sequence = sequences[0]
        return (sequences, [()], [Status.MANY]), error
