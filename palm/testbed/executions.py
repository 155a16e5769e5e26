"""A file in which the servers of a real run note each execution, so that the runner can count the repeated messages.

The event log would not do. A killed process loses its last entries, which are those of the messages that run again.
"""

from __future__ import annotations

import os
from collections.abc import Hashable
from contextlib import suppress
from pathlib import Path

from palm.sim.repeats import Repeats


class ExecutionLog:
    """One process's file in the run's folder. Any thread may add to it."""

    def __init__(self, folder: str) -> None:
        self._descriptor = os.open(f"{folder}/executions-{os.getpid()}", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)

    def add(self, message: Hashable, step: Hashable) -> None:
        with suppress(OSError):  # the fault `disk-full` applies to every file of the process
            os.write(self._descriptor, f"{message!a}\t{step!a}\n".encode())


def count_repeats(folder: Path) -> int:
    repeats = Repeats()
    for file in folder.glob("executions-*"):
        with file.open() as lines:
            for line in lines:
                message, _, step = line.partition("\t")
                repeats.add(message, step)
    return repeats.count
