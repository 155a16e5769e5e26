"""`Done` reports, and the heartbeats that correct a sender's count when reports or messages are lost."""

from __future__ import annotations

from copy import deepcopy

from hypothesis import given
from hypothesis import strategies as st

from palm.core.effect import Effect, SendControl
from palm.core.message import Done, Header, Peer, Pong
from palm.core.peers.link import Link
from palm.core.server.done_reports import REPORT_INTERVAL_NS, DoneCounter, DoneReporter
from tests.core.nodes import BEGIN, BOTH, CLIENT, JOB, OTHER_CLIENT, instance_of

HEADER = Header(JOB, BOTH, 0)
FLOW = HEADER.flow


class Pair:
    """A sender's link and an instance's `DoneReporter`. The test decides what arrives."""

    def __init__(self) -> None:
        self.is_backed_up = False
        self.reporter = DoneReporter(lambda header: self.is_backed_up)
        self.link = Link(instance_of("one", slots=(1, 1)), BEGIN)
        self.window = self.link.window(HEADER)
        self.held: list[DoneCounter] = []
        self.now = BEGIN
        self._pings = 0

    def send(self, count: int, *, arrives: bool = True) -> None:
        self.window.record_sent(count, self.now)
        if arrives:
            counter = self.reporter.record_arrivals(CLIENT, HEADER, count)
            counter.held += count
            self.held += [counter] * count

    def finish(self, count: int) -> list[Done]:
        for _ in range(count):
            counter = self.held.pop()
            counter.succeeded += 1
            self.reporter.record_finished(counter, 1)
        return self.reports()

    def reports(self) -> list[Done]:
        effects = self.reporter.due_reports(self.now)
        assert all(isinstance(effect, SendControl) and effect.peer == CLIENT for effect in effects)
        return [effect.control for effect in effects]

    def deliver(self, reports: list[Done]) -> None:
        for done in reports:
            self.link.on_done(done, self.now)

    def ping(self) -> Pong:
        self._pings += 1
        self.link.record_ping(self._pings, self.now)
        return Pong(number=self._pings, held=self.reporter.held_for(CLIENT))


def test_report_frees_the_window_only_when_messages_have_left() -> None:
    pair = Pair()
    pair.send(2)
    assert pair.reports() == []
    reports = pair.finish(1)
    assert reports == [Done(FLOW, 1, succeeded=1)]
    pair.deliver(reports)
    assert pair.window.in_flight == 1 and pair.window.health.has_succeeded


def test_message_that_is_not_held_is_reported_without_a_result() -> None:
    """A duplicate or a refused message frees the window, and says nothing about the function."""
    pair = Pair()
    pair.reporter.record_arrivals(CLIENT, HEADER, 3)
    assert pair.reports() == [Done(FLOW, 3)]


def test_reports_are_combined_unless_they_grow() -> None:
    pair = Pair()
    pair.send(10)
    assert [[done.messages for done in pair.finish(count)] for count in (2, 1, 1, 1, 1)] == [[2], [], [], [3], []]
    assert pair.reporter.deadline == BEGIN + REPORT_INTERVAL_NS
    pair.now += REPORT_INTERVAL_NS
    assert pair.reports() == [Done(FLOW, 1, succeeded=1)] and pair.reporter.deadline is None


def test_backpressure_withholds_reports_and_heartbeats_do_not_undo_it() -> None:
    pair = Pair()
    pair.send(2)
    pair.is_backed_up = True
    assert pair.finish(2) == []
    pair.link.on_pong(pair.ping())
    assert pair.window.in_flight == 2
    pair.is_backed_up = False
    assert pair.reports() == [Done(FLOW, 2, succeeded=2)]


def test_heartbeat_repairs_a_lost_report() -> None:
    pair = Pair()
    pair.send(2)
    assert pair.finish(1)
    pair.link.on_pong(pair.ping())
    assert pair.window.in_flight == 1


def test_messages_sent_after_the_ping_still_count() -> None:
    pair = Pair()
    pair.send(1, arrives=False)
    pong = pair.ping()
    pair.send(2)
    pair.link.on_pong(pong)
    assert pair.window.in_flight == 2


def test_duplicate_pong_is_not_counted_again() -> None:
    pair = Pair()
    pair.send(2)
    pong = pair.ping()
    pair.link.on_pong(pong)
    pair.deliver(pair.finish(2))
    pair.link.on_pong(pong)
    assert pair.window.in_flight == 0


def test_each_sender_is_told_only_about_its_own_messages() -> None:
    pair = Pair()
    pair.send(2)
    assert pair.reporter.held_for(CLIENT) == ((FLOW, 2),) and pair.reporter.held_for(OTHER_CLIENT) == ()
    pair.reporter.forget(CLIENT)
    assert pair.reporter.held_for(CLIENT) == ()


@given(st.lists(st.tuples(st.sampled_from(["send", "finish", "beat"]), st.integers(1, 4), st.booleans()), max_size=30))
def test_one_heartbeat_makes_the_count_exact_after_any_losses(steps: list[tuple[str, int, bool]]) -> None:
    pair = Pair()
    for action, count, arrives in steps:
        pair.now += REPORT_INTERVAL_NS
        if action == "send":
            pair.send(count, arrives=arrives)
        elif action == "finish":
            reports = pair.finish(min(count, len(pair.held)))
            pair.deliver(reports if arrives else [])
        else:
            pong = pair.ping()
            if arrives:
                pair.link.on_pong(pong)
        assert pair.window.in_flight >= len(pair.held)
    pair.link.on_pong(pair.ping())
    assert pair.window.in_flight == len(pair.held)


def test_delayed_reports_to_all_senders_share_one_timer() -> None:
    reporter = DoneReporter(lambda header: False)

    def finish(sender: Peer, after_ms: int) -> list[Effect]:
        reporter.record_arrivals(sender, HEADER, 1)
        return reporter.due_reports(BEGIN + after_ms * 1_000_000)

    reports = [SendControl(sender, Done(FLOW, 1, 0, 0)) for sender in (CLIENT, OTHER_CLIENT)]
    assert finish(CLIENT, 0) + finish(OTHER_CLIENT, 7) == reports
    assert finish(CLIENT, 8) + finish(OTHER_CLIENT, 9) == []
    assert reporter.deadline == BEGIN + REPORT_INTERVAL_NS
    assert reporter.due_reports(BEGIN + REPORT_INTERVAL_NS) == reports and reporter.deadline is None


@given(st.lists(st.tuples(st.integers(0, 3), st.booleans(), st.integers(0, REPORT_INTERVAL_NS)), max_size=12))
def test_shortcut_misses_no_report_that_is_due(steps: list[tuple[int, bool, int]]) -> None:
    """The fast path asks `has_due_reports` after each success, and the usual path handles the failures."""
    pair = Pair()
    pair.send(4)
    pair.finish(4)  # smaller reports are delayed from now on
    for arrivals, fails, wait_ns in steps:
        pair.now += wait_ns
        pair.send(max(arrivals, not pair.held))
        counter = pair.held.pop()
        counter.failed += fails
        pair.reporter.record_finished(counter, 1)
        is_asked = fails or pair.reporter.has_due_reports(counter, pair.now)
        assert is_asked or not deepcopy(pair.reporter).due_reports(pair.now)
        if is_asked:
            pair.reports()
