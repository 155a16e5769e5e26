"""Assembling whole revisions and tracking the resume position, without a server: rule 2 of
docs/internals/registry.md.
"""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from palm.runtime.etcd.batches import Batches
from palm.wire import etcd as wire


def event(revision: int, key: bytes = b"k") -> wire.Event:
    return wire.Event(kv=wire.KeyValue(key=key, mod_revision=revision, version=1))


def revisions(changes: tuple[object, ...]) -> list[int]:
    return [change.record.mod_revision for change in changes]  # type: ignore[attr-defined]  # Change


def test_rule_02_revision_is_delivered_only_after_its_last_fragment() -> None:
    """A revision is held back until a later event or the final fragment shows that it is complete."""
    batches = Batches(after=4)
    assert revisions(batches.feed([event(5, b"a"), event(6, b"a")], more=True)) == [5]
    assert batches.resume_at == 6
    assert revisions(batches.feed([event(6, b"b")], more=True)) == []
    assert revisions(batches.feed([event(6, b"c")], more=False)) == [6, 6, 6]
    assert batches.resume_at == 7


def test_rule_02_break_within_a_revision_requests_it_again() -> None:
    """The partial revision is dropped with its stream."""
    batches = Batches(after=4)
    batches.feed([event(5, b"a"), event(5, b"b")], more=True)
    batches.drop_incomplete()
    assert batches.resume_at == 5
    assert revisions(batches.feed([event(5, b"a"), event(5, b"b"), event(5, b"c")], more=False)) == [5, 5, 5]


def test_rule_02_empty_responses_do_not_move_the_resume_position() -> None:
    """A progress response's header is not a safe position to resume from."""
    batches = Batches(after=4)
    assert batches.feed([], more=False) == ()
    assert batches.resume_at == 5


def test_repeated_events_are_dropped() -> None:
    """etcd before 3.4.24 can send events twice or out of order."""
    batches = Batches(after=4)
    assert revisions(batches.feed([event(4), event(5), event(5), event(6)], more=False)) == [5, 6]
    assert batches.feed([event(5), event(6)], more=False) == ()


@given(
    sizes=st.lists(st.integers(1, 5), min_size=1, max_size=12),
    cuts=st.lists(st.integers(1, 4), max_size=40),
    breaks=st.sets(st.integers(0, 40)),
)
def test_every_revision_is_delivered_whole_and_once_for_any_fragments_and_breaks(
    sizes: list[int], cuts: list[int], breaks: set[int]
) -> None:
    history = [event(revision, bytes([n])) for revision, size in enumerate(sizes, 1) for n in range(size)]
    batches, got, step = Batches(after=0), [], 0
    while batches.resume_at <= len(sizes):
        rest = [one for one in history if one.kv.mod_revision >= batches.resume_at]
        while rest:
            size = cuts[step % len(cuts)] if cuts else len(rest)
            part, rest = rest[:size], rest[size:]
            item = revisions(batches.feed(part, more=bool(rest)))
            got += item
            assert all(item.count(revision) == sizes[revision - 1] for revision in set(item)), "half a revision"
            step += 1
            if step in breaks:
                batches.drop_incomplete()
                break
    assert got == [one.kv.mod_revision for one in history]
