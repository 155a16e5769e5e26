"""The state that the interpreter and the operating system would keep for one simulated process."""

from __future__ import annotations

import threading
from dataclasses import dataclass


@dataclass(slots=True)
class ProcessState:
    """Threads and exit status of a simulated process.

    Attributes:
        exits_cleanly: It ends in an orderly way and is not killed, so its open files are flushed.
        threads: Number of running threads, besides the main thread.
        main_thread: The result of `threading.current_thread()` outside those threads. Created on first use.
        draws: Number of random delays generated for its effects so far.
    """

    exits_cleanly: bool = False
    threads: int = 0
    main_thread: threading.Thread | None = None
    draws: int = 0
