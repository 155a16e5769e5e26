"""`JobThreads` starts the threads of a running named job, lets them wait for each other, and stops them together."""

from __future__ import annotations

import logging
from collections import Counter
from typing import Callable, Literal

from palm.core.text.printable import log_text
from palm.errors import PalmError
from palm.messaging.core import ClientCore
from palm.named_jobs.monitor import Monitor
from palm.named_jobs.progress import JobStopped

Role = Literal["reader", "sender", "helper", "outbox", "iterator"]

FOREVER_S = 1e9


class JobThreads:
    """The threads of one run of a named job. The first error in any of them stops them all.

    A run opens its sinks and finds its servers (`pending_opens`), processes its messages, and then lets the remaining
    threads finish (`is_draining`).
    """

    def __init__(self, core: ClientCore, job_name: str) -> None:
        self._world = core.world
        self._job_name = job_name
        self.changed = Monitor()
        """The run's only lock. Hold it while changing anything that another thread waits for, and notify afterwards."""
        self.running = Counter[Role]()
        """The number of threads of each role that have not ended."""
        self.pending_opens = 1
        """The number of startup steps that have not finished: opening each sink, and finding the route's servers. The
        source is not read until this count is zero.
        """
        self.is_draining = False
        """Set once the outcomes of all messages are committed, to tell the remaining threads to finish."""
        self.is_stopping = False
        self.on_stop: list[Callable[[], None]] = []
        """Callbacks that wake the threads which are waiting for something other than `changed`."""
        self.error: BaseException | None = None
        """The error that has stopped the run."""
        self.late_error: Exception | None = None
        """The error to raise once the sinks have written all results."""

    def spawn(self, role: Role, body: Callable[[], None]) -> None:
        """Call `body` on a new thread. If it raises, the run stops."""

        def run() -> None:
            try:
                body()
            except JobStopped:
                pass
            except (Exception, SystemExit) as error:  # raised again by `Client.run`
                # Objects of SQLite and Django work only on the thread that created them. Their errors have no type of
                # their own, and a wrong guess only adds a note.
                if "thread" in str(error) and not isinstance(error, PalmError):
                    error.add_note("PALM calls sources and sinks on their own threads: connect on first use")
                self.stop(error)
            with self.changed:
                self.running[role] -= 1
                self.changed.notify_all()

        with self.changed:
            self.running[role] += 1
        self._world.spawn(role, run)

    def stop(self, error: BaseException | None) -> None:
        """Make every `wait` raise JobStopped. Only the first error is kept."""
        with self.changed:
            if not self.is_stopping:
                self.is_stopping = True
                self.error = error
            self.changed.notify_all()
            for callback in self.on_stop:
                callback()

    def take_error(self) -> BaseException | None:
        """Return `error` and clear it. Its traceback leads here, and the cycle would keep the run's payloads."""
        error, self.error = self.error, None
        return error

    def wait(self, is_done: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait until `is_done()` returns true. Returns False if `timeout_s` seconds pass first. Raises JobStopped if
        the job is stopping.
        """
        with self.changed:
            # Always use a timeout: the simulator forbids an unlimited wait on the thread that reads a job's payloads.
            wait_s = FOREVER_S if timeout_s is None else timeout_s
            has_happened = self.changed.wait_for(lambda: self.is_stopping or is_done(), wait_s)
        if self.is_stopping:
            raise JobStopped
        return has_happened

    def mark_opened(self) -> None:
        with self.changed:
            self.pending_opens -= 1
            self.changed.notify_all()

    def wait_until_opened(self) -> None:
        self.wait(lambda: not self.pending_opens)

    def warn(self, text: str) -> None:
        """Log a warning that begins with the job's name."""
        if self._world.warn is not None:
            logging.getLogger("palm.client").warning("job %r: %s", self._job_name, log_text(text))
