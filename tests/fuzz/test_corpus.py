"""Replays the fuzzing corpus through PALM's readers."""

from __future__ import annotations

import pytest

from tests.fuzz.corpus import first, saved
from tests.fuzz.readers import READERS, read


@pytest.mark.parametrize("name", READERS)
def test_reader_accepts_input_or_raises_its_own_error(name: str) -> None:
    inputs = saved(name)
    assert inputs, "the corpus is empty: run python -m tests.fuzz"
    for data in [*inputs, *first(name)[:1]]:
        read(name, data)
