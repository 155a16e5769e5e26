"""The results of a message that its caller gets while the function goes on."""

from __future__ import annotations

from typing import Any

from palm.client.result_buffer import Chunk, PartialResults
from palm.core.message import Early, Status
from palm.core.route import Route
from palm.errors import MessageFailed


class GivenResults:
    """Remembers what the caller was given. So each result comes once and in its place, whatever is lost or comes twice:
    the answer to the message has all of them."""

    def __init__(self) -> None:
        self._given: tuple[bytes, ...] = ()
        self._differs = False
        """The function runs again, and gives other results. Only the answer can tell which ones count."""

    def next(self, early: Early) -> Chunk | None:
        """Those of the results that come next; None if there are none."""
        known = len(self._given) - early.first
        if known < 0:
            return None  # those before them were lost
        self._differs |= self._given[early.first :][: len(early.results)] != early.results[:known]
        new = early.results[known:]
        if self._differs or not new:
            return None
        self._given += new
        return [early.sequence], [PartialResults(new)], [Status.MANY]

    def rest(self, answer: Chunk, route: Route) -> tuple[Chunk, MessageFailed | None]:
        """What the caller has not been given, and an error if that does not go on from what it was given."""
        sequences, payloads, statuses = answer
        if not self._given or statuses is not None and statuses[0] not in (Status.OK, Status.MANY):
            return answer, None
        [payload] = payloads
        results: Any = payload if isinstance(payload, tuple) else (payload,)
        count = len(self._given)
        if results[:count] == self._given:
            return (sequences, [results[count:]], [Status.MANY]), None
        error = MessageFailed(
            f"message to {' -> '.join(map(str, route))}: the function ran again and gave other results than those that "
            f"you have ({count}): drop these, and ask again (or have it give the same results each time)"
        )
        error.sequence = sequences[0]
        return (sequences, [()], [Status.MANY]), error
