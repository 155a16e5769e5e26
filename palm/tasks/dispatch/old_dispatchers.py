"""`OldDispatchers`, which refuses the dispatchers that are too old to share the journal with this one.

Such a dispatcher cannot be sent an error, so the refusal is logged. It gets no tasks from this one, but claims its own
until it is stopped. The journal's triggers keep it from those that it would run wrongly.
"""

from __future__ import annotations

import logging
from typing import Mapping

from palm.core.release import old_peer_refusal
from palm.journal.old_tasks import upgrade_claims
from palm.tasks.roster import Member
from palm.tasks.transaction import TaskTransaction

log = logging.getLogger("palm.server")


class OldDispatchers:
    """Call both methods in each heartbeat, one before the dead dispatchers are removed and the other afterwards."""

    def __init__(self) -> None:
        self._seen_at: dict[str, float] = {}
        """The last heartbeat of each old dispatcher in the roster."""
        self._refused: set[str] = set()
        self._may_have_claims = False

    def refuse(self, others: Mapping[str, Member]) -> None:
        """Log the refusal of each running one, once. A row is only stored data until it gets another heartbeat."""
        old = {id: other for id, other in others.items() if other.is_too_old}
        for id, other in old.items():
            if other.seen_at > self._seen_at.get(id, other.seen_at) and id not in self._refused:
                self._refused.add(id)
                log.error("%s", old_peer_refusal(f"the dispatcher {id} of {other.server}", other.release))
        self._seen_at = {id: other.seen_at for id, other in old.items()}
        self._may_have_claims |= bool(old)

    def upgrade_claims(self, tx: TaskTransaction) -> None:
        """Convert the claims that they have made since the journal was opened, so that they can be taken over."""
        if self._may_have_claims:
            self._may_have_claims = upgrade_claims(tx.raw, tx.dialect, tx.namespace) or bool(self._seen_at)
