"""Runs a task alone in its dispatcher's process when one more crash would dead-letter it.

A crash ends every task of the process, so only then does it show whose fault it is.
"""

from __future__ import annotations

import time
from math import inf
from typing import Callable, Collection

from palm.tasks.dispatch.claims import MAX_CRASHES, Claims
from palm.tasks.dispatch.outcomes import Claim, ClaimId
from palm.tasks.records import Lane
from palm.tasks.transaction import TaskTransaction

MAX_CLEARING_S = 15.0
"""How long to wait for the running tasks to end."""

MAX_ALONE_S = 45.0
"""How long other tasks then wait for the suspect, which may hang."""


class LastChance:
    """`runs_in_process` tells whether a lane's function runs in the dispatcher's own process."""

    def __init__(self, claims: Claims, runs_in_process: Callable[[Lane], bool]) -> None:
        self._claims = claims
        self._runs_in_process = runs_in_process
        self._waiting: Claim | None = None
        """The suspect whose claim was undone, because other tasks were running."""
        self._running: ClaimId | None = None
        self._until = -inf

    def allows(self, lane: Lane, held: Collection[ClaimId]) -> bool:
        """Whether a dispatcher that holds these claims may claim the lane's tasks."""
        if time.monotonic() >= self._until:
            return True
        if self._waiting is not None:
            return not held and lane == self._waiting.lane
        return self._running not in held

    def vet(self, tx: TaskTransaction, claimed: list[Claim], held: Collection[ClaimId]) -> list[Claim]:
        """Undo those of the new claims that must wait, and return the others."""
        waiting, self._waiting = self._waiting, None
        suspects = [
            claim for claim in claimed if claim.crashes >= MAX_CRASHES - 1 and self._runs_in_process(claim.lane)
        ]
        if not suspects:
            return claimed
        suspect = suspects[0]
        has_waited = waiting is not None and waiting.number == suspect.number
        if held and not has_waited:
            self._waiting, self._until, kept = suspect, time.monotonic() + MAX_CLEARING_S, []
        else:
            self._running, self._until, kept = suspect.claim_id, time.monotonic() + MAX_ALONE_S, [suspect]
        self._claims.undo(tx, [claim.claim_id for claim in claimed if claim not in kept])
        return kept
