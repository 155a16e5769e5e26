"""Deduplicates the partial results that `Client.stream` delivers while a function is still running.

Partial results can be lost or repeated, but the final reply contains all the results. Comparing each reply with the
results delivered so far gives the caller each result once and in order.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from palm.core.message import Early, Peer, Status
from palm.core.route import Route
from palm.errors import MessageFailed
from palm.messaging.jobs.result_buffer import Chunk, PartialResults

NOBODY = Peer("")


class StreamedResults:
    """Remembers which results of a streamed message the caller has received.

    Several instances may run the message at once, and a function that samples gives each run other results. A frame
    does not name its run, so runs are told apart by their instances.
    """

    def __init__(self) -> None:
        self._delivered: list[bytes] = []
        self._agrees_until: dict[Peer, int] = {}
        """For each instance, the index after its latest result that was delivered, or equalled a delivered one."""
        self.followed = NOBODY
        """The instance whose run has supplied the latest delivered result."""
        self.has_gap = False
        """Whether results of the followed run were lost, so that its later ones cannot be delivered."""
        self.differing: set[Peer] = set()
        """The instances whose runs have contradicted the delivered results. Their partial results are ignored."""

    def filter_partial(self, early: Early, peer: Peer = NOBODY) -> Chunk | None:
        """Return the new partial results in the argument `early`, which the instance `peer` has sent. Returns None if
        the caller has already received all of them, or if they cannot be delivered as a direct continuation of the
        results delivered so far.
        """
        if peer in self.differing:
            return None
        overlap = len(self._delivered) - early.first
        if overlap < 0:  # earlier results were lost
            self.has_gap |= peer == self.followed
            return None
        agrees_until = self._agrees_until.get(peer, 0)
        if overlap == 0 and agrees_until < early.first:  # the results that would show a difference were lost
            return None
        repeated, new_results = early.results[:overlap], early.results[overlap:]
        if tuple(self._delivered[early.first : early.first + len(repeated)]) != repeated:
            self.differing.add(peer)
            return None
        self._agrees_until[peer] = max(agrees_until, early.first + len(early.results))
        if not new_results:
            return None
        self._delivered += new_results
        self.followed, self.has_gap = peer, False
        return [early.sequence], [PartialResults(new_results)], [Status.MANY]

    def filter_final(self, reply: Chunk, route: Route) -> tuple[Chunk, MessageFailed | None]:
        """Return the results in the final answer that the caller has not received yet, and an error if the answer
        contradicts the results that were already delivered.
        """
        sequences, payloads, statuses = reply
        if self.differing and statuses is not None and statuses[0] == Status.CANCELLED:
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
