"""Custom checks for the scenarios about secure mode."""

from palm.sim.history import EntryKind, History

SECOND = 1_000_000_000


def cut_off_within_a_second(history: History) -> str:
    """Check that the job `revoked` ran before step `out` revoked its client, and not more than a second after."""
    (out,) = history.active["out"]
    ran = [entry.at for entry in history.entries if entry.kind is EntryKind.HANDLING and entry.job == "revoked"]
    late = [at for at in ran if at > out.start + SECOND]
    assert len(ran) > len(late), "the job ran no message before the revocation"
    return f"{len(late)} messages ran later than a second after their caller was revoked" if late else ""


def no_work_without_a_record(history: History) -> str:
    """Check that `count[0]` gets no work while it has no record.

    Step `lost` removes its record, and step `denied` prevents it from writing another. It must run messages before and
    after that period, but none during it, except in the first second.
    """
    (lost,), (denied,) = history.active["lost"], history.active["denied"]
    ran = [entry.at for entry in history.entries if entry.kind is EntryKind.HANDLING and entry.instance == "count[0]"]
    late = [at for at in ran if lost.start + SECOND < at < denied.end]
    assert ran and ran[0] < lost.start and ran[-1] > denied.end, "it ran nothing before, or nothing afterwards"
    return f"{len(late)} messages ran at an instance without a record" if late else ""


def all_switched_to_secure_mode(history: History) -> str:
    """Check that step `locked` finished and switched every instance to secure mode."""
    switched, total = history.touched["locked"], sum(history.sizes.values())
    return "" if switched == total else f"{switched} of {total} instances switched"
