"""Memory shared between a server instance and a worker process. See protos/worker.proto for the layout.

The worker uses the shared memory to record that it has begun a call, and to store the call's outcome. The instance can
read the memory at any time, even if the worker is dead or stopped. Reporting each function call through shared memory
needs no system call. A system call would take longer than most user functions take to run.

The memory is an anonymous file, so it needs no disk or /dev/shm, and is freed when the last process closes it.
"""

from __future__ import annotations

import mmap
import os
import sys

from palm.errors import BadFrame

ALLOWED, BEGUN, WRITTEN = range(3)
OUTCOMES = 24
"""The byte offset at which call outcomes start in the shared memory, after three 8-byte counters."""
SIZE = 1 << 20

DECIDING = -1
"""A special value for the shared counter that limits how many calls the worker may start. While the counter has this
value, the worker starts no call, so that the parent process can decide how many unstarted calls to take back.
"""


class CallMemory:
    """The parent's view of the shared memory in which one worker process claims calls and reports their outcomes."""

    def __init__(self, path: str) -> None:
        """Create the shared memory, with a symlink at `path` through which the worker opens it. Raises OSError if the
        platform does not support anonymous files.
        """
        self._file = _anonymous_file()
        try:
            os.ftruncate(self._file, SIZE)
            os.pwrite(self._file, os.fsencode(path), OUTCOMES)
            os.symlink(f"/proc/{os.getpid()}/fd/{self._file}", path)
            self._memory = mmap.mmap(self._file, OUTCOMES)
        except OSError:
            os.close(self._file)
            raise
        self._counters = memoryview(self._memory).cast("q")
        self._bytes_read = 0

    def allow(self, calls: int) -> None:
        """Reset the counters, and allow the worker to run `calls` calls from the next `Work` message. The worker must
        be idle.
        """
        self._bytes_read = self._counters[BEGUN] = self._counters[WRITTEN] = 0
        self._counters[ALLOWED] = calls

    def begun_count(self) -> int:
        return self._counters[BEGUN]

    def withdraw_unstarted(self) -> int:
        """Withdraw the calls that the worker has not begun, and return how many were withdrawn."""
        allowed = self._counters[ALLOWED]
        self._counters[ALLOWED] = DECIDING
        # Each process writes its own counter before it reads the other's. So either the worker sees DECIDING, or the
        # parent sees that the worker has claimed a call. This ordering needs a memory barrier. Python does not offer
        # one, but Linux guarantees one at every scheduling point.
        os.sched_yield()
        begun = min(allowed, max(self._counters[BEGUN], 0))  # the worker may have claimed one call too many
        self._counters[ALLOWED] = begun
        return allowed - begun

    def read_outcomes(self) -> bytes:
        """Return the outcomes that the worker has written since this method was last called. Raises BadFrame if the
        shared memory gives an invalid length for the outcomes.
        """
        first, end = self._bytes_read, self._counters[WRITTEN]
        if not first <= end <= SIZE - OUTCOMES:
            raise BadFrame(f"it claims to have written {end} bytes of outcomes, after {first}")
        if first == end:
            return b""
        self._bytes_read = end
        # Read with a system call, because on ARM the CPU could read the mapped data before it reads the length.
        return os.pread(self._file, end - first, OUTCOMES + first)

    def close(self) -> None:
        self._counters.release()
        self._memory.close()
        os.close(self._file)


def _anonymous_file() -> int:
    if sys.platform != "linux" or not hasattr(os, "memfd_create"):  # conda builds Python for an old C library
        raise OSError("this Python has no anonymous files")
    return os.memfd_create("palm-calls")
