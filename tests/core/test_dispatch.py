"""How a leader assigns messages to workers, and which term is valid."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from palm.core.delivery.parts import FanOut, item_at
from palm.core.delivery.quarantine import CRASH_WINDOW_NS, MAX_DEATHS, MAX_ISOLATION_NS, MAX_SUSPECTS
from palm.core.message import Death, Header, JobId, Peer, TaskKind
from palm.core.parallel.assigner import Assigned
from palm.core.parallel.dispatch import Dispatch
from palm.core.parallel.unit_table import MAX_UNIT_MESSAGES
from palm.core.peers.terms import Leadership
from palm.core.route import parse_route
from palm.core.scheduling.send_window import TARGET_NS
from tests.core.nodes import FIRST as ROUTE
from tests.core.nodes import JOB, batch_of
from tests.support.examples import ALL
from tests.support.rare_states import reach

MS = 1_000_000
HEADER = Header(JOB, ROUTE, 0)
OTHER = Header(JobId(JOB.client, 7, 9), ROUTE, 0)
OTHER_FUNCTION = Header(JOB, parse_route("one.other"), 0)
PARTS = HEADER.with_task(TaskKind.PART, 0)
PARTS_OF_ONE = HEADER.with_task(TaskKind.PART, item_at(0, (FanOut(0, 1, 0, 2),)))
A, B = Peer("worker-a-00000000"), Peer("worker-b-00000000")


def assigned_to(given: list[Assigned], worker: Peer) -> list[int]:
    return [sequence for peer, unit in given if peer == worker for sequence in unit.messages.sequences]


def dispatch_with(**credits: int) -> Dispatch:
    dispatch = Dispatch()
    for name, credit in credits.items():
        dispatch.set_credit(A if name == "a" else B, credit)
    return dispatch


def test_worker_gets_no_more_than_its_credit():
    """The rest stays queued."""
    dispatch = dispatch_with(a=3, b=5)
    dispatch.table.add(1, batch_of(*range(20)), None)
    given, _ = dispatch.assign(0)
    assert (len(assigned_to(given, A)), len(assigned_to(given, B))) == (3, 5)
    assert dispatch.queued == 12


def test_few_messages_are_spread_over_the_workers():
    """Two idle workers get one message each."""
    dispatch = dispatch_with(a=10, b=10)
    dispatch.table.add(1, batch_of(0, 1), None)
    given, _ = dispatch.assign(0)
    assert sorted((assigned_to(given, A), assigned_to(given, B))) == [[0], [1]]


def test_silent_worker_keeps_its_messages_and_gets_no_more():
    """A worker that joins later gets the rest at once."""
    dispatch = dispatch_with(a=2)
    dispatch.table.add(1, batch_of(0, 1, 2, 3), None)
    dispatch.assign(0)
    dispatch.workers[A].paused = True
    dispatch.set_credit(B, 2)
    given, _ = dispatch.assign(1)
    assert assigned_to(given, A) == []
    assert assigned_to(given, B) == [2, 3]
    assert dispatch.workers[A].unfinished == 2


def test_messages_of_a_drained_worker_are_reassigned_together():
    """They are not suspects."""
    dispatch = dispatch_with(a=4)
    dispatch.table.add(1, batch_of(0, 1, 2), None)
    dispatch.assign(0)
    dispatch.remove_worker(A, died=False)
    dispatch.set_credit(B, 4)
    given, _ = dispatch.assign(1)
    assert assigned_to(given, B) == [0, 1, 2]


def died_with(dispatch: Dispatch, *sequences: int, times: int) -> None:
    """Have `times` workers die while holding exactly these messages."""
    dispatch.table.add(1, batch_of(*sequences), None)
    for number in range(times):
        worker = Peer(f"worker-{number}-0000000000")
        dispatch.set_credit(worker, 100)
        for now in (0, TARGET_NS):  # at first, a new worker gets only a few
            dispatch.assign(now)
        dispatch.remove_worker(worker, died=True)


def test_suspects_with_one_death_are_assigned_in_groups():
    """The next group follows when these end or outlast the crash window."""
    dispatch = dispatch_with()
    died_with(dispatch, *range(3 * MAX_SUSPECTS), times=1)
    dispatch.set_credit(B, 100)
    assert assigned_to(dispatch.assign(1)[0], B) == [*range(MAX_SUSPECTS)]
    assert dispatch.has_waiting
    assert dispatch.assign(2)[0] == []
    dispatch.on_answered(B, HEADER, [0, 1])
    assert assigned_to(dispatch.assign(3)[0], B) == [MAX_SUSPECTS, MAX_SUSPECTS + 1]
    assert assigned_to(dispatch.assign(3 + CRASH_WINDOW_NS)[0], B) == [*range(MAX_SUSPECTS + 2, 2 * MAX_SUSPECTS + 2)]


def test_suspect_with_two_deaths_runs_alone():
    """Other messages wait for a moment, and other suspects until it ends."""
    dispatch = dispatch_with()
    died_with(dispatch, 0, 1, times=2)
    dispatch.table.add(2, batch_of(10), None)
    dispatch.set_credit(B, 8)
    assert assigned_to(dispatch.assign(1)[0], B) == [0]
    assert dispatch.assign(2)[0] == []
    assert assigned_to(dispatch.assign(1 + CRASH_WINDOW_NS)[0], B) == [10]
    assert dispatch.has_waiting, "the leader assigns only while has_waiting is true"
    assert dispatch.on_answered(B, HEADER, [0, 10]) == [(1, [0]), (2, range(1, 2))]
    assert assigned_to(dispatch.assign(2 + CRASH_WINDOW_NS)[0], B) == [1]


def test_isolation_of_a_suspect_has_a_time_limit():
    """It may be waiting for another suspect, and there may be only one worker."""
    dispatch = dispatch_with()
    died_with(dispatch, 0, 1, times=2)
    dispatch.set_credit(B, 8)
    assert assigned_to(dispatch.assign(1)[0], B) == [0]
    assert assigned_to(dispatch.assign(MAX_ISOLATION_NS)[0], B) == []
    assert assigned_to(dispatch.assign(1 + MAX_ISOLATION_NS)[0], B) == [1]


def test_other_workers_keep_running_ordinary_messages():
    """So a poison message takes as few messages with it as possible."""
    dispatch = dispatch_with()
    died_with(dispatch, 0, 1, times=1)
    dispatch.set_credit(A, 8)
    dispatch.set_credit(B, 8)
    dispatch.table.add(2, batch_of(10, 11), None)
    given, _ = dispatch.assign(1)
    assert (assigned_to(given, A), assigned_to(given, B)) == ([0, 1], [10, 11])
    dispatch.table.add(3, batch_of(*range(20, 26)), None)
    assert assigned_to(dispatch.assign(3)[0], A) == []
    dispatch.table.add(4, batch_of(30, 31), None)
    assert assigned_to(dispatch.assign(1 + CRASH_WINDOW_NS)[0], A) == [30, 31]


def test_idle_workers_run_suspects_too():
    dispatch = dispatch_with()
    died_with(dispatch, *range(3 * MAX_SUSPECTS), times=1)
    dispatch.set_credit(A, 100)
    dispatch.set_credit(B, 100)
    given, _ = dispatch.assign(1)
    assert (assigned_to(given, A), assigned_to(given, B)) == (
        [*range(MAX_SUSPECTS)],
        [*range(MAX_SUSPECTS, 2 * MAX_SUSPECTS)],
    )


def suspect(dispatch: Dispatch, sequence: int, *, deaths: int) -> None:
    """Add a message that arrives with recorded deaths."""
    batch = batch_of(sequence)
    batch.deaths = tuple(Death(ROUTE[0].server, Peer(name * 16)) for name in "xy"[:deaths])
    dispatch.table.add(9, batch, None)


def test_suspect_waits_for_recently_assigned_messages():
    """An isolated suspect waits longer for other suspects."""
    dispatch = dispatch_with(b=8)
    dispatch.table.add(1, batch_of(10), None)
    assert assigned_to(dispatch.assign(9 * CRASH_WINDOW_NS)[0], B) == [10]
    suspect(dispatch, 0, deaths=2)
    assert assigned_to(dispatch.assign(10 * CRASH_WINDOW_NS - 1)[0], B) == []
    assert assigned_to(dispatch.assign(10 * CRASH_WINDOW_NS)[0], B) == [0]
    for first, second in ((1, 2), (2, 1)):
        dispatch = dispatch_with(b=8)
        suspect(dispatch, 0, deaths=first)
        assert assigned_to(dispatch.assign(1)[0], B) == [0]
        suspect(dispatch, 1, deaths=second)
        assert assigned_to(dispatch.assign(2 * CRASH_WINDOW_NS)[0], B) == []
        assert assigned_to(dispatch.assign(1 + MAX_ISOLATION_NS)[0], B) == [1]


def test_only_worker_alternates_between_suspects_and_other_messages():
    """Otherwise many suspects would block everything else."""
    dispatch = dispatch_with(b=8)
    suspect(dispatch, 0, deaths=2)
    suspect(dispatch, 1, deaths=2)
    assert assigned_to(dispatch.assign(1)[0], B) == [0]
    dispatch.table.add(1, batch_of(10), None)
    dispatch.on_answered(B, HEADER, [0])
    assert assigned_to(dispatch.assign(2)[0], B) == [10]
    dispatch.on_answered(B, HEADER, [10])
    dispatch.table.add(1, batch_of(11), None)
    assert assigned_to(dispatch.assign(3)[0], B) == [1]


def test_concurrent_function_leaves_room_for_another_that_it_waits_for():
    """A worker that is full of one function still gets the other."""
    dispatch = Dispatch(is_concurrent=True)
    other = Header(JOB, parse_route("one.other"), 0)
    dispatch.set_credit(A, 4)
    for messages, given in ((range(2), [0, 1]), (range(2, 10), [2, 3])):
        dispatch.table.add(1, batch_of(*messages), None)
        assert assigned_to(dispatch.assign(0)[0], A) == given
    dispatch.table.add(2, batch_of(20, 21, header=other), None)
    assert assigned_to(dispatch.assign(1)[0], A) == [20, 21]


def test_message_is_dead_lettered_after_three_deaths_with_their_names():
    """The messages that were with it at first survive."""
    dispatch = dispatch_with(a=2)
    dispatch.table.add(1, batch_of(0, 1), None)
    dispatch.assign(0)
    dispatch.remove_worker(A, died=True)
    deaths = [A]
    for number in range(1, MAX_DEATHS):
        worker = Peer(f"worker-{number}-0000000000")
        deaths.append(worker)
        dispatch.set_credit(worker, 4)
        if assigned_to(dispatch.assign(number)[0], worker) == [1]:
            dispatch.on_answered(worker, HEADER, [1])
            assert assigned_to(dispatch.assign(number)[0], worker) == [0]
        lost = dispatch.remove_worker(worker, died=True)
    ((ended, names),) = lost.dead_lettered
    assert (ended.sequences, names) == ([0], deaths)


def test_at_most_once_message_of_a_lost_worker_is_not_reassigned():
    """Its outcome is reported as unknown."""
    dispatch = dispatch_with(a=2)
    header = Header(JOB, ROUTE, 0, at_most_once=True)
    dispatch.table.add(1, batch_of(0, 1, header=header), None)
    dispatch.assign(0)
    lost = dispatch.remove_worker(A, died=True)
    assert [ended.sequences for ended in lost.unknown_fate] == [[0, 1]]
    dispatch.set_credit(B, 2)
    assert dispatch.assign(1) == ([], [])


def test_least_loaded_worker_is_served_first():
    dispatch = dispatch_with(a=4, b=4)
    dispatch.workers[B].paused = True
    dispatch.table.add(1, batch_of(0), None)
    dispatch.assign(0)
    dispatch.workers[B].paused = False
    dispatch.table.add(1, batch_of(1), None)
    assert assigned_to(dispatch.assign(1)[0], B) == [1]


def test_large_batch_is_split_into_several_units():
    dispatch = dispatch_with(a=2 * MAX_UNIT_MESSAGES)
    dispatch.table.add(0, batch_of(MAX_UNIT_MESSAGES + 9), None)
    dispatch.assign(0)  # at first, a new worker gets only a few
    dispatch.table.add(1, batch_of(*range(MAX_UNIT_MESSAGES + 9)), None)
    assert [len(unit.messages.sequences) for _, unit in dispatch.assign(TARGET_NS)[0]] == [MAX_UNIT_MESSAGES, 9]


def test_resent_message_is_repeated_to_the_same_worker():
    """This does not apply if it is queued, at-most-once or only just assigned."""
    dispatch = dispatch_with(a=1)
    dispatch.table.add(1, batch_of(0, 1), None)
    dispatch.assign(5)
    assert dispatch.assignments_to_resend(HEADER, [0, 1, 2], cutoff=5) == []
    assert assigned_to(dispatch.assignments_to_resend(HEADER, [0, 1, 2], cutoff=6), A) == [0]
    once = replace(OTHER, at_most_once=True)
    assert dispatch.assignments_to_resend(once, [0], cutoff=6) == []
    dispatch.on_answered(A, HEADER, [0])
    dispatch.table.add(2, batch_of(1, header=once), None)
    dispatch.drop(HEADER.job)
    assert assigned_to(dispatch.assign(6)[0], A) == [1] and dispatch.assignments_to_resend(once, [1], cutoff=9) == []


def test_dropping_a_job_removes_only_its_messages():
    """`drop_queued` removes only the unassigned ones."""
    for dropped, left in (("drop", set()), ("drop_queued", {0})):
        dispatch = dispatch_with(a=1)
        dispatch.table.add(1, batch_of(0, 1), None)
        dispatch.assign(0)
        dispatch.table.add(2, batch_of(5, header=OTHER), None)
        gone = getattr(dispatch, dropped)(HEADER.job)
        assert {one for ended in gone for one in ended.sequences} == {0, 1} - left
        assert (
            dispatch.assigned_elsewhere(HEADER.job, own_peer=B) == left
            and dispatch.assigned_elsewhere(HEADER.job, own_peer=A) == set()
        )
        assert dispatch.assigned_elsewhere(OTHER.job, own_peer=B) == set() and dispatch.queued == 1
        getattr(dispatch, dropped)()
        assert dispatch.queued == 0


def test_answers_free_the_worker_and_are_grouped_by_invoke_id():
    """No state remains, including recorded deaths."""
    dispatch = dispatch_with(a=4)
    assert (
        not dispatch.has_waiting
        and dispatch.remove_worker(B, died=True) == ([], [], [])
        and dispatch.on_answered(A, HEADER, [0]) == []
    )
    dispatch.table.add(1, batch_of(0, 1), None)
    dispatch.table.add(2, batch_of(2), None)
    assert dispatch.has_waiting
    dispatch.assign(0)
    assert len(dispatch.remove_worker(A, died=True).blamed) == 3 and dispatch.has_waiting
    dispatch.set_credit(B, 4)
    dispatch.assign(1)
    assert dispatch.on_answered(B, HEADER, [2, 0]) == [(2, [0]), (1, [1])]
    dispatch.assign(2 * CRASH_WINDOW_NS)
    assert dispatch.on_answered(B, HEADER, [1]) == [(1, [0])]
    assert dispatch.table.unit_of == {} and dispatch.table.suspects.deaths == {}
    dispatch.table.add(3, batch_of(3, 4), None)
    dispatch.assign(2 * CRASH_WINDOW_NS)
    assert dispatch.remove_worker(B, died=False) == ([], [], []), "a graceful exit makes no message a suspect"
    dispatch.set_credit(A, 4)
    dispatch.assign(2 * CRASH_WINDOW_NS)
    assert dispatch.on_answered(A, HEADER, [3, 4]) == [(3, [0, 1])]


def test_credit_limits_all_functions_together():
    dispatch = dispatch_with(a=2)
    dispatch.table.add(1, batch_of(0), None)
    dispatch.assign(0)
    dispatch.table.add(2, batch_of(10, 11, header=OTHER_FUNCTION), None)
    assert assigned_to(dispatch.assign(0)[0], A) == [10]


def test_message_with_reported_deaths_is_a_suspect_from_the_start():
    """This does not apply to the parts of such a message."""
    for header, given in ((HEADER, [0]), (PARTS, [0, 1, 2])):
        dispatch = dispatch_with(a=4)
        batch = batch_of(0, header=header)
        batch.deaths = tuple(Death(ROUTE[0].server, Peer(name * 16)) for name in "xy")
        dispatch.table.add(1, batch, None)
        dispatch.table.add(2, batch_of(1, 2, header=header), None)
        assert assigned_to(dispatch.assign(CRASH_WINDOW_NS)[0], A) == given


def test_bounced_messages_are_requeued():
    """They keep their order and are not suspects. A bounced repeat stays with the worker."""
    dispatch = dispatch_with(a=2)
    dispatch.table.add(1, batch_of(0, 1), None)
    dispatch.assign(5)
    dispatch.on_undelivered(A, HEADER, [0, 1], cutoff=6)
    assert not dispatch.has_waiting and dispatch.workers[A].unfinished == 2
    dispatch.on_undelivered(A, HEADER, [0, 1], cutoff=5)
    assert dispatch.remove_worker(A, died=True) == ([], [], [])
    dispatch.set_credit(B, 2)
    assert assigned_to(dispatch.assign(6)[0], B) == [0, 1]


def test_answer_from_a_previous_worker_is_ignored():
    """Only the current worker's answer counts."""
    dispatch = dispatch_with(a=1)
    dispatch.table.add(1, batch_of(0), None)
    dispatch.assign(0)
    dispatch.remove_worker(A, died=True)
    dispatch.set_credit(B, 1)
    dispatch.assign(1)
    dispatch.set_credit(A, 1)
    assert dispatch.on_answered(A, HEADER, [0]) == []
    assert dispatch.on_answered(B, HEADER, [0]) == [(1, [0])]


