"""The outbox: results that wait for room at the next stage."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.delivery.dedup import DedupTable
from palm.core.message import Header, JobId
from palm.core.server import outbox as module
from palm.core.server.outbox import Outbox, QueuedBatch
from tests.core.nodes import BOTH, CLIENT, JOB, OTHER_CLIENT, batch_of
from tests.support.examples import scaled

HEADER = Header(JOB, BOTH, 1)
OTHER = replace(HEADER, job=JobId(OTHER_CLIENT, 7, 1))
KEY = (HEADER.flow, None)


def queued_batch(*sequences: int, header: Header = HEADER, expires: int | None = None, size: int = 1) -> QueuedBatch:
    batch = batch_of(*sequences, header=header, payloads=[bytes(size)] * len(sequences))
    return QueuedBatch(DedupTable(header.at_stage(0)), batch, expires)


def pop_all(outbox: Outbox, each: int = 1) -> list[int]:
    sequences: list[int] = []
    while outbox.peek(KEY) is not None:
        sequences += outbox.pop(KEY, each, 0).sequences
    return sequences


def test_jobs_take_turns_and_each_keeps_its_order() -> None:
    outbox = Outbox(100)
    outbox.put(KEY, queued_batch(0, 1, 2, 3))
    outbox.put(KEY, queued_batch(10, 11, header=OTHER))
    assert outbox.count_by_server() == {"two": 6} and outbox.queues[KEY].by_client == {CLIENT: 4, OTHER_CLIENT: 2}
    assert pop_all(outbox) == [0, 10, 1, 11, 2, 3]
    assert outbox.count == 0 and not outbox.queues


def test_returned_results_go_to_the_front() -> None:
    outbox = Outbox(100)
    outbox.put(KEY, queued_batch(5, 6))
    outbox.put(KEY, queued_batch(1), first=True)
    assert pop_all(outbox, each=10) == [1, 5, 6]


def test_time_in_the_outbox_counts_against_the_deadline() -> None:
    outbox = Outbox(100)
    outbox.put(KEY, queued_batch(0, 1, expires=100))
    assert [outbox.pop(KEY, 1, now).remaining for now in (30, 150)] == [70, 0]


def test_retry_waits_for_its_backoff_without_holding_up_others() -> None:
    outbox = Outbox(100)
    outbox.put(KEY, queued_batch(0), not_before=50)
    outbox.put(KEY, queued_batch(1, 2))
    outbox.release_due_retries(49)
    assert list(outbox.pop(KEY, 1, 49).sequences) == [1]
    assert outbox.deadline == 50 and outbox.sequences_of(JOB) == {0, 2}
    outbox.release_due_retries(50)
    assert pop_all(outbox) == [0, 2] and outbox.deadline is None


def test_results_that_are_already_queued_are_filtered_out() -> None:
    outbox = Outbox(100)
    outbox.put(KEY, queued_batch(0))
    outbox.put(KEY, queued_batch(1), not_before=50)
    assert list(outbox.without_queued(queued_batch(0, 1, 2).batch).sequences) == [2]
    assert list(outbox.without_queued(queued_batch(0, 1, header=OTHER).batch).sequences) == [0, 1]


def test_full_outbox_drops_results_and_does_not_claim_to_have_them() -> None:
    outbox = Outbox(3)
    outbox.put(KEY, queued_batch(0, 1))
    outbox.put(KEY, queued_batch(2, 3))
    assert outbox.sequences_of(JOB) == {0, 1} and outbox.count == 2


@pytest.mark.parametrize(("at_most_once", "kept"), [(False, [0]), (True, [0, 1])])
def test_byte_limit_spares_results_that_cannot_be_computed_again(
    monkeypatch: pytest.MonkeyPatch, at_most_once: bool, kept: list[int]
) -> None:
    monkeypatch.setattr(module, "QUEUED_BYTES", 100)
    outbox = Outbox(100)
    for sequence in (0, 1):
        outbox.put(KEY, queued_batch(sequence, header=replace(HEADER, at_most_once=at_most_once), size=60))
    assert pop_all(outbox) == kept


@pytest.mark.parametrize(("sequences", "left"), [({1, 3}, {0, 2, 4, 11}), (None, {11})])
def test_cancel_drops_waiting_and_delayed_results_of_one_job(sequences: set[int] | None, left: set[int]) -> None:
    outbox = Outbox(100)
    outbox.put(KEY, queued_batch(0, 1, 2))
    outbox.put(KEY, queued_batch(3, 4), not_before=50)
    outbox.put(KEY, queued_batch(11, header=OTHER))
    outbox.cancel(JOB, sequences)
    outbox.release_due_retries(50)
    assert outbox.count == len(left) and set(pop_all(outbox)) == left


STEPS = st.tuples(
    st.sampled_from(["put", "delay", "wake", "pop", "cancel"]),
    st.sampled_from([HEADER, OTHER]),
    st.lists(st.integers(0, 7), min_size=1, max_size=8),  # a batch can hold two resent copies of a message
)


@settings(max_examples=scaled(100))
@given(st.lists(STEPS, max_size=25))
def test_counts_always_match_the_contents(steps: list[tuple[str, Header, list[int]]]) -> None:
    outbox = Outbox(100)
    expected: dict[JobId, set[int]] = {HEADER.job: set(), OTHER.job: set()}
    for action, header, sequences in steps:
        if action in ("put", "delay") and (new := [one for one in sequences if one not in expected[header.job]]):
            outbox.put(KEY, queued_batch(*new, header=header), not_before=action == "delay")
            expected[header.job] |= set(new)
        elif action == "wake":
            outbox.release_due_retries(1)
        elif action == "pop" and outbox.peek(KEY) is not None:
            batch = outbox.pop(KEY, len(sequences), 0)
            expected[batch.header.job] -= set(batch.sequences)
        elif action == "cancel":
            outbox.cancel(header.job, sequences)
            expected[header.job] -= set(sequences)
        assert {job: outbox.sequences_of(job) for job in expected} == expected
        assert outbox.count == sum(map(len, expected.values()))
        for line in outbox.queues.values():
            assert line.count == line.size_bytes == line.by_client.total() == sum(len(p.batch) for p in line.batches)
