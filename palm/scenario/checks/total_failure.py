"""Notices a run in which every message failed. Its checks may all hold, although no function did its work."""

from __future__ import annotations

from collections import Counter

from palm.core.ledger import Ledger
from palm.sim.history import ENDS, EntryKind, History


def describe_total_failure(ledger: Ledger, history: History) -> str:
    """Return a warning with the most frequent cause if every message of a run failed, and otherwise ""."""
    if not ledger.sent or ledger.delivered or ledger.in_flight:
        return ""
    warning = f"every message failed ({ledger.sent} of {ledger.sent})"
    # The split of a shipped job is delivered even if all its rows have failed.
    failures = (entry for entry in history.entries if entry.kind in ENDS and entry.kind is not EntryKind.DELIVERED)
    causes = Counter(entry.detail or entry.kind.value for entry in failures)
    if not causes:  # the jobs of a scenario's programs have no entries
        return warning
    [(cause, _)] = causes.most_common(1)
    return f"{warning}; the most frequent cause: {cause}"
