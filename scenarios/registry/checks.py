"""Custom checks for `late-watch.yaml` and `outage-of-many.yaml`."""

from collections import Counter

from palm.sim.history import EntryKind, History


def leader_elected_while_watch_lagged(history: History) -> str:
    """Check that a leader was elected while watch events were delayed, which shows that instances also poll."""
    (late,) = history.active["late"]
    (dead,) = history.active["die"]
    elected = [
        entry for entry in history.entries if entry.kind is EntryKind.ELECTED and dead.start < entry.at <= late.end
    ]
    return "" if elected else "no leader was elected until the watch events arrived"


def each_registered_again_once(history: History) -> str:
    """Check that each instance registered again exactly once. Repeated registrations would overload the registry."""
    (gone,) = history.active["gone"]
    registrations = Counter(
        entry.instance for entry in history.entries if entry.kind is EntryKind.REGISTERED and entry.at > gone.start
    )
    wrong = [f"{name} registered {times} times" for name, times in registrations.items() if times != 1]
    return "; ".join(wrong[:3]) or (
        "" if len(registrations) == history.sizes["many"] else f"only {len(registrations)} registered again"
    )
