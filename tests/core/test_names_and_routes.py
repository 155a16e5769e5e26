"""The rule for names, and round trips of routes."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.core.peers.address import is_key, is_loopback, with_key, without_key
from palm.core.route import MAX_STAGES, Stage, parse_route, parse_stage
from palm.core.text.names import MAX_NAME_LENGTH, check_name, is_name
from palm.errors import BadName, BadRequest

NAMES = st.text("abcXYZ019_-", min_size=1, max_size=MAX_NAME_LENGTH)
HOSTILE = ["", "..", "a/b", "a.b", "a\0", "a\n", "a" * 129, "\u202eabc", "caf\u00e9", "cafe\u0301", " a", "\ud800"]


@pytest.mark.parametrize("text", HOSTILE + [None, 7, b"bytes"])
def test_invalid_name_is_rejected(text: object) -> None:
    """A name has at most 128 letters, digits, `_` and `-`. The error shows a shortened repr."""
    assert not is_name(text)
    with pytest.raises(BadName) as caught:
        check_name("server", text)
    assert repr(text)[:50] in str(caught.value) and len(str(caught.value)) < 300


@given(NAMES)
def test_valid_name_is_returned_unchanged(name: str) -> None:
    assert is_name(name) and check_name("server", name) == name


@given(st.lists(st.builds(Stage, NAMES, NAMES), min_size=1, max_size=5))
def test_route_round_trips_through_text(stages: list[Stage]) -> None:
    """A route may visit a server twice."""
    assert parse_route([str(stage) for stage in stages]) == tuple(stages)
    assert parse_route([str(stage) for stage in stages] * 2) == tuple(stages) * 2


@given(st.text(max_size=20))
def test_invalid_stage_raises_only_bad_request(text: str) -> None:
    parts = text.split(".")
    if len(parts) == 2 and all(map(is_name, parts)):
        assert parse_stage(text) == Stage(*parts)
    else:
        with pytest.raises(BadRequest):
            parse_stage(text)


@pytest.mark.parametrize("length", [0, MAX_STAGES + 1])
def test_route_has_1_to_256_stages(length: int) -> None:
    """The error gives both limits."""
    with pytest.raises(BadRequest, match=f"256 stages, but this one has {length}"):
        parse_route(["a.b"] * length)
    assert len(parse_route(["a.b"] * MAX_STAGES)) == MAX_STAGES


def test_single_stage_may_be_a_string() -> None:
    assert parse_route("a.b") == (Stage("a", "b"),)


@pytest.mark.parametrize("key", ["", "0f" * 32])
def test_address_may_include_a_public_key(key: str) -> None:
    """The host and port are unchanged."""
    address = with_key("tcp://[::1]:7", key)
    assert without_key(address) == ("tcp://[::1]:7", key) and address.endswith("[::1]:7")
    assert is_key(key) == bool(key) and not is_key(None) and not is_key("0F" * 32)


def test_loopback_is_recognized_by_address_or_as_localhost() -> None:
    """Any other name could resolve anywhere."""
    hosts = ("127.0.0.1", "::1", "localhost", "0.0.0.0", "192.0.2.1", "localhost.example")
    assert [host for host in hosts if is_loopback(host)] == ["127.0.0.1", "::1", "localhost"]
