"""The memory shared between an instance and a child process that runs its functions."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

from palm.errors import BadFrame
from palm.net.children.shared_memory import ALLOWED, BEGUN, OUTCOMES, WRITTEN, CallMemory


class Process:
    """The child's side of the shared memory, driven step by step."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self, counter: int) -> int:
        return int.from_bytes(self._path.read_bytes()[counter * 8 : counter * 8 + 8], sys.byteorder, signed=True)

    def write(self, counter: int, number: int) -> None:
        self._write(counter * 8, number.to_bytes(8, sys.byteorder, signed=True))

    def write_outcome(self, at: int, outcome: bytes) -> None:
        self._write(OUTCOMES + at, outcome)
        self.write(WRITTEN, at + len(outcome))

    def _write(self, at: int, data: bytes) -> None:
        with self._path.open("rb+") as file:
            file.seek(at)
            file.write(data)


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "worker.shared"


@pytest.fixture
def memory(path: Path) -> Iterator[CallMemory]:
    with closing(CallMemory(str(path))) as made:
        yield made


def test_closed_memory_leaves_only_a_symlink(path: Path) -> None:
    """Files therefore do not accumulate when instances are killed."""
    memory = CallMemory(str(path))
    assert path.read_bytes()[OUTCOMES:].startswith(os.fsencode(path))
    memory.close()
    assert path.is_symlink() and not path.exists()


@pytest.mark.parametrize("written", [-1, 2, 1 << 62])
def test_impossible_byte_count_is_rejected(memory: CallMemory, path: Path, written: int) -> None:
    process = Process(path)
    memory.allow(2)
    process.write_outcome(0, b"one")
    assert memory.read_outcomes() == b"one"
    process.write(WRITTEN, written)
    with pytest.raises(BadFrame, match=f"written {written} bytes of outcomes, after 3"):
        memory.read_outcomes()
    process.write(BEGUN, -1)
    assert memory.withdraw_unstarted() == 2


def test_unstarted_calls_are_taken_back_once(memory: CallMemory, path: Path) -> None:
    process = Process(path)
    memory.allow(5)
    process.write(BEGUN, 2)
    assert memory.withdraw_unstarted() == 3
    assert process.read(ALLOWED) == 2
    assert memory.withdraw_unstarted() == 0


def test_late_claim_does_not_change_what_was_taken_back(memory: CallMemory, path: Path) -> None:
    """The child first claims a call, and only then reads that the call was taken back."""
    process = Process(path)
    memory.allow(2)
    process.write(BEGUN, 1)
    assert memory.withdraw_unstarted() == 1
    process.write(BEGUN, 2)
    assert memory.withdraw_unstarted() == 0
    assert process.read(ALLOWED) == 1


def test_outcomes_are_read_once_and_reset_for_each_batch(memory: CallMemory, path: Path) -> None:
    process = Process(path)
    memory.allow(2)
    process.write_outcome(0, b"one")
    assert memory.read_outcomes() == b"one"
    process.write_outcome(3, b"two")
    assert (memory.read_outcomes(), memory.read_outcomes()) == (b"two", b"")
    memory.allow(1)
    process.write_outcome(0, b"three")
    assert memory.read_outcomes() == b"three"
