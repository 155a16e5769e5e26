"""`Standby` decides when a process that waits for a named job may take it over.

A running job commits at least every `HEARTBEAT_INTERVAL_S`. The standby watches the number of its last commit, and so
compares no clocks of different machines.
"""

from __future__ import annotations

import time
from typing import Callable

from palm.errors import JobTakenOver, JournalError
from palm.messaging.core import ClientCore
from palm.named_jobs.jobs import HEARTBEAT_INTERVAL_S
from palm.ports.journal import confirmed_reads, timed_transaction

POLL_INTERVAL_S = 0.5
SILENT_POLLS = round(3 * HEARTBEAT_INTERVAL_S / POLL_INTERVAL_S)
"""How many polls in a row must find the same commit. Polls are counted instead of seconds, because a poll that hangs
shows nothing about the owner.
"""

NO_COMMIT = -1
"""The commit number of a job that does not exist."""


class Standby:
    """Watches one named job. `check` is called before each poll, and raises if the wait is to end."""

    def __init__(self, core: ClientCore, name: str, check: Callable[[], None]) -> None:
        self.token: str | None = None
        """The job's token, once it has been seen."""
        self._core, self._name, self._check = core, name, check

    def wait(self, own_claim: str, *, may_reopen: bool) -> int | None:
        """Wait until the job is new, stopped, silent or has the owner `own_claim`. Returns its commit number, on which
        the claim must depend, or None if it is finished. Raises JobTakenOver if it has been deleted.

        With `may_reopen`, a job that had finished before the wait counts as stopped.
        """
        last_commit, silent_polls = None, 0
        while True:
            self._check()
            state, commit, owner = self._poll()
            if state == "finished":
                return commit if may_reopen and last_commit is None else None
            silent_polls = silent_polls + 1 if commit is not None and commit == last_commit else 0
            if state == "stopped" or owner == own_claim or silent_polls >= SILENT_POLLS:
                return commit
            last_commit = commit
            time.sleep(POLL_INTERVAL_S)

    def _poll(self) -> tuple[str, int | None, str | None]:
        """Return the job's state, commit number and owner. The last two are None while the journal is unavailable."""
        query = "SELECT token, state, commits, owner FROM palm_jobs WHERE namespace = ? AND name = ?"
        try:
            with confirmed_reads(), timed_transaction(self._core.journal, self._core.timeout, read_only=True) as tx:
                rows = tx.execute(query, [self._core.namespace, self._name])
        except JournalError as error:
            if error.reason != "unavailable":
                raise
            return "running", None, None  # the owner cannot commit either
        token, state, commit, owner = rows[0] if rows else (None, "stopped", NO_COMMIT, None)
        if self.token not in (None, token):
            raise JobTakenOver(f"the job {self._name!r} was deleted while this process was standing by")
        self.token = token
        return state, commit, owner
