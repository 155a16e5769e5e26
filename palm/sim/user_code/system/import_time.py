"""The clocks and random numbers for user code that runs outside any simulated process. Such code runs while a module is
imported, or while the simulator inspects a server object.

In this environment, time does not advance, and random numbers are determined by the simulation's seed and the
environment's name. A module may use the real network and subprocesses while it is being imported, because libraries
probe the system during their import. A server's constructor may not use the real network or subprocesses.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from random import Random
from typing import NoReturn

from palm.errors import HarnessError
from palm.sim.draws import DrawKey

EPOCH_NS = 1_700_000_000 * 1_000_000_000
"""The wall clock time at the start of a run: 14 November 2023."""


class ImportTimeEnvironment:
    """The clocks and random numbers that user code sees before any simulated process exists.

    This class implements `palm.sim.user_code.environment.Environment`.
    """

    def __init__(self, seed: int, name: str, *, refuses: bool) -> None:
        self.random: Random = DrawKey(seed, f"{name}/still").random(0)
        self.pid = 1
        self.process = None
        self.world = None
        self.machine = "nowhere"
        self.refuses = refuses
        self.thread = self.native_id = None

    def start_thread(self, body: Callable[[], None], thread: threading.Thread) -> None:
        raise HarnessError("a thread cannot run before its simulated process has started")

    def unspent_service_ns(self) -> int:
        return 0

    def wall(self) -> int:
        return EPOCH_NS

    def monotonic(self) -> int:
        return 0

    def entropy(self, count: int) -> bytes:
        return self.random.randbytes(count)

    def pause(self, duration: int) -> None:
        raise HarnessError(
            "cannot sleep during an import or in a constructor, where no time passes: sleep in a server function"
        )

    def wait(self, waiting: list[Callable[[], None]], limit: int | None) -> None:
        raise HarnessError("cannot wait for a lock or another thread during an import or in a constructor")

    def exit(self) -> NoReturn:
        raise HarnessError("a module or a constructor called os._exit or os.abort before the process had started")
