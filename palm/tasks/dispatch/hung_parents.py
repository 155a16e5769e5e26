"""`HungParents`, which warns when a task with `when` waits for a function that may never return.

The wait itself must stay. A refund that started now could run before the charge that it is meant to undo.
"""

from __future__ import annotations

import logging
from typing import Collection

from palm.tasks.conditions import IS_UNDECIDED
from palm.tasks.dispatch.outcomes import Claim, ClaimId
from palm.tasks.transaction import TaskTransaction, unindexed

_FIRST_WAITING_CHILD = (
    "SELECT parent, MIN(id) FROM (SELECT parent, (SELECT id FROM palm_tasks WHERE number = task "
    f"AND {unindexed(IS_UNDECIDED)}) AS id FROM palm_task_parents WHERE parent {{numbers}} ORDER BY parent) "
    "AS children WHERE id IS NOT NULL GROUP BY parent"
)

log = logging.getLogger("palm.server")


class HungParents:
    """Warns once for each hung function that a task with `when` is waiting for."""

    def __init__(self) -> None:
        self._reported: set[ClaimId] = set()

    def report(self, tx: TaskTransaction, hung: Collection[Claim]) -> None:
        self._reported.intersection_update(claim.claim_id for claim in hung)
        unreported = {claim.number: claim for claim in hung if claim.claim_id not in self._reported}
        for number, child_id in tx.for_tasks(_FIRST_WAITING_CHILD, unreported):
            parent = unreported[number]
            self._reported.add(parent.claim_id)
            log.warning(
                "task %r has when= and waits for task %r, whose function hangs after its timeout: restart this worker, "
                "and run it with --workers, which replaces a hung worker, or give the function process=True",
                child_id,
                parent.id,
            )
