"""Lets hours or days pass in one example, and stops the test if the user's code would make that take too long."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import PurePath

from palm.errors import BadRequest
from palm.search.idle_time import BRISK
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code.origin import SourceLine, current_stack
from palm.sim.user_code.user_files import is_user_file, short_name
from palm.testing.simulate import Simulation

MAX_WAKE_UPS = 1_000
"""How often one line of one process, or one task, may wake in a wait. That already takes seconds in each example."""
MAX_BUSY_S = 2 * 3600
"""How much of a wait may have to be simulated in full, with all the heartbeats."""


class NotIdle(BadRequest):
    """A wait would take too long. That is so in most examples, so there is nothing to shrink."""


class Wait:
    """One wait of a simulation that has recovered from its faults."""

    def __init__(self, sim: Simulation, machine: str) -> None:
        self._sim = sim
        self._machine = machine
        self._kernel = sim.cluster.world.kernel
        self._began_ns = self._simulated_ns
        self._counted_executions = len(sim.timeline.executions)
        self._wake_ups = Counter[tuple[str, str]]()
        """By the process, if it has its own count, and the name for the error."""

    def run(self, until_ns: int, is_done: Callable[[], bool] | None = None) -> None:
        """Run until the given time, or until `is_done` returns True. Raises `NotIdle` at a limit."""
        with self._counting_timers():
            self._sim.idle_time.run(until_ns, is_done, BRISK, self._check_limits)

    @property
    def _simulated_ns(self) -> int:
        return self._kernel.now - self._sim.idle_time.skipped_ns

    @contextmanager
    def _counting_timers(self) -> Iterator[None]:
        self._kernel.wrap_timer = self._counted
        try:
            yield
        finally:
            self._kernel.wrap_timer = None

    def _counted(self, host: Host, callback: Callable[[], None]) -> Callable[[], None]:
        """Return a timer's callback that counts a wake-up. Most timeouts are cancelled, and do not count."""
        if self._sim.timeline.current_execution() in self._sim.timeline.running:
            return callback  # a function that polls a lock ends by itself
        stack = current_stack()
        lines = [line for line in stack if is_user_file(line.file)] or stack[:1]
        if not lines:
            return callback

        def count_and_call() -> None:
            self._wake_ups[host.name, f"the thread or task of {host.name} that waits at {_describe(lines[-1])}"] += 1
            callback()

        return count_and_call

    def _check_limits(self) -> None:
        executions = self._sim.timeline.executions
        for execution in executions[self._counted_executions :]:
            self._wake_ups["", f"the schedule or caller of {execution.function}"] += 1
        self._counted_executions = len(executions)
        for (_, name), count in self._wake_ups.most_common(1):
            if count > MAX_WAKE_UPS:
                raise self._error(f"{name} woke more than {MAX_WAKE_UPS:,} times in one wait")
        # Each wake-up takes some seconds too, and its own limit gives the better message.
        if self._simulated_ns - self._began_ns > MAX_BUSY_S * NANOSECONDS + self._wake_ups.total() * 20 * NANOSECONDS:
            raise self._error(f"{self._describe_work()} kept the cluster busy for over {MAX_BUSY_S // 3600} hours")

    def _describe_work(self) -> str:
        for execution in self._sim.timeline.running:
            return f"{execution.function}, which is still running on {execution.instance},"
        return "an open call, a watch of the store, or a task that no server runs"

    def _error(self, cause: str) -> NotIdle:
        return NotIdle(
            f"{cause}, and only idle time can be skipped. Give the server a shorter duration for the test, and put "
            f"that in {self._machine}.palm_durations"
        )


def _describe(line: SourceLine) -> str:
    """A library's file needs its folder, as in `psycopg_pool/pool.py:620`."""
    name = short_name(line.file) if is_user_file(line.file) else "/".join(PurePath(line.file).parts[-2:])
    return f"{name}:{line.line}"
