"""`Watchdog`, which reports a dispatcher that has been unable to do its work for some time."""

from __future__ import annotations

import logging
import time

from palm.errors import PalmError
from palm.ports.host import Timer
from palm.runtime.server_instance import ServerInstance

CHECK_INTERVAL_NS = 4_000_000_000

FAILED_CHECKS = 3
"""How many checks in a row must find an error, or no progress, before the instance reports a problem."""

WARNING_INTERVAL_S = 60.0

log = logging.getLogger("palm.server")


class Watchdog:
    """Checks run on the instance's event loop, so they also notice a dispatcher that is waiting for the journal. The
    dispatcher's thread calls `on_progress` and `on_error`.
    """

    def __init__(self, instance: ServerInstance) -> None:
        self._instance = instance
        self._timer: Timer | None = None
        self._has_progress = False
        self._error = ""
        self._failed_checks = 0
        self._warned_at: float | None = None
        """When the current error was last logged, or None if the last check has passed."""

    def start(self) -> None:
        host = self._instance.host
        self._timer = host.call_at(host.now() + CHECK_INTERVAL_NS, self._check)

    def stop(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def on_progress(self) -> None:
        self._has_progress = True

    def on_error(self, error: PalmError) -> None:
        self._error = str(error)
        if self._warned_at is None or time.monotonic() - self._warned_at >= WARNING_INTERVAL_S:
            self._warned_at = time.monotonic()
            log.warning("cannot dispatch the tasks of %s, and will keep trying: %s", self._instance.name, error)

    def _check(self) -> None:
        cause = self._error or ("" if self._has_progress else "the journal does not answer")
        self._error, self._has_progress = "", False
        self._failed_checks = self._failed_checks + 1 if cause else 0
        self._instance.health.report_task_problem(cause if self._failed_checks >= FAILED_CHECKS else "")
        if not cause and self._warned_at is not None:
            self._warned_at = None
            log.warning("the tasks of %s are being dispatched again", self._instance.name)
        self.start()
