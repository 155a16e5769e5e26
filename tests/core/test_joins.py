"""Where a sink may join, which instance does it, and what it releases."""

from __future__ import annotations

from zlib import crc32

import pytest

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.joins import JoinInOrder, Zip, branch_mismatch, denial_reason, sink_instance_for
from palm.core.delivery.parts import FanOut, divide, item_at
from palm.core.message import Header
from palm.core.peers.link import Link
from palm.core.route import Branching, parse_route
from tests.core.nodes import BOTH, JOB, batch_of, instance_of

FORK = parse_route(["one.sort", {"even": ["two.f", "two.g"], "odd": ["three.f"]}, "four.f"])
assert isinstance(FORK, Branching)
HEADER = Header(JOB, BOTH, 1)


def test_sink_instance_has_the_function_and_is_not_draining() -> None:
    """Otherwise the next one is chosen."""
    links = [Link(instance_of("one", index), 0) for index in range(3)]
    first = sink_instance_for(JOB, links, "g")
    assert first is not None
    first.draining = True
    second = sink_instance_for(JOB, links, "g")
    assert second is not None and second is not first
    second.instance = instance_of("one", links.index(second), functions=("f",))
    third = sink_instance_for(JOB, links, "g")
    assert third is not None and third not in (first, second)
    third.draining = True
    assert sink_instance_for(JOB, links, "g") is None


def test_the_choice_of_a_sink_instance_is_that_of_every_release() -> None:
    """Senders of different releases must agree, so the choice keeps CRC32, although affinity has a better hash."""
    links = [Link(instance_of("two", index), 0) for index in range(3)]
    for job in (JOB._replace(number=number) for number in range(20)):
        scores = {crc32(f"{link.instance.peer}/{job.client}/{job.number}".encode()): link for link in links}
        assert sink_instance_for(job, links, "g") is scores[max(scores)]


def test_ordered_sink_is_not_allowed_inside_a_branch() -> None:
    """A zip is allowed there."""
    for join, stage, wrong in (("order", 1, True), ("order", 4, False), ("zip", 1, False)):
        declared = instance_of("two", join=join)
        for text in (denial_reason(join, Header(JOB, FORK, stage)), branch_mismatch(FORK, stage, declared)):  # type: ignore[arg-type]
            assert ("is inside a branch" in text) == wrong


@pytest.mark.parametrize(
    ("outputs", "expected_text"),
    [
        ({}, ""),
        ({"sort": ("odd", "even")}, ""),
        ({"other": ("left",)}, ""),
        ({"sort": ("even", "od")}, "the route has a branch 'odd' (did you mean 'od'?)"),
        ({"sort": ("even", "odd", "rest")}, "the route has no branch 'rest'"),
    ],
)
def test_branches_must_match_the_functions_declared_outputs(
    outputs: dict[str, tuple[str, ...]], expected_text: str
) -> None:
    """A result for any other name would be lost."""
    declared = instance_of("one", outputs=tuple(outputs.items()))
    text = branch_mismatch(FORK, 0, declared)
    assert expected_text in text and bool(text) == bool(expected_text)
    assert branch_mismatch(FORK, 4, declared) == "", "nothing branches there"


def test_zip_inside_a_branch_joins_the_parts_of_what_entered_the_branch() -> None:
    """The message's other parts are in other branches."""
    into, within = FanOut(0, 1, 0, 2), FanOut(1, 2, 1, 3)
    header = Header(JOB, FORK, 2, parts=True)
    assert Zip().joined_id(header, item_at(7, (into, within))) == item_at(7, (into,))
    parts = [item_at(7, (into, within._replace(position=place))) for place in range(3)]
    [ready] = Zip().add_batch(header, DedupTable(header), batch_of(*parts, header=header), 0).ready
    assert ready.sequences == [item_at(7, (into,))] and ready.header.parts


def test_ended_message_is_not_joined() -> None:
    for join in (Zip(), JoinInOrder()):
        table = DedupTable(HEADER)
        table.advance(1)
        taken = join.add_batch(HEADER, table, batch_of(0, watermark=1, header=HEADER), 0)
        assert taken.stale == 1 and taken.ready == [] and not table.has_message(0)


def test_repeat_of_a_released_message_passes_at_once() -> None:
    """It was split again on its way here."""
    join, table = JoinInOrder(), DedupTable(HEADER)
    assert [ready.sequences for ready in join.add_batch(HEADER, table, batch_of(0), 0).ready] == [[0]]
    part = divide(0, 0, 9, 2)[0]
    taken = join.add_batch(HEADER.for_item(part), table, batch_of(part), 0)
    assert [ready.sequences for ready in taken.ready] == [[part]]


def test_delayed_messages_and_parts_keep_their_own_headers() -> None:
    """This holds whichever arrived last."""
    join, table, parts = JoinInOrder(), DedupTable(HEADER), divide(0, 0, 9, 2)
    assert join.add_batch(HEADER, table, batch_of(1), 0).ready == []
    taken = join.add_batch(HEADER.for_item(parts[0]), table, batch_of(*parts), 0)
    assert [(ready.sequences, ready.header.parts) for ready in taken.ready] == [(parts, True), ([1], False)]