def test_message_that_expired_in_the_queue_is_not_assigned():
    """It is reported as expired."""
    dispatch = dispatch_with(a=1)
    dispatch.table.add(1, batch_of(0), 5)
    given, expired = dispatch.assign(5)
    assert given == [] and [ended.sequences for ended in expired] == [[0]]
    assert not dispatch.has_waiting


def test_slow_function_after_a_fast_one_starts_with_a_small_window():
    dispatch = Dispatch({"f": 1, "slow": 1})
    dispatch.set_credit(A, 50)
    dispatch.table.add(1, batch_of(*range(100)), None)
    sizes = []
    while dispatch.queued:
        given = assigned_to(dispatch.assign(0)[0], A)
        dispatch.on_answered(A, HEADER, given)
        sizes.append(len(given))
    assert sizes == [2, 9, 37, 50, 2]
    dispatch.table.add(2, batch_of(*range(100), header=Header(JOB, parse_route("one.slow"), 0)), None)
    assert assigned_to(dispatch.assign(1)[0], A) == [0, 1]
    dispatch.set_credit(B, 50)
    assert assigned_to(dispatch.assign(1)[0], B) == [2, 3]


def test_duplicate_return_of_an_at_most_once_message_is_ignored():
    """The message has been sent to that worker again since, and may be running there."""
    dispatch, once = dispatch_with(a=1), replace(HEADER, at_most_once=True)
    dispatch.table.add(1, batch_of(0, header=once), None)
    dispatch.assign(0)
    dispatch.on_handed_back(A, once, 0, 1, None, 0)
    [(_, again)] = dispatch.assign(100 * MS)[0]
    dispatch.on_handed_back(A, once, 0, 1, None, 100 * MS)
    assert again.messages.attempts == [2] and not dispatch.has_waiting


