"""Splitting a JSON array gives the same elements wherever the chunk boundaries fall."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.errors import BadRequest, PayloadTooLarge
from palm.gateway.elements import MAX_DEPTH, elements

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**53), 2**53) | st.text(st.characters(exclude_categories=["Cs"])),
    lambda inner: st.lists(inner) | st.dictionaries(st.text(st.characters(exclude_categories=["Cs"])), inner),
    max_leaves=8,
)


@settings(max_examples=40)
@given(st.lists(VALUES, max_size=5), st.booleans(), st.integers(1, 9))
def test_elements_match_the_json_module(values: list[object], is_ascii: bool, size: int) -> None:
    """Strings become their text and other elements stay JSON, for any chunk size."""
    text = json.dumps(values, ensure_ascii=is_ascii, indent=1).encode()
    found = list(elements((text[at : at + size] for at in range(0, len(text), size)), 1 << 20))
    assert len(found) == len(values)
    for payload, value in zip(found, values, strict=True):
        assert payload == value.encode() if isinstance(value, str) else json.loads(payload) == value


@pytest.mark.parametrize(
    "text", ["", " ", "1", "{}", "]", '"[1]"', "[1", "[1,]", "[,1]", "[1] 2", "[1]]", "[1}", "[1}2", "x[1]"]
)
def test_body_that_is_not_an_array_is_rejected(text: str) -> None:
    """That includes bodies in which only the end is wrong."""
    with pytest.raises(BadRequest):
        list(elements([text.encode()], 100))


def test_endless_element_is_not_buffered() -> None:
    """Reading stops soon after the element exceeds the limit."""
    taken = 0

    def endless() -> object:
        nonlocal taken
        yield b'["one", "'
        while True:
            taken += 1
            yield b"x" * 100

    found = elements(endless(), 1000)  # type: ignore[arg-type]  # it is a generator
    assert next(found) == b"one"
    with pytest.raises(PayloadTooLarge, match="element 1"):
        next(found)
    assert taken < 15


def test_deep_nesting_is_rejected_in_the_first_chunk() -> None:
    """An element at the limit passes, and nothing after the offending bracket is read."""
    deepest = b"[" * MAX_DEPTH + b"]" * MAX_DEPTH
    chunks = iter([b"[" + deepest + b"," + b"[" * (MAX_DEPTH + 1), b"unread"])
    found = elements(chunks, 1 << 20)
    assert next(found) == deepest
    with pytest.raises(BadRequest, match=f"element 1 .* more than {MAX_DEPTH} levels"):
        next(found)
    assert list(chunks) == [b"unread"]


@pytest.mark.parametrize("element", [b"nul", b'{"a" 1}', b"[1 2]", b'["\xff"]', b'"\xff"', b'"a" "b"', b"01"])
def test_invalid_element_is_rejected(element: bytes) -> None:
    """Balanced brackets are not enough."""
    with pytest.raises(BadRequest, match="element 0 of the array is not valid JSON"):
        list(elements([b"[" + element + b"]"], 100))
