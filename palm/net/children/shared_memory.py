"""Memory shared between an instance and a worker process. See protos/worker.proto for the layout.

The process claims each call and writes its outcome there. The instance can read both at any time, even if the process
is dead or stopped. This avoids a system call per function call, which would take longer than most functions.

The memory is an anonymous file, so it needs no disk or /dev/shm, and is freed when the last process closes it.
"""

from __future__ import annotations

import mmap
import os
import sys

from palm.errors import BadFrame

ALLOWED, BEGUN, WRITTEN = range(3)
OUTCOMES = 24
"""The offset of the outcomes, which follow three 8-byte counters."""
SIZE = 1 << 20

DECIDING = -1
"""A value of the ALLOWED counter that makes the process wait until the instance writes the new limit."""


class CallMemory:
    def __init__(self, path: str) -> None:
        """Create the memory, linked at `path` for the process. Raises OSError if the platform does not support it."""
        self._file = _file_without_a_name()
        try:
            os.ftruncate(self._file, SIZE)
            os.pwrite(self._file, os.fsencode(path), OUTCOMES)
            os.symlink(f"/proc/{os.getpid()}/fd/{self._file}", path)
            self._memory = mmap.mmap(self._file, OUTCOMES)
        except OSError:
            os.close(self._file)
            raise
        self._numbers = memoryview(self._memory).cast("q")
        self._read = 0

    def allow(self, calls: int) -> None:
        """Reset the counters and allow `calls` calls for the next `Work` message. The process must be idle."""
        self._read = self._numbers[BEGUN] = self._numbers[WRITTEN] = 0
        self._numbers[ALLOWED] = calls

    def begun(self) -> int:
        return self._numbers[BEGUN]

    def take_back(self) -> int:
        """Withdraw the calls that have not begun, and return their number."""
        allowed = self._numbers[ALLOWED]
        self._numbers[ALLOWED] = DECIDING
        # Both sides write before they read, so either the process sees DECIDING or we see its claim. That needs a
        # memory barrier. Python has none, but Linux guarantees one at every scheduling point.
        os.sched_yield()
        begun = min(allowed, max(self._numbers[BEGUN], 0))  # it may have claimed one call too many
        self._numbers[ALLOWED] = begun
        return allowed - begun

    def ended(self) -> bytes:
        """Return the outcomes that the worker has written since this method was last called. Raises BadFrame if their
        length is invalid.
        """
        first, end = self._read, self._numbers[WRITTEN]
        if not first <= end <= SIZE - OUTCOMES:
            raise BadFrame(f"it claims to have written {end} bytes of outcomes, after {first}")
        if first == end:
            return b""
        self._read = end
        # Use a system call, because on ARM a read from the mapping could be reordered before the length.
        return os.pread(self._file, end - first, OUTCOMES + first)

    def close(self) -> None:
        self._numbers.release()
        self._memory.close()
        os.close(self._file)


def _file_without_a_name() -> int:
    if sys.platform != "linux":
        raise OSError("anonymous files need Linux")
    return os.memfd_create("palm-calls")
