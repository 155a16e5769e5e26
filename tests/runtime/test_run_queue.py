"""The size of the groups that a run queue passes to a plain function, when every thread switch is slow."""

from __future__ import annotations

import pytest

from palm.core.effect import Invoke
from palm.runtime.run_queue import QUANTUM_NS, AcceptedBatch, CostEstimate, RunQueue
from palm.runtime.user_code.declarations.capacity import Capacity
from tests.core.nodes import batch_of


def settled_group_size(run_ns: int, switch_ns: int) -> int:
    queue = RunQueue(Capacity(calls=1, batch=0, rate=0, is_plain=True), in_order=False)
    accepted = AcceptedBatch(Invoke(0, batch_of(0), None), "f", queue, CostEstimate(), 0, 1 << 30)
    now = busy_ns = 0
    for _ in range(20):
        count = queue.startable_count(accepted, now)
        queue.start(accepted, count, count, now)
        now, busy_ns = now + switch_ns + count * run_ns, busy_ns + count * run_ns
        queue.finish(accepted, count, count, now, busy_ns, is_only_job=False)
    return count


@pytest.mark.parametrize(
    ("run_ns", "switch_ns", "size"),
    [(5_000, 0, 2_000), (5_000, 3 * QUANTUM_NS, 200), (2 * QUANTUM_NS, 0, 1), (2 * QUANTUM_NS, 3 * QUANTUM_NS, 1)],
)
def test_slow_thread_switches_do_not_make_a_fast_function_look_slow(run_ns, switch_ns, size) -> None:
    assert settled_group_size(run_ns, switch_ns) == pytest.approx(size, rel=0.02)


@pytest.mark.parametrize(("per_quantum", "finished_before_refill"), [(100, 50), (2, 1)])
def test_short_messages_are_refilled_half_a_quantum_at_a_time(per_quantum, finished_before_refill) -> None:
    queue = RunQueue(Capacity(calls=1, batch=0, rate=0, is_plain=True), in_order=False)
    accepted = AcceptedBatch(Invoke(0, batch_of(0), None), "f", queue, CostEstimate(), 0, 1 << 30)
    accepted.cost.per_message_ns = QUANTUM_NS / per_quantum
    queue.start(accepted, per_quantum, per_quantum, 0)
    for _ in range(finished_before_refill):
        assert queue.is_full
        queue.finish(accepted, 1, 0, 0, 0, is_only_job=True)
    assert not queue.is_full
