"""`HeldClaims`, a dispatcher's own record of its claims, which each heartbeat compares with the journal's.

    state of a claim   recorded in           left when
    held               `ids`                 its outcome has been committed
    revoked            `ids`, `_revoked`     the same; a heartbeat found that its task is no longer running here
    unknown            only the journal      the next heartbeat ends it (`end_unknown`)

A claim enters or leaves `ids`, and an outcome leaves `outcomes`, only after the commit. If the commit fails, the
outcomes are stored again. That is harmless, because an outcome applies only to a claim that is still current.
"""

from __future__ import annotations

from collections import deque
from typing import Collection, Mapping

from palm.tasks.dispatch.claims import Claims
from palm.tasks.dispatch.outcomes import ClaimId, Failed, Outcome
from palm.tasks.transaction import TaskTransaction


class HeldClaims:
    """The claims that were handed to a runner, and whose end is not stored yet."""

    def __init__(self, claims: Claims) -> None:
        self.ids: set[ClaimId] = set()
        self.outcomes: list[Outcome] = []
        """The outcomes that have yet to be committed."""
        self._claims = claims
        self._revoked: set[ClaimId] = set()
        self._unconfirmed: deque[int] = deque(maxlen=64)
        """The serial numbers of the latest claims whose commit has failed, and may have succeeded nevertheless."""

    @property
    def current(self) -> set[ClaimId]:
        """The claims that have not been revoked."""
        return self.ids - self._revoked

    def on_stored(self) -> None:
        """Forget the outcomes, whose transaction has committed, and the claims that they have ended."""
        ended = set[ClaimId]()
        for outcome in self.outcomes:
            is_overdue = type(outcome) is Failed and outcome.is_running  # its claim lasts until the function returns
            if not is_overdue:
                ended.add(outcome.claim.claim_id)
        self.ids -= ended
        self._revoked -= ended
        self.outcomes = []

    def on_failed_commit(self) -> None:
        self._unconfirmed.append(self._claims.serial)

    def revoke(self, is_running: Mapping[ClaimId, bool]) -> set[ClaimId]:
        """Revoke the claims that the journal no longer lists as running here, and return the newly revoked ones."""
        revoked = {claim for claim in self.current if not is_running.get(claim)}
        self._revoked |= revoked
        return revoked

    def end_unknown(self, tx: TaskTransaction, claims: Collection[ClaimId]) -> None:
        """End claims that only the journal lists. If their commit got no reply, they have not started. Otherwise the
        journal has lost the commits that ended them, and they may have run.
        """
        unstarted = [(number, serial) for number, serial in claims if abs(serial) in self._unconfirmed]
        self._claims.undo(tx, unstarted)
        self._claims.abandon(tx, claims)  # counts a crash for those that are still running
