"""Sends recorded requests to two simulated processes: one after the other, overlapping, or with a kill.

All runs share one simulation, because making one costs several times as much as a request. Before each, the processes
are restarted, and the rows, the files and the wall clock are set back.
"""

from __future__ import annotations

import asyncio
import copy
import re
from collections import Counter
from collections.abc import Callable, Coroutine, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from palm.errors import StartFailed
from palm.sim.kernel import NANOSECONDS
from palm.sim.libraries.django import caches as django_caches
from palm.sim.timeline.functions import error_types_of
from palm.sim.timeline.model import MAX_STEPS, Execution, Step, Timeline
from palm.sim.user_code.effects import SQL_KINDS, Delay, Effect, Fault, Kill, Phase
from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.testing.findings.facts import Fact
from palm.testing.simulate import Simulation
from palm.testing.suite_check.databases.rows import DatabaseCopy, RowChanges, bare_name, facts_of
from palm.testing.suite_check.recording.requests import Request, Write, writes_in
from palm.testing.suite_check.replay import applications
from palm.testing.suite_check.replay.locks.table import LOCK, Lock
from palm.testing.suite_check.replay.probes import Probes
from palm.testing.suite_check.replay.server_errors import describe_origin, watch_errors
from palm.testing.suite_check.replay.stand_ins import StandIns
from palm.testing.suite_check.replay.statements import sql_of
from palm.testing.suite_check.results import NotChecked, ReplayDiffers
from palm.testing.suite_check.sends.model import OUTGOING, Send
from palm.testing.suite_check.sends.watcher import SendWatcher

GAP_S = 0.02
"""The pause after a request, in which its background threads and tasks can finish."""
MAX_REQUEST_S = 300
"""The simulated time after which a request counts as hanging."""
HUNG = 504
"""The status that stands for a request without a response, as it would at a proxy."""

_POLL_INTERVAL_S = 0.001
_STATEMENT_START = re.compile(r"[A-Za-z_\"`.,* ]{0,60}")
"""The SQL before its first value, because values may differ from run to run."""


class ReplayAnswer(NamedTuple):
    """The status of a response, and the class of the exception behind it, if there was one."""

    status: int
    error: str = ""


@dataclass(eq=False, slots=True)
class ReplayRun:
    """The outcome of sending some requests.

    Attributes:
        answers: The answer of each request, by its position.
        facts: The changes to the database.
        first_facts: The changes after the first request alone, unless the requests overlapped.
        fault_step: The statement at which the first request was held or killed, if it got there.
        failed_mutations: The positions of the GraphQL mutations that answered with errors, whatever their status.
        sends: The mails, tasks and other outgoing calls, in order.
        requests: The requests, in the order in which they were sent.
        first_changes: The rows behind `first_facts`, in a serial run.
        locks: The locks that the requests took, but that the test's settings disable.
        results: A hash of each row that a read has returned, for the tables that the requests write.
        origins: For each request that failed or hung, a sentence that says where, or "" if that is unknown.
    """

    timeline: Timeline
    answers: dict[int, ReplayAnswer] = field(default_factory=dict)
    facts: list[Fact] = field(default_factory=list)
    first_facts: list[Fact] = field(default_factory=list)
    fault_step: Step | None = None
    failed_mutations: set[int] = field(default_factory=set)
    sends: list[Send] = field(default_factory=list)
    requests: list[Request] = field(default_factory=list)
    first_changes: dict[str, RowChanges] = field(default_factory=dict)
    locks: list[Lock] = field(default_factory=list)
    results: dict[Step, list[int]] = field(default_factory=dict)
    origins: dict[Execution, str] = field(default_factory=dict)

    def statements(self, turn: int) -> list[Step]:
        """Return the SQL of the request that was sent first (0) or second (1)."""
        return [step for step in self.timeline.executions[turn].steps if step.kind in SQL_KINDS and step.description]


def writes_of(step: Step) -> list[Write]:
    return [write for sql, _ in step.statements for write in writes_in(sql)]