class DispatchMachine(RuleBasedStateMachine):
    """Workers join, pull, answer, drain and die, and clients cancel. Every message must end exactly once, and no worker
    may exceed its credit.
    """

    def __init__(self) -> None:
        super().__init__()
        self.dispatch = Dispatch()
        self.next = self.restarts = 0
        self.open: set[int] = set()
        self.has: dict[Peer, set[int]] = {}
        self.limit: dict[Peer, int] = {}
        self.deaths: dict[int, int] = {}
        self.cancelled: set[int] = set()

    @rule(count=st.integers(1, 20))
    def add(self, count: int) -> None:
        sequences = range(self.next, self.next + count)
        self.next += count
        self.open.update(sequences)
        self.dispatch.table.add(self.next, batch_of(*sequences), None)
        self.assign()

    @rule(number=st.integers(0, 3), credit=st.integers(0, 12))
    def ask(self, number: int, credit: int) -> None:
        worker = Peer(f"worker-{number}-0000000000")
        self.has.setdefault(worker, set())
        self.dispatch.set_credit(worker, credit)
        self.limit[worker] = credit
        self.assign()

    def assign(self) -> None:
        given, expired = self.dispatch.assign(0)
        assert expired == []
        for worker, unit in given:
            assert not any(set(unit.messages.sequences) & has for has in self.has.values()), (
                "a message is assigned to only one worker"
            )
            self.has[worker].update(unit.messages.sequences)
            assert len(self.has[worker]) <= self.limit[worker]
        for has in self.has.values():
            if any(self.deaths.get(sequence, 0) > 1 for sequence in has - self.cancelled):
                reach("a message with two crashes runs")
                assert len(has) == 1, "a message with two crashes runs alone"

    @precondition(lambda self: any(self.has.values()))
    @rule(data=st.data())
    def answer(self, data: st.DataObject) -> None:
        worker = data.draw(st.sampled_from([one for one, has in self.has.items() if has]))
        self.answer_from(
            worker, data.draw(st.lists(st.sampled_from(sorted(self.has[worker])), min_size=1, unique=True))
        )

    def answer_from(self, worker: Peer, some: list[int]) -> None:
        groups = self.dispatch.on_answered(worker, HEADER, some)
        assert sum(len(indices) for _, indices in groups) == len(set(some) - self.cancelled)
        if set(some) & self.cancelled:
            reach("a cancelled message is answered")
        self.has[worker].difference_update(some)
        self.open.difference_update(some)
        self.assign()

    @precondition(lambda self: self.has)
    @rule(data=st.data(), died=st.booleans())
    def lose(self, data: st.DataObject, died: bool) -> None:
        self.remove(data.draw(st.sampled_from(sorted(self.has))), died=died)

    def remove(self, worker: Peer, *, died: bool) -> None:
        had = self.has.pop(worker)
        lost = self.dispatch.remove_worker(worker, died=died)
        self.open -= had & self.cancelled
        had -= self.cancelled
        given_up = {sequence for ended, _ in lost.dead_lettered for sequence in ended.sequences}
        for sequence in had if died else ():
            self.deaths[sequence] = self.deaths.get(sequence, 0) + 1
        assert given_up == {sequence for sequence in had if died and self.deaths[sequence] >= MAX_DEATHS}
        if given_up:
            reach("a message is dead-lettered")
        self.open -= given_up
        self.assign()

    @precondition(lambda self: any(self.has.values()))
    @rule(data=st.data(), times=st.integers(1, MAX_DEATHS))
    def crash_and_restart(self, data: st.DataObject, times: int) -> None:
        """Crash workers in a row, as a poison message does. Independent losses rarely hit one message three times."""
        for _ in range(times):
            if busy := sorted(worker for worker, has in self.has.items() if has):
                self.remove(data.draw(st.sampled_from(busy)), died=True)
                self.restarts += 1
                self.ask(3 + self.restarts, credit=2)

    @precondition(lambda self: self.open)
    @rule(data=st.data(), is_too_late=st.booleans())
    def cancel(self, data: st.DataObject, is_too_late: bool) -> None:
        """Cancel messages. Queued ones end, and assigned ones count against their worker until it answers."""
        some = data.draw(st.sets(st.sampled_from(sorted(self.open)), min_size=1))
        ended, workers = self.dispatch.cancel(HEADER.job, some)
        assert sorted(one for each in ended for one in each.sequences) == sorted(some - self.cancelled)
        with_workers = {one for has in self.has.values() for one in has}
        assert set(workers) == {worker for worker, has in self.has.items() if has & (some - self.cancelled)}
        self.cancelled |= some & with_workers
        self.open -= some - with_workers
        self.assign()
        if is_too_late:  # independent answers rarely hit a cancelled message
            for worker in workers:
                self.answer_from(worker, sorted(self.has[worker]))

    @invariant()
    def every_open_message_is_tracked(self) -> None:
        rows = {sequence for row in self.dispatch.table.unit_of.values() for sequence in row}
        assert rows == self.open

    @invariant()
    def worker_counts_match_the_model(self) -> None:
        for one, has in self.has.items():
            worker = self.dispatch.workers[one]
            assert worker.unfinished == len(has) == sum(one.in_flight for one in worker.destination.windows.values())

    @invariant()
    def no_message_waits_while_all_workers_are_idle(self) -> None:
        if self.dispatch.has_waiting and any(self.limit[one] for one in self.has):
            assert any(self.has.values())

    def teardown(self) -> None:
        """Check that one healthy worker can finish all open messages."""
        worker = Peer("worker-last-0000000000")
        for one in list(self.has):
            self.limit[one] = 0
            self.dispatch.set_credit(one, 0)
            self.dispatch.remove_worker(one, died=False)
            self.open -= self.has[one] & self.cancelled
        self.has = {worker: set()}
        self.limit[worker] = 5
        self.dispatch.set_credit(worker, 5)
        for _ in range(10_000):
            self.assign()
            if not self.has[worker]:
                break
            some = sorted(self.has[worker])
            self.dispatch.on_answered(worker, HEADER, some)
            self.has[worker].clear()
            self.open.difference_update(some)
        assert not self.open


