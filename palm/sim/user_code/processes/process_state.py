"""The state that the interpreter and the operating system would keep for one simulated process."""

from __future__ import annotations

import threading
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from palm.sim.user_code.origin import Origin

MAIN_THREAD_ID, LOOP_THREAD_ID = 1, 2
"""The native ids of a server's main thread, and of the thread of its coroutines."""


@dataclass(slots=True)
class ProcessState:
    """The threads, files and exit status of a simulated process.

    Attributes:
        is_server: Whether the process runs a server, and not the test, a client or a service.
        is_web: Whether that server is a web application.
        exits_cleanly: Whether the process exits normally instead of being killed, so that its open files are flushed.
        exit_origin: Where user code ended the process, as with `os._exit`, if it did.
        threads: The number of running threads, not counting the main thread.
        main_thread: The object that `threading.current_thread()` returns in the main thread, created on first use.
        loop_thread: The same for the coroutines of a PALM server.
        loop_thread_id: The native id of the thread that runs coroutines.
        last_thread_id: The highest native id that a thread has had.
        free_thread_ids: The native ids of the threads that have ended.
        pools: The process's own copy of each thread pool that it shares with other simulated processes.
        caches: The `lru_cache` function that the process uses in place of each, if `ProcessCache` separates them.
        entry_points: The server's factory and class, or the function of a scenario's program, that the process runs.
        error_classes: Its classes of application errors by path, once it has needed them.
        wait_expired_ns: When a function's wait for a lock, an event or a condition has last timed out.
        serial: The last number returned by `next_serial`.
    """

    is_server: bool = False
    is_web: bool = False
    exits_cleanly: bool = False
    exit_origin: Origin | None = None
    threads: int = 0
    main_thread: threading.Thread | None = None
    loop_thread: threading.Thread | None = None
    loop_thread_id: int = LOOP_THREAD_ID
    last_thread_id: int = LOOP_THREAD_ID
    free_thread_ids: list[int] = field(default_factory=list)
    pools: dict[Any, Any] = field(default_factory=dict)
    caches: dict[Any, Any] | None = None
    entry_points: tuple[object, ...] = ()
    error_classes: dict[str, type] | None = None
    wait_expired_ns: float = -inf
    serial: int = 0

    def next_serial(self) -> int:
        """Return a number that is unique within this process, and reproducible in runs with the same seed."""
        self.serial += 1
        return self.serial

    def take_thread_id(self) -> int:
        """Return a native id for a new thread. As in the C library, it is that of the last thread to end, if any."""
        if self.free_thread_ids:
            return self.free_thread_ids.pop()
        self.last_thread_id += 1
        return self.last_thread_id
