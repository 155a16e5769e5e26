"""What a server class says of itself, and what it must not say."""

from __future__ import annotations

import pytest

from palm import ReduceServer, RegisteredServer, ScatterGatherServer, SinkServer, SourceServer
from palm.core.kinds import KINDS, Policy, Traits, processes, traits_of
from palm.errors import BadRequest


class Sorts(SourceServer):
    outputs = {"sort": ["even", "odd"]}


class InOrder(SinkServer):
    join = "order"
    consume = True


class ByLength(ReduceServer):
    every = 3
    key = staticmethod(len)


def test_a_class_says_how_it_joins_and_what_it_names() -> None:
    """A sink its way of joining, a source its outputs, others their kind."""
    assert traits_of(Sorts()) == Traits(KINDS["SourceServer"], outputs=(("sort", ("even", "odd")),))
    assert traits_of(InOrder()) == Traits(KINDS["SinkServer"], "order", True)
    assert traits_of(RegisteredServer()) == Traits(KINDS["RegisteredServer"])
    assert traits_of(ByLength()) == Traits(KINDS["ReduceServer"], every=3, key=ByLength.key)
    assert traits_of(ReduceServer()) == Traits(KINDS["ReduceServer"]), "all payloads have the same key"


@pytest.mark.parametrize("most", [0, -1, True, "5", 64 << 20])
def test_a_size_that_no_result_can_have_is_refused(most: object) -> None:
    """Nothing would pass, or it would fit no frame."""

    class Wrong(RegisteredServer):
        max_payload_bytes = most

    with pytest.raises(BadRequest, match="max_payload_bytes = .*; a whole number from 1 to 66060288"):
        traits_of(Wrong())


def test_a_result_may_be_a_single_byte_and_so_may_a_group_be_a_single_message() -> None:
    """Both are the least that there can be."""
    assert traits_of(type("Small", (RegisteredServer,), {"max_payload_bytes": 1})()).max_payload_bytes == 1
    assert traits_of(type("Each", (ReduceServer,), {"every": 1})()).every == 1


def test_a_scatter_gather_says_what_becomes_of_missing_parts_and_when() -> None:
    """By default its message fails, whenever that is known."""
    shows = type("Shows", (ScatterGatherServer,), {"partial": "show", "part_deadline": 0.5})
    assert traits_of(ScatterGatherServer()).scatter == Policy()
    assert traits_of(shows()).scatter == Policy(partial="show", part_deadline=500_000_000)


@pytest.mark.parametrize(
    ("attribute", "value"),
    [("partial", "some"), *(("part_deadline", time) for time in (0, -1, True, "1", float("nan")))],
)
def test_a_scatter_gather_that_says_neither_is_refused(attribute: str, value: object) -> None:
    """Before the server is served."""
    wrong = type("Wrong", (ScatterGatherServer,), {attribute: value})
    with pytest.raises(BadRequest, match=f"class Wrong has {attribute} = {value!r}; expected "):
        traits_of(wrong())


async def key(payload: bytes) -> int:
    return len(payload)


@pytest.mark.parametrize(
    ("attribute", "value", "said"),
    [("every", 0, "every = 0"), ("every", True, "every = True"), ("key", staticmethod(key), "an async key method")],
)
def test_a_reduction_counts_whole_messages_and_waits_for_no_key(attribute: str, value: object, said: str) -> None:
    """It folds one after another."""
    wrong = type("Wrong", (ReduceServer,), {attribute: value})
    with pytest.raises(BadRequest, match=said):
        traits_of(wrong())


@pytest.mark.parametrize("outputs", [["even"], {"sort": "even"}, {"sort": ["no name"]}, {"a.b": ["even"]}])
def test_outputs_that_are_no_names_are_refused(outputs: object) -> None:
    """Before the server is served, saying how they are written."""

    class Wrong(SourceServer):
        pass

    Wrong.outputs = outputs  # type: ignore[assignment]  # the point of the test
    with pytest.raises(BadRequest):
        traits_of(Wrong())


def test_a_parallel_server_has_one_more_process_to_lead_the_others() -> None:
    """One alone leads itself."""
    assert [processes(workers, parallel=True) for workers in (1, 2, 3)] == [1, 3, 4]
    assert processes(3, parallel=False) == 3