TestDispatchMachine = DispatchMachine.TestCase
TestDispatchMachine.pytestmark = [
    pytest.mark.reaches(
        "a message with two crashes runs", "a cancelled message is answered", "a message is dead-lettered"
    )
]
TestDispatchMachine.settings = settings(max_examples=200 if ALL else 30, stateful_step_count=40, deadline=None)


# -- parts ------------------------------------------------------------------------------------------------------------


def test_started_messages_go_before_new_ones():
    """Gathers come first, then parts, then new messages."""
    dispatch = dispatch_with(a=1)
    dispatch.table.add(1, batch_of(0, 1, header=HEADER.with_task(TaskKind.SCATTER, 0)), None)
    dispatch.table.add(2, batch_of(10, 11, header=PARTS), None)
    dispatch.table.add(3, batch_of(20, header=HEADER.with_task(TaskKind.GATHER, 0)), None)
    order = []
    for _ in range(5):
        ((_, unit),) = dispatch.assign(0)[0]
        order += unit.messages.sequences
        dispatch.on_answered(A, unit.header, unit.messages.sequences)
    assert order == [20, 10, 11, 0, 1]


def test_only_unstarted_messages_are_returned():
    """Queued parts belong to a message that has started."""
    dispatch = Dispatch()
    dispatch.table.add(1, batch_of(0, header=HEADER.with_task(TaskKind.SCATTER, 0)), None)
    dispatch.table.add(2, batch_of(10, header=PARTS), None)
    assert [ended.sequences for ended in dispatch.drop_queued()] == [[0]]
    assert dispatch.queued == 1


