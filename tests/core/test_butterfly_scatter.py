"""The node of a scatter-gather server's leader."""

from __future__ import annotations

from palm.core.delivery.parts import FanOut, item_at
from palm.core.effect import Invoke, Send
from palm.core.event import BatchReceived, ControlReceived, Deposed, Finished, InstanceDown
from palm.core.kinds import ScatterPolicy
from palm.core.message import (
    Direction,
    Over,
    Payload,
    Pull,
    Split,
    Status,
    TaskKind,
)
from palm.testing.harness import NS
from tests.core.butterfly_instance import LEADER, PLAIN, WORKER, ButterflyHarness
from tests.core.nodes import CLIENT, JOB, batch_of

MANY = Split(77, (0, 0), (b"a", b"b"))
FIRST_PART, SECOND_PART = (item_at(0, (FanOut(0, 77, index, 2),)) for index in (0, 1))


def answer_task(
    node: ButterflyHarness, task: TaskKind, *sequences: int, payloads: list[Payload], many: bool = False
) -> None:
    """The worker answers a task."""
    header = PLAIN.with_task(task, sequences[0]).with_direction(Direction.FROM_WORKER, 5)
    statuses: list[int] | None = [Status.MANY] * len(sequences) if many else None
    node.post(BatchReceived(WORKER, batch_of(*sequences, header=header, payloads=payloads, statuses=statuses)))


def tasks_sent(node: ButterflyHarness) -> list[tuple[int, list[int]]]:
    """Return the tasks that were sent to the worker."""
    return [(send.batch.header.task, send.batch.sequences) for send in node.of(Send) if send.peer == WORKER]


def leader_after_scatter(policy: ScatterPolicy = ScatterPolicy()) -> ButterflyHarness:
    """A leader with a worker that has scattered message 0."""
    node = ButterflyHarness(policy)
    node.elect(term=5)
    node.add_worker(credit=4)
    node.receive(0)
    answer_task(node, TaskKind.SCATTER, 0, payloads=[MANY], many=True)
    return node


def test_leader_assigns_scatter_parts_and_gather_to_workers():
    """It runs no user code, and the client gets the result of `gather`."""
    node = leader_after_scatter()
    answer_task(node, TaskKind.PART, SECOND_PART, payloads=[b"B"])
    answer_task(node, TaskKind.PART, FIRST_PART, payloads=[b"A"])
    answer_task(node, TaskKind.GATHER, 0, payloads=[b"AB"])
    assert tasks_sent(node) == [
        (TaskKind.SCATTER, [0]),
        (TaskKind.PART, [FIRST_PART, SECOND_PART]),
        (TaskKind.GATHER, [0]),
    ]
    assert node.of(Send)[2].batch.payloads == [(b"A", b"B")]
    assert [(item.sequence, item.payload) for item in node.sent_to(CLIENT)] == [(0, b"AB")]
    assert (node.invoked(), node.node.in_flight) == ([], 0)


def test_lone_leader_scatters_and_gathers_by_itself():
    """The tasks run one after another."""
    node = ButterflyHarness(ScatterPolicy())
    node.elect(term=5)
    node.receive(0)
    for outcome in (MANY, b"A", b"AB"):
        invoke = node.of(Invoke)[-1]
        many = isinstance(outcome, Split)
        items = invoke.batch.sequences
        statuses: list[int] | None = [Status.MANY] if many else None
        node.post(Finished(invoke.invoke_id, items, [outcome] * len(items), statuses))
    assert [invoke.batch.header.task for invoke in node.of(Invoke)] == [
        TaskKind.SCATTER,
        TaskKind.PART,
        TaskKind.GATHER,
    ]
    assert node.answers() == [(0, Status.OK)]


def test_part_of_a_lost_worker_is_reassigned():
    """The message is unaffected."""
    node = leader_after_scatter()
    node.advance(2)
    node.post(InstanceDown("one", WORKER))
    node.add_worker(credit=4)
    answer_task(node, TaskKind.PART, FIRST_PART, payloads=[b"A"])
    answer_task(node, TaskKind.PART, SECOND_PART, payloads=[b"B"])
    assert tasks_sent(node)[-1] == (TaskKind.GATHER, [0])


