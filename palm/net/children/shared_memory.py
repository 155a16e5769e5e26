"""Memory that an instance shares with a process that runs its functions: see protos/worker.proto.

The process claims each call there, and writes there what became of it. The instance reads both whenever it likes, also
when the process is dead or stopped. No call needs the kernel, which would take longer than most functions.

It is a file without a name, which ends with the last process that has it, needs no disk, and is not in /dev/shm.
"""

from __future__ import annotations

import mmap
import os
import sys

from palm.errors import BadFrame

ALLOWED, BEGUN, WRITTEN = range(3)
OUTCOMES = 24
"""Where they begin, behind three numbers of 8 bytes."""
SIZE = 1 << 20

DECIDING = -1
"""In the place of the number of calls that may begin: the process waits for the next word."""


class CallMemory:
    def __init__(self, path: str) -> None:
        """The process finds it by `path`. Raises OSError where the system has no such memory."""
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
        """For the next `Work`: the process has nothing to do."""
        self._read = self._numbers[BEGUN] = self._numbers[WRITTEN] = 0
        self._numbers[ALLOWED] = calls

    def begun(self) -> int:
        return self._numbers[BEGUN]

    def take_back(self) -> int:
        """Let no more of them begin; how many more would have."""
        allowed = self._numbers[ALLOWED]
        self._numbers[ALLOWED] = DECIDING
        # Either the process sees that, or we see its claim, as both write before they read. Processors may swap the two
        # where no barrier is between them. Python has none, but Linux promises one wherever it may switch threads.
        os.sched_yield()
        begun = min(allowed, max(self._numbers[BEGUN], 0))  # it may have claimed one in vain
        self._numbers[ALLOWED] = begun
        return allowed - begun

    def ended(self) -> bytes:
        """What was written since the last time. Raises BadFrame where that cannot be."""
        first, end = self._read, self._numbers[WRITTEN]
        if not first <= end <= SIZE - OUTCOMES:
            raise BadFrame(f"it says that it has written {end} bytes of outcomes, after {first}")
        if first == end:
            return b""
        self._read = end
        # By a system call: from the mapping an ARM processor might read them before their number.
        return os.pread(self._file, end - first, OUTCOMES + first)

    def close(self) -> None:
        self._numbers.release()
        self._memory.close()
        os.close(self._file)


def _file_without_a_name() -> int:
    if sys.platform != "linux":
        raise OSError("only Linux has them")
    return os.memfd_create("palm-calls")
