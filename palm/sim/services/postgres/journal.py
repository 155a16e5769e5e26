"""Runs PALM's production journal on the simulation's PostgreSQL database."""

from __future__ import annotations

import re
from contextlib import closing, contextmanager

from palm.journal.pool import PooledJournal
from palm.ports.journal import channel_id
from palm.sim.database_journal import DatabaseJournal
from palm.sim.journal import SimJournal
from palm.sim.kernel import Trace
from palm.sim.services.postgres.backend import Backend, Batch
from palm.sim.services.postgres.database import Database
from palm.sim.services.postgres.server import NAME
from palm.sim.services.postgres.spare_journal import use_spare_journal
from palm.sim.services.postgres.wire import Message, pop_messages, startup_message
from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.patching.patches import patched


class Journals:
    """Opens the journals of one simulation's clients, and relays their notifications.

    In production each client listens in a thread that waits for real pipes. Here one connection listens for all of
    them. This class implements `palm.sim.services.service.Client` for that connection.
    """

    owner = "the journal's listener"
    is_tests_own = False

    def __init__(self, database: Database, simulated: SimJournal) -> None:
        self.simulated = simulated
        self._database = database
        self._backend = Backend(database, self)
        self._channels: dict[bytes, str] = {}
        self._is_migrated = False
        self._current_url = ""
        """The URL whose tables are known to be up to date. Checking them costs more than connecting does."""

    def open(self, url: str) -> PooledJournal | None:
        """Return a new handle on the journal, or None if the URL refers to another database."""
        if not re.search(rf"\b{self._database.server.port}\b", url):
            return None
        with outside_user_code():
            journal = DatabaseJournal(url, self.simulated, self.listen, migrates=url != self._current_url)
            if not self._is_migrated:  # as a deployment does, so that the migrations are not steps of every run
                self._is_migrated = True
                self._backend.submit(Batch([startup_message(NAME, NAME)], ""))
                self._migrate(journal)
                self._current_url = url
        return journal

    def _migrate(self, journal: PooledJournal) -> None:
        kernel = self._database.kernel
        # Only the first run migrates, and later runs with its seed must have the same trace.
        with patched(kernel, "trace", Trace(kernel, None)), closing(journal):
            with contextmanager(journal._transact)(False) as tx:  # `transaction` would migrate first
                use_spare_journal(tx, self._database.server)
            with journal.transaction(read_only=True):
                pass

    def listen(self, channel: str) -> None:
        if (name := channel_id(channel).encode()) not in self._channels:
            self._channels[name] = channel
            with outside_user_code():
                self._backend.submit(Batch([Message(b"Q", b"LISTEN %s\0" % name)], ""))

    def reply(self, data: bytes, outcome: str | None = None, *, is_uncommitted: bool = False) -> None:
        for message in pop_messages(bytearray(data)):
            if message.kind == b"A":
                name, text, _ = message.body[4:].split(b"\0")
                self.simulated.publish(self._channels[name], text.decode())

    def report_wait(self, holder: str) -> None:
        """Do nothing, because LISTEN does not wait."""

    def hang_up(self) -> None:
        """Do nothing, because subscribers also poll the journal."""
