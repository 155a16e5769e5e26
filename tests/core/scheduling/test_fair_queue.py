"""The fair queue: turns among clients and jobs, priorities, and removal."""

from __future__ import annotations

from collections import Counter

from hypothesis import given
from hypothesis import strategies as st

from palm.core.message import Header, JobId, Peer
from palm.core.scheduling.fair_queue import MAX_SKIPPED_TURNS, FairQueue
from tests.core.nodes import FIRST


def header(client: str, job: int = 1, effective_priority: int = 0) -> Header:
    return Header(JobId(Peer(client), 1, job), FIRST, 0, effective_priority=effective_priority)


def filled(*headers: Header, each: int = 100) -> FairQueue[Header]:
    queue: FairQueue[Header] = FairQueue()
    for one in headers:
        queue.queue_for(one).extend([one] * each)
    return queue


def serve(queue: FairQueue[Header], turns: int, costs: dict[Header, float] | None = None) -> list[Header]:
    served = []
    for _ in range(turns):
        line = queue.next_queue()
        assert line is not None
        served.append(line.popleft())
        queue.record_served(served[-1], (costs or {}).get(served[-1], 1))
    return served


def test_clients_share_equally_and_then_their_jobs() -> None:
    first, second, other = header("a", 1), header("a", 2), header("b")
    assert Counter(serve(filled(first, second, other), 40)) == {first: 10, second: 10, other: 20}


def test_client_with_costly_messages_gets_fewer_turns() -> None:
    slow, fast = header("a"), header("b")
    turns = Counter(serve(filled(slow, fast, each=3000), 2020, {slow: 100}))
    assert 0.45 <= 100 * turns[slow] / (100 * turns[slow] + turns[fast]) <= 0.55


def test_new_client_gets_no_credit_for_the_time_before_it_joined() -> None:
    old, new = header("a"), header("b")
    queue = filled(old)
    serve(queue, 50)
    queue.queue_for(new).extend([new] * 100)
    assert 4 <= serve(queue, 10).count(new) <= 6


def test_waiting_behind_a_long_message_does_not_shut_out_a_newcomer() -> None:
    long, waiting, new = header("a"), header("b"), header("c")
    queue = filled(long, waiting)
    assert serve(queue, 1, {long: 1000}) == [long]
    queue.queue_for(new).extend([new] * 100)
    assert 4 <= serve(queue, 10).count(new) <= 6


def test_high_priority_goes_first_but_leaves_one_turn_in_ten() -> None:
    low, high = header("a", 1, effective_priority=-2), header("a", 2, effective_priority=1)
    assert serve(filled(low, high), 20) == 2 * ([high] * MAX_SKIPPED_TURNS + [low])


def test_middle_priority_does_not_starve_the_lowest() -> None:
    low, middle, high = (header("a", effective_priority, effective_priority) for effective_priority in range(3))
    counts = Counter(serve(filled(low, middle, high), 110))
    assert counts == {high: 90, middle: 10, low: 10}


def test_skipped_turns_are_forgotten_when_a_level_is_emptied() -> None:
    low, high = header("a", 1), header("a", 2, effective_priority=2)
    queue = filled(low, high)
    serve(queue, MAX_SKIPPED_TURNS)
    before = len(list(queue))
    queue.remove(lambda item: item == low)
    assert len(list(queue)) == before - 100
    serve(queue, 1)
    queue.queue_for(low).append(low)
    assert serve(queue, 1) == [high]


def test_charge_for_an_absent_job_is_ignored() -> None:
    queue = filled()
    queue.charge(header("a"), 5)
    assert not queue and list(queue) == []


HEADERS = st.builds(header, st.sampled_from("abc"), st.integers(1, 2), st.integers(-1, 1))


@given(st.lists(HEADERS | st.floats(0, 100), max_size=60))
def test_every_item_is_dequeued_once_and_in_fifo_order(steps: list[Header | float]) -> None:
    """A header adds an item, and a number serves one at that cost."""
    queue: FairQueue[tuple[Header, int]] = FairQueue()
    added, served = [], []
    for number, step in enumerate([*steps, *[1.0] * len(steps)]):
        if isinstance(step, Header):
            added.append((step, number))
            queue.queue_for(step).append(added[-1])
        elif (line := queue.next_queue()) is not None:
            served.append(line.popleft())
            queue.record_served(served[-1][0], step)

    def line_of(item: tuple[Header, int]) -> tuple[JobId, int]:
        return item[0].job, item[0].effective_priority

    assert sorted(served, key=line_of) == sorted(added, key=line_of) and not queue