def test_cancelling_a_message_cancels_its_parts():
    """Other messages are unaffected."""
    dispatch = Dispatch()
    dispatch.table.add(
        1, batch_of(*(item_at(sequence, (FanOut(0, 1, 0, 2),)) for sequence in (0, 1)), header=PARTS_OF_ONE), None
    )
    [[_, _, gone, *_]], workers = dispatch.cancel(JOB, {0})
    assert [int(one) for one in gone] == [0] and workers == [] and dispatch.queued == 1


def test_withdrawn_part_is_not_assigned():
    dispatch = Dispatch()
    dispatch.table.add(1, batch_of(0, 1, header=PARTS), None)
    dispatch.withdraw(PARTS, [0, 1])
    dispatch.set_credit(A, 5)
    assert dispatch.assign(0) == ([], []) and dispatch.queued == 0


def test_withdrawn_part_counts_against_its_worker_until_it_is_answered():
    """So a hung worker does not get more and more."""
    dispatch = dispatch_with(a=1)
    dispatch.table.add(1, batch_of(0, header=PARTS), None)
    dispatch.assign(0)
    dispatch.withdraw(PARTS, [0])
    dispatch.table.add(1, batch_of(1, header=PARTS), None)
    assert dispatch.assign(1)[0] == []
    assert dispatch.on_answered(A, PARTS, [0]) == []
    assert assigned_to(dispatch.assign(2)[0], A) == [1]


