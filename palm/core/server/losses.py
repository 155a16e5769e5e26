"""Tells clients which of their messages were forwarded to a dead or unresponsive instance, so that the clients can
resend those messages.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Iterable

from palm.core.delivery.lost_messages import report_lost
from palm.core.effect import Effect
from palm.core.event import InstanceDown, InstanceUp
from palm.core.message import JobId, Peer
from palm.core.peers.callers import Callers
from palm.core.peers.links import Links
from palm.core.server.dedup_tables import DedupTables
from palm.core.server.results import ResultSender


@dataclass(eq=False, repr=False)
class LossReporter:
    """Builds the reports that tell clients about messages lost at a later stage. The instance's deduplication tables
    show where each result was forwarded.
    """

    _server: str
    _tables: DedupTables
    _callers: Callers
    _next_stages: Links
    _results: ResultSender

    def on_leader_replaced(self, event: InstanceUp) -> list[Effect]:
        """Report the messages that were forwarded to an unresponsive leader, which a new leader has just replaced.

        A report makes the client resend the messages. At-most-once messages are left out of the report, because they
        must not be resent. The client keeps waiting for the old leader to answer those messages.
        """
        effects: list[Effect] = []
        for old_leader in [link.instance.peer for link in self._next_stages.leaders_replaced_by(event.instance)]:
            for (job, *_), table in self._tables.by_key.items():
                if job.client in self._callers and not self._results.is_at_most_once(job):
                    effects += report_lost(
                        job, table.messages_at(old_leader), event.instance.server, old_leader, suspect=False
                    )
        return effects

    def on_instance_down(self, event: InstanceDown) -> list[Effect]:
        """When an instance has left the registry, report the messages that were forwarded to that instance as possibly
        lost. Nothing is reported if the departed instance shut down gracefully.
        """
        link = self._next_stages.get(event.peer)
        if link is None or link.draining or link.instance.server != event.server:
            return []
        # An instance that was still responding has only lost its lease, unless its process is known to have exited.
        suspect = link.instance.role != "leader" and (link.suspected or event.died)
        effects: list[Effect] = []
        for (job, *_), table in self._tables.by_key.items():
            if job.client in self._callers:
                held, moved = table.messages_at(event.peer), table.pop_moved(event.peer)
                effects += report_lost(job, held, event.server, event.peer, suspect=suspect)
                if suspect:
                    effects += report_lost(job, moved, event.server, event.peer, suspect=True, kept=True)
        return effects

    def report_worker_death(self, worker: Peer, messages: Iterable[tuple[JobId, int]]) -> list[Effect]:
        """Tell clients that a worker died while holding these messages, and that the messages have been reassigned to
        other workers.

        Clients record the crash for each message, so that the crash count is not lost if the current leader dies too.
        """
        sequences_by_job: dict[JobId, set[int]] = {}
        for job, sequence in messages:
            if job.client in self._callers:
                sequences_by_job.setdefault(job, set()).add(int(sequence))
        return [
            report
            for job, sequences in sequences_by_job.items()
            for report in report_lost(job, sorted(sequences), self._server, worker, suspect=True, kept=True)
        ]
