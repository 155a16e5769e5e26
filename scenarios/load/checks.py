"""Custom checks of the load scenarios."""

from collections import Counter

from palm.sim.history import EntryKind, History

SECOND = 1_000_000_000


def _entries(history: History, kind: EntryKind, job: str):
    return [entry for entry in history.entries if entry.kind is kind and entry.job == job]


def _while_all_jobs_run(history: History) -> Counter:
    """Count the results of each job from the start of the last job until the end of the first."""
    results = [_entries(history, EntryKind.DELIVERED, job) for job in history.counts]
    start, end = max(entries[0].at for entries in results), min(entries[-1].at for entries in results)
    return Counter(entry.job for entries in results for entry in entries if start <= entry.at <= end)


def clients_get_equal_shares(history: History) -> None:
    counts = _while_all_jobs_run(history)
    assert 0.4 * counts.total() < counts["single"] < 0.6 * counts.total(), counts


def background_gets_a_tenth(history: History) -> None:
    counts = _while_all_jobs_run(history)
    assert 0.06 < counts["background"] / counts.total() < 0.15, counts


def at_most_50_calls_per_second(history: History) -> None:
    """Each of the three instances may make one call more at the edge of a second."""
    starts = [entry.at for entry in _entries(history, EntryKind.HANDLING, "main")]
    peak = max(sum(start <= at < start + SECOND for at in starts) for start in starts)
    assert peak <= 53, f"{peak} calls in one second"


def excess_calls_are_rejected_at_once(history: History) -> None:
    sent_at = {entry.sequence: entry.at for entry in _entries(history, EntryKind.SENT, "main")}
    waits = [entry.at - sent_at[entry.sequence] for entry in _entries(history, EntryKind.EXPIRED, "main")]
    at_once = sum(wait < SECOND // 10 for wait in waits)
    assert at_once > 0.8 * len(waits), f"only {at_once} of {len(waits)} calls were rejected at once"


def at_most_5_percent_fail(history: History) -> None:
    for job, ledger in history.counts.items():
        assert 0 < ledger.failed <= 0.05 * ledger.sent, f"{job}: {ledger.failed} of {ledger.sent} messages failed"


def draining_instance_starts_nothing(history: History) -> None:
    drained_at = history.active["drain"][0].start
    stopped = [entry.instance for entry in history.entries if entry.kind is EntryKind.STOPPED]
    assert stopped, "the instance never finished draining"
    runs = _entries(history, EntryKind.HANDLING, "main")
    late = [entry.sequence for entry in runs if entry.instance in stopped and entry.at > drained_at]
    assert not late, f"{stopped[0]} started messages {late} while it was draining"
