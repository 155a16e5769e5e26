"""Storing messages as ranges in the dedup table must not change its behaviour."""

from __future__ import annotations

from functools import reduce
from random import Random
from typing import Sequence

from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.parts import concatenate_ids, divide
from palm.core.message import Status
from tests.core.nodes import HEADER, peer_of
from tests.support.examples import scaled

# Use few sequence numbers, so that the same ones are often started, answered and forwarded.
_sequences = st.sampled_from([range(start, stop) for start in (0, 4, 8) for stop in range(start + 4, 13, 4)])
_steps = st.lists(
    st.one_of(
        st.tuples(st.sampled_from(["take", "answer", "send"]), _sequences),
        st.tuples(st.sampled_from(["take", "answer", "send", "fail", "look"]), _sequences),
        st.tuples(st.sampled_from(["take", "answer", "send"]), st.sets(st.integers(0, 11), min_size=1).map(sorted)),
        st.tuples(st.sampled_from(["advance", "untake", "give up"]), st.integers(0, 12)),
    ),
    min_size=4,
    max_size=25,
)


def _does(table: DedupTable, operation: str, what: Sequence[int] | int, *, in_runs: bool) -> object:
    if isinstance(what, int):
        if operation == "advance":
            return table.advance(what)
        return table.unmark_running(what) if operation == "untake" else table.cancel([what])
    sequences = what if in_runs else list(what)
    results = [b"%d" % sequence for sequence in what]
    if operation == "take":
        return list(table.mark_all_running(sequences))
    if operation == "send":
        return table.record_sent(sequences, peer_of(f"to{what[0] % 3}"))
    if operation == "look":
        return [(table.last_sent_to(one), table.cached_answer(one), table.is_running(one)) for one in what], len(table)
    statuses = [Status.FAILED] * len(what) if operation == "fail" else None
    return list(table.record_answers(sequences, list(results), statuses))


@given(_steps)
@example([("take", range(8)), ("answer", range(8)), ("send", range(4, 8))])
@example([("take", range(4)), ("take", range(4, 12)), ("take", range(8, 12))])
@example([("take", range(8)), ("take", range(8, 12)), ("answer", range(4, 8))])
@example([("take", range(8)), ("take", range(8, 12)), ("advance", 4)])
@example([("take", range(4, 8)), ("take", range(8, 12)), ("take", [0, 5])])
@settings(max_examples=scaled(300))
def test_ranges_behave_like_single_messages(steps: list[tuple[str, Sequence[int] | int]]) -> None:
    """A table given ranges agrees with one given lists."""
    together, apart = DedupTable(HEADER), DedupTable(HEADER)
    for operation, what in [*steps, ("look", range(12))]:
        assert _does(together, operation, what, in_runs=True) == _does(apart, operation, what, in_runs=False), operation
        edges = [edge for run in together._ranges.ranges for edge in (run.start, run.stop - 1)]
        assert edges == sorted(edges), "the ranges are sorted and not empty"


def test_handling_one_message_alone_splits_only_its_own_range() -> None:
    for one in range(12):
        table = DedupTable(HEADER)
        for start in (0, 4, 8):
            table.mark_all_running(range(start, start + 4))
        table.record_answers([one], [b""], None)
        assert [run.start for run in table._ranges.ranges] == [start for start in (0, 4, 8) if start != one // 4 * 4]
    table = DedupTable(HEADER)
    table.mark_all_running(range(4)), table.mark_all_running(range(8, 12))
    for one in range(4, 8):
        table.mark_all_running([one])
    assert len(table._ranges) == 2


def test_range_stays_one_entry_on_the_normal_path() -> None:
    """It is started, answered in two steps, forwarded and dropped without individual entries."""
    table = DedupTable(HEADER)
    for batch in (range(100, 400), range(400, 500), range(50, 100)):
        assert len(table.mark_all_running(batch)) == len(batch)
    assert len(table._ranges) == 3
    for chunk in (range(50, 100), range(100, 250), range(250, 400)):
        assert len(table.record_answers(chunk, [b""] * len(chunk), None)) == len(chunk)
        table.record_sent(chunk, peer_of("two"))
    table.record_sent(range(350, 400), peer_of("two"))
    table.record_sent(range(450, 450), peer_of("two"))
    table.advance(300)
    assert not table._outcome_by_id and not table._destination_by_id and len(table._ranges) == 3
    assert sum(len(run.payloads) for run in table._ranges.ranges) == 100
    assert table.last_sent_to(300) == peer_of("two") and len(table) == 200


PARTS = reduce(concatenate_ids, [divide(sequence, 0, fork, 8) for sequence, fork in ((0, 9), (1, 9), (1, 7), (2, 9))])


def test_ranges_of_parts_behave_like_single_parts() -> None:
    random = Random(1)
    for _ in range(150):
        together, apart = DedupTable(HEADER), DedupTable(HEADER)
        for operation in random.choices(["take", "answer", "fail", "advance", "give up"], [8, 6, 1, 1, 1], k=6):
            start, stop = sorted(random.sample(range(0, 33, 4), 2))
            what = random.randrange(3) if operation in ("advance", "give up") else PARTS[start:stop]
            assert _does(together, operation, what, in_runs=True) == _does(apart, operation, what, in_runs=False)
        assert _does(together, "look", PARTS, in_runs=True) == _does(apart, "look", PARTS, in_runs=False)
        together.advance(3)
        assert not len(together)


def test_parts_stay_ranges_on_the_normal_path() -> None:
    table = DedupTable(HEADER)
    table.mark_all_running(PARTS)
    for answered in (PARTS[:11], PARTS[11:]):
        assert len(table.record_answers(answered, [b""] * len(answered), None)) == len(answered)
        table.record_parts_sent(answered, peer_of("two"))
    table.advance(2)
    assert not table._outcome_by_id and list(table._part_ranges) == [2]
