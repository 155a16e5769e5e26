"""A job's counts as its caller sees them, which outlast the job's state in the engine."""

from __future__ import annotations

from palm.core.ledger import Ledger
from palm.runtime.client.engine import ClientEngine


class JobCounts:
    """The latest counts that were read from the engine, and the failures that only the caller knows of."""

    def __init__(self) -> None:
        self.engine_ledger = Ledger()
        self.emitted = 0
        self.undecodable = 0
        """The number of messages that the engine has delivered, but with a result that does not fit `returns`."""

    @property
    def ledger(self) -> Ledger:
        """The engine's ledger, with the undecodable messages as failed, because that is what the caller has seen."""
        ledger = self.engine_ledger
        failed = min(self.undecodable, ledger.delivered)  # the others still count as in flight
        return ledger._replace(delivered=ledger.delivered - failed, failed=ledger.failed + failed)

    def refresh(self, engine: ClientEngine | None, number: int | None) -> None:
        """Read the counts of the job `number`. They stay as they are if it is not open yet, or not any more."""
        if engine is not None and number is not None:
            self.engine_ledger = engine.ledger(number) or self.engine_ledger
            self.emitted = max(self.emitted, engine.emitted(number))
