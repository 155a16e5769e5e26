"""`Handover`, with which one round trip stores the result of a task, passes on its key, and claims its successor."""

from __future__ import annotations

from typing import Sequence

from palm.tasks import blocking
from palm.tasks.dispatch.local_runner import Offer
from palm.tasks.dispatch.outcomes import Claim, Outcome
from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.notices import lane_tag
from palm.tasks.queries import Queries
from palm.tasks.transaction import TaskTransaction


class Handover:
    """The part of an exchange that passes on keys. The exchange must commit in its first round trip.

    Whatever it leaves out is done by the `Settler`, in transactions of its own.
    """

    def __init__(
        self, tx: TaskTransaction, lanes: ReadyLanes, outcomes: Sequence[Outcome], offers: Sequence[Offer]
    ) -> None:
        self._tx = tx
        self._lanes = lanes
        self._offered = {offer.lane for offer in offers}
        self._ended = [outcome.claim for outcome in outcomes if outcome.claim.key is not None]
        # The claims follow the namespace's lock, and only those of one lane are sure to fit in the same write.
        if len(self._ended) > blocking.MAX_PASSED_KEYS or len(self._offered) > 1:
            self._ended = []
        if self._ended:
            tx.reuse_plans()  # also those of the statements that store the outcomes
        self._passed = blocking.PassedKeys(set(), [])

    def pass_keys(self) -> Queries[None]:
        """Unblock the successors. This must come after storing the outcomes, and before claiming for the offers."""
        if not self._ended:
            return
        for claim in self._ended:
            if claim.lane in self._offered:  # its successor is usually a later task of the same lane
                self._lanes.on_ready(claim.number, lane_tag(*claim.lane))
        self._passed = yield from blocking.pass_keys(self._tx, [claim.number for claim in self._ended])

    def finish(self, to_settle: Sequence[int], claimed: Sequence[Claim]) -> list[int]:
        """Announce the successors that were not claimed. Returns those of `to_settle` that still need it."""
        started = {claim.number for claim in claimed}
        self._tx.notify_waiting([row for row in self._passed.unblocked if row[0] not in started])
        return [number for number in to_settle if number not in self._passed.settled]