def test_resent_message_repeats_its_missing_parts():
    """Each goes to the worker that holds it."""
    node = leader_after_scatter()
    answer_task(node, TaskKind.PART, FIRST_PART, payloads=[b"A"])
    node.forget()
    for _ in range(10):
        node.advance(0.5)
        node.post(ControlReceived(WORKER, Pull(5, 4, 1)))
    node.receive(0)
    assert tasks_sent(node) == [(TaskKind.PART, [SECOND_PART])]


def test_late_part_times_out_and_its_result_is_dropped():
    """`gather` gets the other part."""
    node = leader_after_scatter(ScatterPolicy(partial="skip", part_deadline=NS))
    answer_task(node, TaskKind.PART, FIRST_PART, payloads=[b"A"])
    node.advance(0.9)
    assert tasks_sent(node)[-1][0] == TaskKind.PART
    node.advance(0.1)
    assert tasks_sent(node)[-1] == (TaskKind.GATHER, [0])
    stale = node.node.server.counters.stale
    answer_task(node, TaskKind.PART, SECOND_PART, payloads=[b"B"])
    answer_task(node, TaskKind.GATHER, 0, payloads=[b"A"])
    assert node.node.server.counters.stale == stale + 1
    assert node.answers() == [(0, Status.OK)]


def test_idle_worker_is_freed_of_parts_that_are_no_longer_needed():
    """Its own `Pull` shows that it does not have them."""
    node = leader_after_scatter(ScatterPolicy(partial="skip", part_deadline=NS))
    node.post(ControlReceived(WORKER, Pull(5, 1, 2)))
    answer_task(node, TaskKind.PART, FIRST_PART, payloads=[b"A"])
    node.advance(1)
    assert tasks_sent(node)[-1][0] == TaskKind.PART, "the worker has its one message"
    for _ in range(4):
        node.advance(0.5)
        node.post(ControlReceived(WORKER, Pull(5, 1, 0)))
    assert tasks_sent(node)[-1] == (TaskKind.GATHER, [0])


def test_leader_that_steps_down_forgets_half_finished_messages():
    """It rejects only those that had not started."""
    node = leader_after_scatter()
    node.post(ControlReceived(WORKER, Pull(5, credit=2, has=2)))  # the two parts leave it no room
    node.receive(1)
    node.forget()
    node.post(Deposed())
    assert node.answers() == [(1, Status.BUSY)]
    assert node.node.in_flight == 0
    node.elect(term=9)
    node.receive(0)
    assert node.node.in_flight == 1, "the message is accepted again"


def test_worker_deduplicates_each_task_separately():
    """It may have run the scatter, a part and the gather of one message."""
    node = ButterflyHarness()
    node.sibling(LEADER, "leader", 5)
    for task, item in ((TaskKind.SCATTER, 0), (TaskKind.PART, FIRST_PART), (TaskKind.GATHER, 0), (TaskKind.RUN, 0)):
        header = PLAIN.with_task(task, item).with_direction(Direction.TO_WORKER, 5)
        node.forget()
        node.post(BatchReceived(LEADER, batch_of(item, header=header)))
        node.run()
        node.post(BatchReceived(LEADER, batch_of(item, header=header)))
        assert node.invoked() == [item]
        assert [(send.batch.header.task, send.batch.sequences) for send in node.of(Send)] == [(task, [item])] * 2


def test_ended_job_leaves_no_open_messages():
    """This holds at every step."""
    node = leader_after_scatter()
    node.post(ControlReceived(CLIENT, Over(JOB.incarnation, JOB.number)))
    assert node.node.in_flight == 0 and node.node.describe_leftovers() == []
    assert node.node.leader_state is not None and node.node.leader_state.scatter is not None
    assert len(node.node.leader_state.scatter) == 0 and not node.node.leader_state.dispatch.has_waiting