class Moment(NamedTuple):
    """Identifies a statement in every run. Its number would not, because the first run also fills caches.

    Attributes:
        place: The application's lines that led to the statement, and the start of its SQL.
        repetition: How many statements of the request had that place before.
    """

    place: Hashable
    repetition: int


class Moments:
    """Names the statements of one request. It must see them all, in order."""

    def __init__(self) -> None:
        self._seen = Counter[Hashable]()

    def of(self, step: Step) -> Moment:
        start = _STATEMENT_START.match(step.description)
        place = step.source, step.site and step.site.lines, start and start[0]
        self._seen[place] += 1
        return Moment(place, self._seen[place] - 1)


class Commits:
    """Tells which of a request's statements make new writes durable. It must see them all, in order, once done."""

    def __init__(self) -> None:
        self._has_written = False

    def is_commit(self, step: Step) -> bool:
        has_failed = step.outcome.startswith(("raised", "error"))
        if not step.is_in_transaction and not step.description.upper().startswith(("COMMIT", "END")):
            self._has_written = False  # an earlier transaction has been rolled back
        self._has_written |= bool(writes_of(step)) and not has_failed
        if step.is_uncommitted or has_failed or not self._has_written:
            return False
        self._has_written = False
        return not step.description.upper().startswith("ROLLBACK")