@pytest.mark.parametrize("died", [True, False])
def test_withdrawn_part_is_not_reassigned_when_its_worker_is_lost(died: bool):
    dispatch = dispatch_with(a=1)
    dispatch.table.add(1, batch_of(0, header=PARTS), None)
    dispatch.assign(0)
    dispatch.withdraw(PARTS, [0])
    assert dispatch.remove_worker(A, died=died) == ([], [], [])
    dispatch.set_credit(B, 1)
    assert dispatch.assign(1)[0] == [] and dispatch.table.unit_of == {}


def test_withdrawn_part_that_never_reached_its_worker_is_dropped():
    """Either it bounced, or the worker reports being idle."""
    dispatch = dispatch_with(a=2)
    dispatch.table.add(1, batch_of(0, 1, header=PARTS), None)
    dispatch.assign(100)
    dispatch.withdraw(PARTS, [0, 1])
    dispatch.on_undelivered(A, PARTS, [0])
    assert dispatch.workers[A].unfinished == 1
    dispatch.drop_obsolete(A, cutoff=100)
    assert dispatch.workers[A].unfinished == 1, "the part may still be in transit"
    dispatch.drop_obsolete(A, cutoff=101)
    assert dispatch.workers[A].unfinished == 0 and dispatch.table.unit_of == {}


