"""Custom checks for `late-watch.yaml` and `outage-of-many.yaml`."""

from collections import Counter

from palm.sim.history import EntryKind, History


def led_again_while_news_was_late(history: History) -> str:
    """Check that a leader was elected while watch events were delayed, which shows that instances also poll."""
    (late,) = history.active["late"]
    (dead,) = history.active["die"]
    elected = [
        entry for entry in history.entries if entry.kind is EntryKind.ELECTED and dead.start < entry.at <= late.end
    ]
    return "" if elected else "no leader was elected until the watch events arrived"


def each_came_back_once(history: History) -> str:
    """Check that each instance registered again exactly once. Repeated registrations would overload the registry."""
    (gone,) = history.active["gone"]
    came = Counter(
        entry.instance for entry in history.entries if entry.kind is EntryKind.REGISTERED and entry.at > gone.start
    )
    wrong = [f"{name} registered {times} times" for name, times in came.items() if times != 1]
    return "; ".join(wrong[:3]) or ("" if len(came) == history.sizes["many"] else f"only {len(came)} came back")
