"""A custom check for `many-jobs.yaml`."""

from palm.sim.history import EntryKind, History


def fewer_rejections_than_messages(history: History) -> str:
    """Check that clients slow down when rejected, so that there are fewer rejections than messages."""
    busy = sum(entry.kind is EntryKind.BUSY for entry in history.entries)
    sent = sum(ledger.sent for ledger in history.counts.values())
    return "" if busy < sent else f"{busy} rejections for {sent} messages"