def test_bounced_repeat_stays_with_its_worker():
    """The first copy may have crashed the worker, which then counts as a death."""
    dispatch = dispatch_with(a=1, b=1)
    dispatch.table.add(1, batch_of(0), None)
    dispatch.assign(0)
    [[worker, _]] = dispatch.assignments_to_resend(HEADER, [0], cutoff=1)
    dispatch.on_undelivered(worker, HEADER, [0], cutoff=1)
    assert dispatch.assign(1)[0] == []
    assert dispatch.remove_worker(worker, died=True).blamed == [(HEADER.job, 0)]
    [[other, _]] = dispatch.assign(2)[0]
    assert other != worker


def test_deaths_under_an_earlier_leader_count():
    """After two earlier deaths, the next worker to die is the third."""
    dispatch = dispatch_with(a=1, b=1)
    batch = batch_of(0)
    earlier = [Peer("x" * 16), Peer("y" * 16)]
    batch.deaths = (*(Death(ROUTE[0].server, one) for one in earlier), Death("elsewhere", Peer("z" * 16)))
    dispatch.table.add(1, batch, None)
    assert dispatch.has_waiting
    [[worker, _]] = dispatch.assign(0)[0]
    [[ended, deaths]] = dispatch.remove_worker(worker, died=True).dead_lettered
    assert ended.sequences == [0] and deaths == [*earlier, worker]
    dispatch.table.record_deaths(HEADER, [0], batch.deaths)
    assert dispatch.table.unit_of == {} and dispatch.table.suspects.deaths == {}, (
        "a dead-lettered message is not tracked again"
    )


