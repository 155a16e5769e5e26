"""When an instance tells its senders that their messages have finished."""

from __future__ import annotations

from palm.core.effect import SendControl
from palm.core.message import Done, Header, JobId, Peer
from palm.core.route import Stage
from palm.core.server.done_reports import REPORT_INTERVAL_NS, DoneReporter

A, B = Peer("a"), Peer("b")
HEADER = Header(JobId(Peer("client"), 1, 1), (Stage("one", "f"), Stage("two", "f")), 1)
MS = 1_000_000


def finish(reporter: DoneReporter, sender: Peer, now: int) -> list[object]:
    reporter.record_arrivals(sender, HEADER, 1)
    return list(reporter.due_reports(now))


def test_delayed_reports_of_all_senders_share_one_timer() -> None:
    reporter = DoneReporter(lambda header: False)
    reports = [SendControl(sender, Done(HEADER.flow, 1, 0, 0)) for sender in (A, B)]
    assert finish(reporter, A, 0) + finish(reporter, B, 7 * MS) == reports
    assert finish(reporter, A, 8 * MS) + finish(reporter, B, 9 * MS) == []
    assert reporter.deadline == REPORT_INTERVAL_NS

    assert reporter.due_reports(REPORT_INTERVAL_NS - 1) == []
    assert reporter.due_reports(REPORT_INTERVAL_NS) == reports and reporter.deadline is None