class Runs:
    """Replays two requests, at positions 0 and 1, which may be the same one twice.

    Attributes:
        database: The database that the runs use.
        runs_lifespan: Whether the processes of an ASGI application run its lifespan.
        serial_runs: The results of `serial` so far.
        overlapped_runs: The results of `overlapped` so far, with its arguments.
    """

    def __init__(
        self,
        sim: Simulation,
        requests: Sequence[Request],
        database: DatabaseCopy,
        stand_ins: StandIns,
        probes: Probes,
        start_s: int,
        on_new_run: Callable[[], None],
    ) -> None:
        self.runs_lifespan = requests[-1].has_lifespan
        self.serial_runs: list[ReplayRun] = []
        self.overlapped_runs: dict[ReplayRun, tuple[Sequence[int], Moment, int]] = {}
        self._send_watcher = SendWatcher(sim.timeline)
        self._sim, self._requests, self.database, self._stand_ins = sim, requests, database, stand_ins
        self._start_s, self._on_new_run = start_s, on_new_run
        self._probes = probes
        self._written_tables = {write.table for request in requests for write in request.writes}
        self._origins: dict[Execution | None, str] = {}
        self._handled_errors: dict[Execution | None, str] = {}
        watch_errors(self._on_error_origin, self._on_handled_error)
        if requests[0].is_asgi:
            app = applications.wrap_asgi(requests, stand_ins, lambda: self.runs_lifespan)
        else:
            app = applications.wrap_wsgi(requests, stand_ins)
        for request in requests:
            sim._web_state.add(request.app, ())
            if request.delivery is not None:
                sim._web_state.add_server(request.delivery.server)
        self._server = sim.serve_web(app, instances=2)
        self._is_fresh = True

    def serial(self, order: Sequence[int], *, late_s: float = 0.0) -> ReplayRun:
        """Send the requests one after the other. `late_s` delays them, which reveals the values that hold a time."""

        async def send(run: ReplayRun) -> None:
            if self._requests[0].delivery is not None:
                # Tasks often record their worker. A late run begins on the other host, so that its name is masked.
                self._server._pool.next_index = 1 if late_s else 0
            for turn, position in enumerate(order):
                # A long gap could let a rate limit's window pass, which changes more than the times.
                await asyncio.sleep(late_s if turn == 0 else late_s / 50)
                await self._send(run, position)
                if turn == 0:
                    with outside_user_code():
                        run.first_changes = self._read_changes()
                        run.first_facts = facts_of(self.database.tables, run.first_changes)

        self.serial_runs.append(self._run(send, lambda run, step, phase: None))
        return self.serial_runs[-1]

    def with_other_keys(self) -> tuple[ReplayRun, dict[Step, list[Fact]]]:
        """Send only the first request, to tables that generate other keys. Also returns the changes at each commit."""
        committed: dict[Step, list[Fact]] = {}
        unread: list[Step] = []

        def read_commit(run: ReplayRun, step: Step, phase: Phase) -> None:
            # This waits for the next step, because SQLite commits `INSERT ... RETURNING` only once its row is fetched.
            if unread:
                committed[unread.pop()] = self._read_facts()
            if phase == "after" and not step.is_uncommitted and (step.writes or step.is_in_transaction):
                unread.append(step)

        async def send(run: ReplayRun) -> None:
            with outside_user_code():
                self.database.skip_keys()
            await self._send(run, 0)
            run.first_facts = self._read_facts()

        return self._run(send, read_commit), committed

    def overlapped(
        self, order: Sequence[int], moment: Moment, hold_ns: int, *, enforces_locks: bool = False
    ) -> ReplayRun:
        """Hold the first request before one of its statements or locks, and send the second meanwhile.

        With `enforces_locks`, the locks work that the test's settings disable.
        """
        moments = Moments()

        def hold(run: ReplayRun, step: Step, phase: Phase) -> Fault | None:
            return Delay(hold_ns) if phase == "before" and moments.of(step) == moment else None

        async def send(run: ReplayRun) -> None:
            first = asyncio.ensure_future(self._send(run, order[0]))
            while run.fault_step is None and not first.done():
                await asyncio.sleep(_POLL_INTERVAL_S)
            await asyncio.gather(first, self._send(run, order[1]))

        run = self._run(send, hold, enforces_locks=enforces_locks)
        self.overlapped_runs[run] = order, moment, hold_ns
        return run

    def killed(self, commit: int) -> ReplayRun:
        """Kill the first request's process after that many commits, and then send the second."""
        commits, seen = Commits(), list[Step]()

        def kill(run: ReplayRun, step: Step, phase: Phase) -> Fault | None:
            if phase == "after" and step.kind in SQL_KINDS and commits.is_commit(step):
                seen.append(step)
            return Kill() if len(seen) == commit else None

        return self._killed_by(kill)

    def killed_after(self, moment: Moment) -> ReplayRun:
        """Kill the first request's process after a statement or a send, and then send the second."""
        moments = Moments()
        return self._killed_by(
            lambda run, step, phase: Kill() if phase == "after" and moments.of(step) == moment else None
        )

    def _killed_by(self, kill: Callable[[ReplayRun, Step, Phase], Fault | None]) -> ReplayRun:
        async def send(run: ReplayRun) -> None:
            await self._send(run, 0)
            run.first_facts = self._read_facts()
            await self._send(run, 1)

        return self._run(send, kill)

    def _run(
        self,
        send: Callable[[ReplayRun], Coroutine[Any, Any, None]],
        choose_fault: Callable[[ReplayRun, Step, Phase], Fault | None],
        *,
        enforces_locks: bool = False,
    ) -> ReplayRun:
        sim, timeline = self._sim, self._sim.timeline
        self._reset()
        timeline.steps, timeline.executions = [], []
        run = ReplayRun(copy.copy(timeline))
        self._probes.locks.begin_run(run.locks, is_enforced=enforces_locks)
        fault_kinds = SQL_KINDS | ({OUTGOING, LOCK} if enforces_locks else {OUTGOING})
        self._send_watcher.sends = run.sends

        def inject(step: Step, phase: Phase, effect: Effect) -> Fault | None:
            if phase == "after" and step.statements and not step.writes:
                self._note_result(run, step, effect)
            is_first = timeline.executions[:1] == [step.execution]
            if run.fault_step is not None or step.kind not in fault_kinds or not is_first:
                return None
            if (fault := choose_fault(run, step, phase)) is not None:
                run.fault_step = step
                event = "is killed" if isinstance(fault, Kill) else "waits while the other request runs"
                timeline.note(f"`{step.instance}` {event}", instance=step.instance, is_fault=True)
            return fault

        timeline.injector = inject
        sim.complete(send(run))
        timeline.injector, self._send_watcher.sends = None, []
        if timeline.is_full:
            raise NotChecked(f"two of its requests take more than {MAX_STEPS:,} steps")
        timeline.steps, timeline.executions = [], []
        run.facts = self._read_facts()
        return run

    def _note_result(self, run: ReplayRun, read: Step, effect: Effect) -> None:
        sql = sql_of(read).lower()
        may_be_stale = any(table in sql for table in self._written_tables)
        if may_be_stale and (rows := self._probes.result_of(read, effect)) is not None:
            run.results[read] = rows

    def _reset(self) -> None:
        sim = self._sim
        names = [] if self._is_fresh else [instance.name for instance in self._server.instances]
        self._is_fresh = False
        for name in names:
            sim.crash(name)
        self._stand_ins.forget_processes()
        for server in sim._services.redis.values():
            server.execute(0, "FLUSHALL")
        self._on_new_run()
        if names:
            sim.run(GAP_S)  # until the database has seen the connections close
            self.database.restore()
        for name in names:
            sim.restart(name)
        self._set_clock()
        try:
            self._client = self._server.async_client(timeout=MAX_REQUEST_S)
        except StartFailed:
            raise ReplayDiffers("the application's lifespan fails in the simulator") from None
        if self.runs_lifespan:
            self.database.restore()  # it may have created its tables again, or added its first rows
        self._set_clock()

    def _set_clock(self) -> None:
        """Begin each run at the same whole second, so that no verdict depends on the moment of the test."""
        kernel = self._sim.cluster.world.kernel
        kernel.wall_offset = self._start_s * NANOSECONDS - EPOCH_NS - kernel.now

    async def _send(self, run: ReplayRun, position: int) -> None:
        request, known = self._requests[position], len(run.timeline.executions)
        run.requests.append(request)
        try:
            response = await self._client.request(request.method, "/", headers={applications.POSITION: str(position)})
            answer = ReplayAnswer(response.status_code)
            if applications.FAILED_MUTATION in response.headers:
                run.failed_mutations.add(position)
        except Exception as error:  # the application's own, which a real server turns into a 500
            is_hung = "TimeoutException" in error_types_of(error) and not run.timeline.executions[known].outcome
            answer = ReplayAnswer(HUNG, "no response") if is_hung else ReplayAnswer(500, _name_of(error))
            if not is_hung:
                self._origins.setdefault(run.timeline.executions[known], describe_origin(error))
        if answer.status in (500, HUNG):
            run.origins[run.timeline.executions[known]] = self._origins.get(run.timeline.executions[known], "")
        if answer.status >= 500 and not answer.error:
            answer = answer._replace(error=self._handled_errors.get(run.timeline.executions[known], ""))
        run.timeline.executions[known].payload = request.endpoint  # for the report; the real path may contain a token
        run.answers[position] = answer
        await asyncio.sleep(GAP_S)

    def _on_handled_error(self, error: BaseException) -> None:
        self._handled_errors.setdefault(self._sim.timeline.current_execution(), _name_of(error))
        self._on_error_origin(describe_origin(error))

    def _on_error_origin(self, sentence: str) -> None:
        self._origins.setdefault(self._sim.timeline.current_execution(), sentence)

    def _read_facts(self) -> list[Fact]:
        with outside_user_code():
            return facts_of(self.database.tables, self._read_changes())

    def _read_changes(self) -> dict[str, RowChanges]:
        caches = django_caches.table_names()
        return {table: rows for table, rows in self.database.changes().items() if bare_name(table) not in caches}


def _name_of(error: BaseException) -> str:
    """Return the class of an exception. Its message is left out, because it often quotes a row or a statement."""
    while isinstance(error, BaseExceptionGroup):
        error = error.exceptions[0]
    return type(error).__name__
