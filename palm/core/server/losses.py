"""Tells clients which messages went from here to an instance that is gone or silent, so that they send them again."""

from __future__ import annotations

from typing import Iterable

from palm.core.delivery.lost_messages import report_lost
from palm.core.effect import Effect
from palm.core.event import InstanceDown, InstanceUp
from palm.core.message import JobId, Peer
from palm.core.peers.callers import Callers
from palm.core.server.dedup_tables import DedupTables
from palm.core.server.forwarder import Forwarder
from palm.core.server.results import ResultSender


class Losses:
    """The losses that an instance of `server` reports. `memories` know which instances its answers went to."""

    def __init__(
        self, server: str, memories: DedupTables, callers: Callers, onward: Forwarder, results: ResultSender
    ) -> None:
        self._server = server
        self._memories = memories
        self._callers = callers
        self._onward = onward
        self._results = results

    def silenced(self, event: InstanceUp) -> list[Effect]:
        """A silent leader was replaced. Tell each client which of its messages that leader has. Messages that must not
        run twice wait for the silent leader's answer."""
        effects: list[Effect] = []
        for silent in self._onward.silenced_by(event.instance):
            for (job, *_), memory in self._memories.by_row.items():
                is_once = self._results.are_once(job)
                if job.client in self._callers and not is_once:
                    effects += report_lost(
                        job, memory.messages_at(silent), event.instance.server, silent, suspect=False
                    )
        return effects

    def gone(self, event: InstanceDown) -> list[Effect]:
        """An instance is gone. Tell each client which of its messages that instance had, unless it drained: then it has
        handed them over."""
        link = self._onward.link(event.peer)
        if link is None or link.leaving or link.instance.server != event.server:
            return []
        # Who was heard a moment ago has lost a lease only, unless its host says that it died.
        suspect = link.instance.role != "leader" and (link.suspected or event.died)
        effects: list[Effect] = []
        for (job, *_), memory in self._memories.by_row.items():
            if job.client in self._callers:
                there, moved = memory.messages_at(event.peer), memory.moved_from(event.peer)
                effects += report_lost(job, there, event.server, event.peer, suspect=suspect)
                if suspect:
                    effects += report_lost(job, moved, event.server, event.peer, suspect=True, kept=True)
        return effects

    def died_with(self, worker: Peer, messages: Iterable[tuple[JobId, int]]) -> list[Effect]:
        """A worker died with these messages, and others run them now. Clients count the death, so that the next leader
        hears of it from them if this one dies, too."""
        of_job: dict[JobId, set[int]] = {}
        for job, sequence in messages:
            if job.client in self._callers:
                of_job.setdefault(job, set()).add(int(sequence))
        return [
            word
            for job, sequences in of_job.items()
            for word in report_lost(job, sorted(sequences), self._server, worker, suspect=True, kept=True)
        ]
