"""Scenario actions that inject faults into client programs and into the journal, the database that records the progress
of named jobs.

Faults in client programs and in the journal can be injected only in the simulator.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from palm.scenario.actions.report_text import ReportText
from palm.scenario.parsers import DURATION, NAME, FieldKey, one_of
from palm.scenario.primitives import ActionResult, count_from_now
from palm.sim.journal import SimJournal
from palm.sim.portal import SimWorld


@dataclass(frozen=True, slots=True, kw_only=True)
class CrashClient:
    """Kills the process of a client program without warning. The program is then restarted, as a supervisor would
    do.
    """

    report_text: ClassVar[ReportText] = ReportText("the client {} was killed")
    client: Annotated[str, FieldKey("client", NAME)]

    def perform(self, client: SimWorld) -> ActionResult:
        return ActionResult.with_count(int(client.kill()))


@dataclass(frozen=True, slots=True, kw_only=True)
class FreezeClient:
    """Freezes the process of a client program, as SIGSTOP would, and resumes it later."""

    report_text: ClassVar[ReportText] = ReportText("the client {} was frozen")
    client: Annotated[str, FieldKey("client", NAME)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, client: SimWorld) -> ActionResult:
        if not client.is_up:
            return ActionResult.with_count(0)
        client.program.freeze()
        return ActionResult.with_count(1, (client.program.thaw,))


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalDown:
    """Crashes and restarts the journal, the database that records job progress. Open transactions roll back, and a
    commit in progress may succeed without the client being notified.
    """

    report_text: ClassVar[ReportText] = ReportText("{} was down", "transaction failed", "transactions failed")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, journal: SimJournal) -> ActionResult:
        return _fail_journal(journal, "outages")


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalFull:
    """Fills the disk of the database that records job progress, so that commits fail while reads still work."""

    report_text: ClassVar[ReportText] = ReportText("the disk of {} was full", "commit failed", "commits failed")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, journal: SimJournal) -> ActionResult:
        return _fail_journal(journal, "full_disks")


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalLosesCommits:
    """Makes the journal lose its last commits, as in a failover to an asynchronous standby. Commits succeed during the
    time in the key `for`, and are all undone at its end.
    """

    report_text: ClassVar[ReportText] = ReportText("{} lost its last commits", "commit was lost", "commits were lost")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, journal: SimJournal) -> ActionResult:
        standby = journal.detach_standby()
        return ActionResult(lambda: standby.missed_commits, (lambda: journal.fail_over(standby),))


@dataclass(frozen=True, slots=True, kw_only=True)
class JournalStandbyDown:
    """Cuts off the journal's synchronous standby. Commits wait for it, and those that time out fail but stay visible.
    At the end the standby catches up, or with `then: promote` takes over without those commits.
    """

    report_text: ClassVar[ReportText] = ReportText("the standby of {} was down", "commit waited", "commits waited")
    for_ns: Annotated[int, FieldKey("for", DURATION)]
    then: Annotated[str, FieldKey("then", one_of("an ending", ["catch-up", "promote"]))] = "catch-up"

    def perform(self, journal: SimJournal) -> ActionResult:
        standby = journal.detach_standby(is_synchronous=True)
        end = journal.fail_over if self.then == "promote" else journal.reattach
        return ActionResult(lambda: len(standby.waiting), (lambda: end(standby),))


def _fail_journal(journal: SimJournal, counter: str) -> ActionResult:
    def add(change: int) -> None:
        setattr(journal, counter, getattr(journal, counter) + change)

    add(1)
    return ActionResult.until_ended(count_from_now(lambda: journal.refusals), lambda: add(-1))
