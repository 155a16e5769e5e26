"""The dashboard's data, as server-sent events. Each snapshot is made once and sent to every open page."""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import suppress
from typing import Any, Sequence

from aiohttp import hdrs, web

from palm.errors import JournalError, PalmError, RegistryError
from palm.gateway import dead_letters
from palm.gateway.alerts import alerts, missing_servers
from palm.gateway.concealment import HIDDEN, journal_for, observation_for
from palm.gateway.guard import granted_scopes
from palm.gateway.journal_watch import JournalView, JournalWatch
from palm.gateway.redaction import redact
from palm.gateway.route_graph import route_graph
from palm.gateway.tokens import Scope, Tokens
from palm.gateway.watch import ClusterWatch
from palm.messaging.dead_letters.file_store import DeadLetterStore, StoredDeadLetter
from palm.runtime.client.activity import last_errors
from palm.runtime.client.cluster_totals import ClusterTotals
from palm.runtime.client.observer import Observation
from palm.runtime.client.survey import InstanceStatus
from palm.runtime.release import release_of

EVENT_INTERVAL_S = 1.0
LETTERS_WAIT_S = 3.0
"""How long a snapshot waits for the dead letters, whose table may be locked. The page gives up after ten seconds."""

MAX_LETTERS = 50
MAX_ERRORS = 20
MAX_JOBS = 500
MAX_ALERTS = 100


class DashboardEvents:
    def __init__(
        self, watch: ClusterWatch, store: DeadLetterStore, journal: JournalWatch, namespace: str, tokens: Tokens
    ) -> None:
        self.is_stopping = False
        self._tokens = tokens
        self._watch = watch
        self._store = store
        self._journal = journal
        self._namespace = namespace
        self._observation: Observation | None = None
        self._journal_view = JournalView()
        self._events: dict[Scope, bytes] = {}
        """The encoded snapshot, by the scopes of its readers."""
        self._reading_letters: asyncio.Task[None] | None = None
        self._letters_version: object = None
        self._letters: list[StoredDeadLetter] = []

    async def stream(self, request: web.Request) -> web.StreamResponse:
        """`GET /events`: send a snapshot every second or two, until the page is closed or its token is replaced."""
        headers = {
            "Content-Type": "text/event-stream",
            "X-Accel-Buffering": "no",  # tells nginx to pass each event on at once
            "X-Palm-May-Operate": "yes" if Scope.OPERATE in granted_scopes(request) else "no",
        }
        response = web.StreamResponse(headers=headers)
        await response.prepare(request)
        while request.method != "HEAD" and not self.is_stopping:
            if self._tokens.scopes_of(request.headers.get(hdrs.AUTHORIZATION, "")) != granted_scopes(request):
                break
            await response.write(await self._next_event(granted_scopes(request)))
            await asyncio.sleep(EVENT_INTERVAL_S)
        return response

    async def _next_event(self, scopes: Scope) -> bytes:
        try:
            observation = await self._watch.observe()
            if observation is not self._observation:
                journal = (await self._journal.view())._replace(command_options=self._store.command_options)
                if not journal.error:  # reading from a failing database would delay the page
                    await self._refresh_letters()
                self._observation, self._journal_view, self._events = observation, journal, {}
            if scopes not in self._events:
                visible, journal = observation_for(scopes, observation), journal_for(scopes, self._journal_view)
                data = snapshot(visible, self._watch.totals, self._letters, journal) | {"namespace": self._namespace}
                self._events[scopes] = _event(data if Scope.OPERATE in scopes else redact(data))
            return self._events[scopes]
        except PalmError as error:
            is_shown = Scope.OPERATE in scopes or isinstance(
                error, RegistryError
            )  # the others name the dead letters' file
            return _event({"error": str(error) if is_shown else f"{type(error).__name__}: {HIDDEN}"})

    async def _refresh_letters(self) -> None:
        if self._reading_letters is not None and not self._reading_letters.done():
            return
        reading = self._reading_letters = asyncio.create_task(asyncio.to_thread(self._read_letters))
        await asyncio.wait([reading], timeout=LETTERS_WAIT_S)
        if reading.done():
            reading.result()

    def _read_letters(self) -> None:
        """Load the dead letters for the dashboard. There may be thousands of dead letters, so they are reloaded only
        after a change.
        """
        with suppress(JournalError):  # the dashboard already reports journal errors
            if (version := self._store.version()) != self._letters_version:
                self._letters, self._letters_version = self._store.all_without_payloads(), version


def snapshot(
    observation: Observation,
    totals: ClusterTotals,
    letters: Sequence[StoredDeadLetter] = (),
    journal: JournalView = JournalView(),
) -> dict[str, Any]:
    """Return everything that the dashboard shows, as JSON values. The caller must already have called
    `totals.record(observation)`.
    """
    jobs, backlog = observation.jobs(), observation.backlog()
    problems = alerts(observation, totals, jobs, len(letters), journal)
    errors = last_errors(observation.instances)
    return {
        "at": time.time(),
        "problems": [problem._asdict() for problem in problems[:MAX_ALERTS]],
        "problem_count": len(problems),
        "graph": route_graph(observation, totals, jobs),
        "jobs": [job.as_dict() for job in jobs[:MAX_JOBS]],
        "job_count": len(jobs),
        "held_job_count": sum(bool(job.cause) for job in jobs),
        "backlog": backlog,
        "waiting": observation.count_waiting(),
        "functions": [rate._asdict() for rate in totals.activity.rates()],
        "errors": [error._asdict() for error in errors[:MAX_ERRORS]],
        "error_count": len(errors),
        "missing": missing_servers(observation, totals),
        "instances": [_instance(status) for status in observation.instances],
        "letters": [dead_letters.as_dict(letter) for letter in letters[: -MAX_LETTERS - 1 : -1]],
        "letter_count": len(letters),
        **journal.as_dict(),
    }


def _instance(status: InstanceStatus) -> dict[str, Any]:
    """Return a compact description of a server instance. The description must be small because one update sent to the
    dashboard may describe a thousand instances.
    """
    instance, pong, report = status.instance, status.pong, status.report
    return {
        "server": instance.server,
        "id": instance.peer,
        "host": instance.host,
        "pid": instance.pid,
        "release": release_of(instance),
        "state": status.state,
        "broken": status.is_broken,
        "down": not status.takes_messages,
        "role": instance.role,
        "detail": status.detail,
        "in_flight": None if pong is None else pong.in_flight,
        "rate": None if status.rate is None else round(status.rate, 1),
        "cpu_s": None if report is None else report.cpu_s,
        "memory_bytes": None if report is None else report.memory_bytes,
    }


def _event(value: object) -> bytes:
    return b"data: " + json.dumps(value, separators=(",", ":")).encode() + b"\n\n"
