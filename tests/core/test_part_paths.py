"""Weights and paths of parts are exact at any depth, and never mix two executions."""

from __future__ import annotations

from fractions import Fraction
from itertools import product
from random import Random
from typing import Any

from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.delivery.parts import (
    FanOut,
    Part,
    PartRanges,
    PartTree,
    concatenate_ids,
    divide,
    execution_id_of,
    item_at,
    path_of,
    ranges_of,
)
from tests.core.nodes import weight_of
from tests.support.examples import scaled

# A tree of fan-outs: a leaf, or two to four trees below it.
trees: st.SearchStrategy[Any] = st.recursive(
    st.none(), lambda below: st.lists(below, min_size=2, max_size=4), max_leaves=24
)
splits = trees.filter(bool)


def leaves(tree: Any, item: int, fork: int, depth: int = 0) -> list[int]:
    """Return the parts produced by splitting `item` according to the tree, in path order."""
    if tree is None:
        return [item]
    parts = divide(item, depth, fork, len(tree))
    return [leaf for part, below in zip(parts, tree, strict=True) for leaf in leaves(below, part, fork, depth + 1)]


@settings(max_examples=scaled(100))
@given(trees)
def test_weights_of_all_parts_add_up_to_one(tree: Any) -> None:
    """This holds however deep and uneven the splits are."""
    assert sum(map(weight_of, leaves(tree, 7, fork=1)), Fraction(0)) == 1


@settings(max_examples=scaled(100))
@given(splits, st.randoms(use_true_random=False), st.data())
def test_part_tree_completes_with_the_last_part_and_yields_in_order(
    tree: Any, random: Random, data: st.DataObject
) -> None:
    """Parts may arrive in any order and more than once."""
    parts = leaves(tree, 7, fork=1)
    arrivals = random.sample(parts, len(parts))
    gathering: PartTree[int] = PartTree()
    seen: set[int] = set()
    for part in arrivals:
        assert not gathering.values
        assert gathering.add(*ranges_of([part]), [parts.index(part)])
        seen.add(part)
        assert bool(gathering.values) == (sum(map(weight_of, seen)) == 1)
        again = data.draw(st.sampled_from(sorted(seen, key=parts.index)))
        assert not gathering.add(*ranges_of([again]), [-1])
    assert gathering.values == list(range(len(parts)))


@settings(max_examples=scaled(100))
@given(splits, splits, st.randoms(use_true_random=False))
def test_two_attempts_are_never_mixed(first: Any, second: Any, random: Random) -> None:
    """All the yielded values come from one attempt."""
    attempts = [leaves(tree, 7, fork=number) for number, tree in enumerate((first, second))]
    arrivals = [(number, part) for number, parts in enumerate(attempts) for part in parts]
    random.shuffle(arrivals)
    gathering: PartTree[tuple[int, int]] = PartTree()
    for number, part in arrivals:
        was_complete = bool(gathering.values)
        assert not (gathering.add(*ranges_of([part]), [(number, part)]) and was_complete)
    values = gathering.values
    number = values[0][0]
    assert values == [(number, part) for part in attempts[number]]


def test_nested_split_can_complete_with_either_attempt() -> None:
    """Part 0 is split twice. Either attempt, with part 1, completes the message."""
    above = FanOut(0, 1, 0, 2)
    lost, retried = FanOut(1, 2, 0, 2), [FanOut(1, 3, place, 3) for place in range(3)]
    gathering: PartTree[str] = PartTree()
    gathering.add(*ranges_of([item_at(7, (FanOut(0, 1, 1, 2),))]), ["last"])
    gathering.add(*ranges_of([item_at(7, (above, lost))]), ["lost"])
    for step in retried:
        assert not gathering.values
        gathering.add(*ranges_of([item_at(7, (above, step))]), [f"retried {step.position}"])
    assert gathering.values == ["retried 0", "retried 1", "retried 2", "last"]


def test_part_orders_as_its_sequence_number_and_equals_only_itself() -> None:
    first, second = divide(5, 0, 9, 2)
    assert int(first) == int(second) == 5
    assert first != second and first != 5 and hash(first) != hash(second)
    assert first == item_at(5, path_of(first)) and first < 6 and max(first, 4) == first
    assert item_at(5, ()) == 5 and not isinstance(item_at(5, ()), Part)


def test_single_part_keeps_the_messages_id() -> None:
    """A function that yields once has not split anything."""
    assert divide(5, 0, 9, 1) == [5]


def test_executions_have_distinct_ids() -> None:
    """The id depends on the peer and the invocation id."""
    forks = {execution_id_of(peer, invoke_id) for peer in ("peer-a", "peer-b") for invoke_id in range(1000)}
    assert len(forks) == 2000 and all(0 <= fork < 1 << 64 for fork in forks)


def test_part_ranges_slice_like_a_list() -> None:
    ranges = concatenate_ids(concatenate_ids(divide(0, 0, 9, 8, range(5, 8)), divide(1, 0, 9, 8)), divide(2, 0, 9, 9))
    parts = [part for sequence, count in enumerate((8, 8, 9)) for part in divide(sequence, 0, 9, count)][5:]
    assert isinstance(ranges, PartRanges) and ranges == parts and ranges[0] == parts[0] and ranges[-1] == parts[-1]
    for start, stop in product(range(-2, 22), repeat=2):
        assert list(ranges[start:stop]) == parts[start:stop] and len(ranges[start:stop]) == len(parts[start:stop])


def test_list_of_parts_is_grouped_into_ranges_at_every_gap() -> None:
    first, other_execution = divide(1, 0, 9, 6), divide(1, 0, 8, 6)
    parts = [*first[:2], *first[3:5], first[4], other_execution[5], *divide(2, 0, 8, 6)]
    ranges = ranges_of(parts)
    assert [len(one.positions) for one in ranges] == [2, 2, 1, 1, 6] and PartRanges(ranges, len(parts)) == parts