# -- terms ------------------------------------------------------------------------------------------------------------


def test_leadership_ends_at_its_expiry_or_with_a_later_term():
    """An older term is ignored."""
    leadership = Leadership()
    assert leadership.renew(5, 100, 0)
    assert leadership.is_valid(99) and not leadership.is_valid(100)
    assert not leadership.observe_term(4)
    assert leadership.observe_term(6)
    assert not leadership.is_valid(50)
    assert not leadership.renew(5, 200, 60)


def test_expired_election_result_does_not_grant_leadership():
    """The process was paused between its request and the reply."""
    leadership = Leadership()
    assert not leadership.renew(5, 100, 100)
    assert not leadership.is_valid(101)


def test_answers_in_order_need_no_entry_for_each_message():
    """This holds again after an answer out of order, which indexes only the messages that exist at that time."""
    dispatch = dispatch_with(a=100)
    dispatch.table.add(1, batch_of(*range(10)), None)
    dispatch.assign(0)
    assert dispatch.on_answered(A, HEADER, [0, 1, 2]) == [(1, range(3))] and not dispatch.table._unit_of
    assert dispatch.on_answered(B, HEADER, [3, 4]) == []
    assert dispatch.on_answered(A, HEADER, [3, 5, 2, 4]) == [(1, [0, 1, 3])]
    dispatch.table.add(2, batch_of(*range(10, 20)), None)
    dispatch.assign(0)
    assert dispatch.on_answered(A, HEADER, range(6, 15)) == [(1, [0, 1, 2, 3]), (2, range(4, 9))]
    assert not dispatch.table._unit_of and dispatch.workers[A].unfinished == 5
    assert list(dispatch.table.unit_of[HEADER]) == list(range(15, 20))


def test_idle_worker_is_sent_its_unanswered_messages_again_at_growing_intervals():
    dispatch = dispatch_with(a=10)
    dispatch.table.add(1, batch_of(0, 1, 2), None)
    dispatch.table.add(2, batch_of(7, header=replace(OTHER, at_most_once=True)), None)
    dispatch.assign(100)
    dispatch.on_answered(A, HEADER, [1])
    repeated = {now: assigned_to(dispatch.assignments_to_repeat(A, now - 15, now), A) for now in range(110, 200, 10)}
    assert {now: again for now, again in repeated.items() if again} == {120: [0, 2], 140: [0, 2], 180: [0, 2]}


@pytest.mark.parametrize(("count", "shares"), [(100, [50, 50]), (1_000, [0, 1_000])])
def test_only_many_fast_messages_go_to_one_worker_together(count, shares):
    dispatch = Dispatch({HEADER.target.function: 1})
    for worker in (A, B):
        window = dispatch.set_credit(worker, 4_096).window(HEADER, 1, is_concurrent=False)
        window.record_finished(10_000, 0, 0)
    dispatch.table.add(1, batch_of(*range(count)), None)
    given, _ = dispatch.assign(0)
    assert sorted(len(assigned_to(given, worker)) for worker in (A, B)) == shares


def test_map_reduce_gets_recalled_messages_in_their_order():
    """A worker can add a message to its table only right after the one before it."""
    second = 1_000_000_000
    dispatch = Dispatch(max_span_ns=15 * second)
    dispatch.set_credit(A, 100)
    dispatch.table.add(1, batch_of(*range(10)), None)
    assert assigned_to(dispatch.assign(second)[0], A) == [0], "the first span measures a message"
    dispatch.on_answered(A, HEADER, [0], now=2 * second)
    assert assigned_to(dispatch.assign(2 * second)[0], A) == list(range(1, 10))
    for sequence in range(3, 10):
        dispatch.on_handed_back(A, HEADER, sequence, None, None, 3 * second)
    dispatch.on_answered(A, HEADER, [1, 2], now=4 * second)
    assert assigned_to(dispatch.assign(4 * second)[0], A) == list(range(3, 10))
