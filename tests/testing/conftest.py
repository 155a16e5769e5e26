"""Keeps the objects that earlier test files have left behind out of the two heap searches of each `explore` test."""

import gc

import pytest

from palm.sim.user_code.thread_locals import separate_thread_locals


@pytest.fixture(scope="module", autouse=True)
def small_heap() -> None:
    gc.collect()
    separate_thread_locals()  # later searches will not find these objects
    gc.freeze()
