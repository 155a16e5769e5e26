"""Validation of the attributes of server classes."""

from __future__ import annotations

import pytest

from palm import ReduceServer, RegisteredServer, ScatterGatherServer, SinkServer, SourceServer
from palm.core.kinds import KINDS, ScatterPolicy, Traits, process_count, traits_of
from palm.errors import BadRequest


class Sorts(SourceServer):
    outputs = {"sort": ["even", "odd"]}


class InOrder(SinkServer):
    join = "order"
    consume = True


class ByLength(ReduceServer):
    every = 3
    key = staticmethod(len)


def test_traits_record_the_join_mode_and_outputs() -> None:
    assert traits_of(Sorts()) == Traits(KINDS["SourceServer"], outputs=(("sort", ("even", "odd")),))
    assert traits_of(InOrder()) == Traits(KINDS["SinkServer"], "order", True)
    assert traits_of(RegisteredServer()) == Traits(KINDS["RegisteredServer"])
    assert traits_of(ByLength()) == Traits(KINDS["ReduceServer"], every=3, key=ByLength.key)
    assert traits_of(ReduceServer()) == Traits(KINDS["ReduceServer"]), "all payloads have the same key"


@pytest.mark.parametrize("most", [0, -1, True, "5", 64 << 20])
def test_impossible_payload_limit_is_rejected(most: object) -> None:
    """Either nothing would pass, or a result would not fit a frame."""

    class Wrong(RegisteredServer):
        max_payload_bytes = most

    with pytest.raises(BadRequest, match="max_payload_bytes = .*; expected a whole number from 1 to 66060288"):
        traits_of(Wrong())


def test_payload_limit_and_group_size_may_be_one() -> None:
    assert traits_of(type("Small", (RegisteredServer,), {"max_payload_bytes": 1})()).max_payload_bytes == 1
    assert traits_of(type("Each", (ReduceServer,), {"every": 1})()).every == 1


def test_scatter_gather_declares_its_policy_for_missing_parts() -> None:
    """By default the message fails, and parts have no time limit."""
    shows = type("Shows", (ScatterGatherServer,), {"partial": "show", "part_deadline": 0.5})
    assert traits_of(ScatterGatherServer()).scatter == ScatterPolicy()
    assert traits_of(shows()).scatter == ScatterPolicy(partial="show", part_deadline=500_000_000)


@pytest.mark.parametrize(
    ("attribute", "value"),
    [("partial", "some"), *(("part_deadline", time) for time in (0, -1, True, "1", float("nan")))],
)
def test_invalid_scatter_gather_policy_is_rejected(attribute: str, value: object) -> None:
    """This happens before the server starts."""
    wrong = type("Wrong", (ScatterGatherServer,), {attribute: value})
    with pytest.raises(BadRequest, match=f"class Wrong has {attribute} = {value!r}; expected "):
        traits_of(wrong())


async def key(payload: bytes) -> int:
    return len(payload)


@pytest.mark.parametrize(
    ("attribute", "value", "expected_text"),
    [("every", 0, "every = 0"), ("every", True, "every = True"), ("key", staticmethod(key), "an async key method")],
)
def test_reduction_needs_a_whole_group_size_and_a_plain_key_function(
    attribute: str, value: object, expected_text: str
) -> None:
    wrong = type("Wrong", (ReduceServer,), {attribute: value})
    with pytest.raises(BadRequest, match=expected_text):
        traits_of(wrong())


@pytest.mark.parametrize("outputs", [["even"], {"sort": "even"}, {"sort": ["no name"]}, {"a.b": ["even"]}])
def test_invalid_outputs_are_rejected(outputs: object) -> None:
    """The error shows the correct form."""

    class Wrong(SourceServer):
        pass

    Wrong.outputs = outputs  # type: ignore[assignment]  # the point of the test
    with pytest.raises(BadRequest):
        traits_of(Wrong())


def test_parallel_server_gets_an_extra_process_for_its_leader() -> None:
    """A single worker leads itself."""
    assert [process_count(workers, parallel=True) for workers in (1, 2, 3)] == [1, 3, 4]
    assert process_count(3, parallel=False) == 3
