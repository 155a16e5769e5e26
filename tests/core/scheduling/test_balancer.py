"""The balancer: choosing an instance, probing ejected ones, and recalling messages."""

from __future__ import annotations

import pytest

from palm.core.message import Peer, Recall
from palm.core.scheduling.balancer import STUCK_NS, Balancer
from palm.core.scheduling.send_window import TARGET_NS, SendWindow
from tests.core.nodes import BEGIN, HEADER
from tests.core.scheduling.windows import MS, finish, keep_full, window_to

REVIEW_AT = BEGIN + TARGET_NS


class Sender:
    """A balancer with one window for each letter of `names`."""

    def __init__(self, names: str, slots: int = 1) -> None:
        self.windows = {name: window_to(name, slots) for name in names}
        self.balancer = Balancer(lambda header: list(self.windows.values()))

    def __getitem__(self, name: str) -> SendWindow:
        return self.windows[name]

    def send(self, count: int = 1, now: int = BEGIN, avoid: str | None = None) -> str:
        """Send messages one by one. Returns their instances, with `.` for one that must wait."""
        names = ""
        for _ in range(count):
            chosen = self.balancer.choose(HEADER, list(self.windows.values()), now, avoid and Peer(avoid))
            if chosen is not None:
                chosen[0].record_sent(1, now)
            names += "." if chosen is None else chosen[0].destination.peer
        return names


def test_messages_spread_evenly_until_all_windows_are_full() -> None:
    assert Sender("abc").send(7) == "abcabc."


def test_sequential_messages_rotate_over_idle_instances() -> None:
    sender, names = Sender("abc"), ""
    for _ in range(6):
        names += sender.send()
        finish(sender[names[-1]], BEGIN)
    assert names == "abcabc"


def test_instance_that_is_blocked_by_another_sender_comes_last() -> None:
    sender = Sender("ab")
    sender["a"].destination.others_in_flight, sender["a"].destination.busy_ns = 1, TARGET_NS
    assert sender.send(3) == "bba"


def test_retry_waits_for_another_instance_unless_there_is_none() -> None:
    assert Sender("ab").send(3, avoid="a") == "bb."
    assert Sender("a").send(avoid="a") == "a"


def test_ejected_instance_gets_one_probe_and_returns_after_a_success() -> None:
    sender = Sender("ab")
    assert sender.send() == "a"
    finish(sender["a"], BEGIN, 0, 1)
    assert sender.send(3) == "bb."
    finish(sender["b"], REVIEW_AT)
    assert sender.send(3, REVIEW_AT) == "ab."
    finish(sender["a"], REVIEW_AT + MS)
    assert sender.send(2, REVIEW_AT + MS) == "aa"


@pytest.mark.parametrize("failing", ["a", "ab", "abc"])
def test_failures_enlarge_a_window_only_if_no_instance_does_better(failing: str) -> None:
    sender = Sender("abc")
    for now in range(BEGIN, BEGIN + 2 * TARGET_NS, MS):
        sender.send(3, now)
        for name, window in sender.windows.items():
            finish(window, now, *((0, 1) if name in failing else (1, 0)))
        sender.balancer.review(now)
    assert (sender["a"].limit > 50) == (failing == "abc")
    assert sender["c"].limit > 50


def test_retry_is_not_used_as_a_probe() -> None:
    sender = Sender("abc")
    sender["a"].record_finished(0, 1, BEGIN)
    sender.send()
    finish(sender["b"], BEGIN)
    assert sender.send(1, REVIEW_AT, avoid="c") == "b"
    assert sender.send(1, REVIEW_AT) == "a"


def test_sender_wakes_up_when_a_pause_ends() -> None:
    sender = Sender("a")
    sender["a"].record_rejection(BEGIN)
    assert sender.send() == "." and sender.balancer.deadline == sender["a"].paused_until < REVIEW_AT


def with_idle_instance() -> Sender:
    """Return a sender whose instance `a` has two messages, while `b` has finished its own."""
    sender = Sender("ab")
    assert sender.send(3) == "aba"
    finish(sender["b"], BEGIN + 50 * MS)
    return sender


def test_messages_behind_a_slow_one_are_recalled_for_an_idle_instance() -> None:
    sender = with_idle_instance()
    assert sender.balancer.review(REVIEW_AT - 1) == []
    assert sender.balancer.review(REVIEW_AT) == [("a", Recall(HEADER.flow, if_blocked=True))]


def test_nothing_is_recalled_for_an_instance_that_is_busy_with_other_senders() -> None:
    sender = with_idle_instance()
    sender["b"].destination.others_in_flight = 1
    assert sender.balancer.review(REVIEW_AT) == []


def test_messages_at_a_stuck_instance_are_recalled_even_for_a_busy_one() -> None:
    sender = with_idle_instance()
    sender["b"].destination.others_in_flight, sender["a"].destination.busy_ns = 1, STUCK_NS
    assert sender.balancer.review(REVIEW_AT) == [("a", Recall(HEADER.flow, if_blocked=True))]


def test_nothing_is_recalled_for_an_ejected_instance() -> None:
    sender = Sender("ab")
    sender.send(3)
    finish(sender["b"], BEGIN, 0, 1)
    assert sender.balancer.review(REVIEW_AT) == []


def test_nothing_is_recalled_over_a_congested_link_or_without_flow_control() -> None:
    congested, unpaced = with_idle_instance(), with_idle_instance()
    congested["a"].destination.is_slow, unpaced["a"].is_paced = True, False
    assert congested.balancer.review(REVIEW_AT) == unpaced.balancer.review(REVIEW_AT) == []


def test_excess_is_recalled_when_a_function_becomes_slow() -> None:
    sender = Sender("ab")
    sender.send()
    now = keep_full(sender["a"], MS, 500 * MS)
    assert sender.balancer.review(now + TARGET_NS) == [("a", Recall(HEADER.flow, keep=2))]


def test_excess_is_recalled_from_the_only_instance_if_it_stays_slow() -> None:
    sender = Sender("a")
    sender.send()
    now = keep_full(sender["a"], MS, 500 * MS)
    assert sender.balancer.review(now + TARGET_NS) == []
    assert sender.balancer.review(now + STUCK_NS) == [("a", Recall(HEADER.flow, keep=2))]


def test_reviews_slow_down_while_nothing_happens_and_stop_when_nothing_is_out() -> None:
    sender, now, intervals = Sender("a"), BEGIN, []
    sender.send()
    balancer = sender.balancer
    for _ in range(6):
        assert balancer.deadline is not None
        intervals.append((balancer.deadline - now) // MS)
        balancer.review(now := balancer.deadline)
    assert intervals == [100, 100, 200, 400, 500, 500]
    finish(sender["a"], now)
    balancer.review_soon(now)
    balancer.review(now + TARGET_NS)
    assert balancer.deadline is None
