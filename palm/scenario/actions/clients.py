"""Scenario actions that inject faults into client programs and into the journal, the database that records the progress
of durable jobs.

Faults in client programs and in the journal can be injected only in the simulator.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from palm.scenario.actions.told import Told
from palm.scenario.forms import DURATION, NAME, FieldKey
from palm.scenario.primitives import Done
from palm.sim.journal import SimJournal
from palm.sim.portal import SimWorld


@dataclass(frozen=True, slots=True, kw_only=True)
class CrashClient:
    """Kills the process of a client program without warning. The program is then restarted, as a supervisor would
    do.
    """

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the client {} was killed")
    client: Annotated[str, FieldKey("client", NAME)]

    def make(self, client: SimWorld) -> Done:
        return Done.times(int(client.kill()))


@dataclass(frozen=True, slots=True, kw_only=True)
class FreezeClient:
    """Freezes the process of a client program, as SIGSTOP would, and resumes it later."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the client {} was frozen")
    client: Annotated[str, FieldKey("client", NAME)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, client: SimWorld) -> Done:
        if not client.is_up:
            return Done.times(0)
        client.program.freeze()
        return Done.times(1, (client.program.thaw,))


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalDown:
    """Crashes and restarts the journal, the database that records job progress. Open transactions roll back, and a
    commit in progress may succeed without the client being notified.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("{} was down", "transaction failed", "transactions failed")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, journal: SimJournal) -> Done:
        return _fail(journal, "outages")


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalFull:
    """Fills the disk of the database that records job progress, so that commits fail while reads still work."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the disk of {} was full", "commit failed", "commits failed")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, journal: SimJournal) -> Done:
        return _fail(journal, "full_disks")


def _fail(journal: SimJournal, counter: str) -> Done:
    before = journal.refusals
    at_end: list[int] = []

    def end() -> None:
        at_end.append(journal.refusals)
        setattr(journal, counter, getattr(journal, counter) - 1)

    setattr(journal, counter, getattr(journal, counter) + 1)
    return Done(lambda: (at_end[0] if at_end else journal.refusals) - before, (end,))
