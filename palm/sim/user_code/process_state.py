"""The state that the interpreter and the operating system would keep for one simulated process."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from typing import Any


@dataclass(slots=True)
class ProcessState:
    """Threads and exit status of a simulated process.

    Attributes:
        exits_cleanly: Whether the process exits normally instead of being killed, so that its open files are flushed.
        threads: Number of running threads, besides the main thread.
        main_thread: The result of `threading.current_thread()` outside those threads. Created on first use.
        pools: The process's own copy of each thread pool that it shares with other simulated processes.
        has_files: Whether the process has opened or locked a file.
        serial: The last number returned by `next_serial`.
    """

    exits_cleanly: bool = False
    threads: int = 0
    main_thread: threading.Thread | None = None
    pools: dict[Any, Any] = field(default_factory=dict)
    has_files: bool = False
    serial: int = 0

    def next_serial(self) -> int:
        """Return a number that is unique in this process and the same in every run of one seed."""
        self.serial += 1
        return self.serial
