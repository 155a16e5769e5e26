"""Runs one message as a task in the simulator, and reports each step as it happens."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace

import msgspec

from palm.core.kinds import kind_of
from palm.core.route import Branching, RouteText, parse_route
from palm.core.text.printable import one_line
from palm.errors import BadRequest, NoSuchFunction, PalmError
from palm.payloads.declared import StringForm
from palm.server.servers import RegisteredServer
from palm.sim.kernel import NANOSECONDS
from palm.sim.timeline.explain import cite, describe, location
from palm.sim.timeline.model import AWAIT, CALL, RETURN, SEND, START, STORE_NOT_READY, Step
from palm.sim.timeline.targets import targets_of
from palm.sim.user_code import sandbox
from palm.sim.user_code.effects import Effect, Phase
from palm.sim.user_code.system.import_time import EPOCH_NS
from palm.tasks.names import is_django_route
from palm.tasks.requests import NewTask, request_for
from palm.tasks.table import TaskTable
from palm.testing.project.django_project import start_workers
from palm.testing.project.setup_function import Setup
from palm.testing.reproduction.values import CRASH, Event, Failure, Message
from palm.testing.simulate import Simulation

LEAD_S = 2
"""How long before the failure the simulation begins, so that the servers have started by then."""
MAX_WAIT_S = 3600
MAX_STEP_CHARACTERS = 160

Server = tuple[Callable[[], object], str, Sequence[str]]
"""A server's class, its name and its functions."""


class _FirstServer(RegisteredServer):
    """Stands in for the first server of a route that starts at a later stage. Its dispatcher passes the task on."""

    def unused(self, payload: bytes) -> None:
        """A server needs a function."""


class SimulatedRun:
    """One run of a message. `show` prints a line. The methods raise BadRequest if the message cannot run."""

    def __init__(
        self, sim: Simulation, message: Message, report: Callable[[Event], object], show: Callable[[str], None]
    ) -> None:
        self._sim, self._message, self._report = sim, message, report
        self._show = show
        self._route = parse_route(message.route)
        self._first = message.stage or 0
        self._start_ns = round(message.at.timestamp() * NANOSECONDS) - EPOCH_NS
        self._running_stage = ""
        self._exit: Failure | None = None

    def start_servers(self, servers: Sequence[Server], setup: Setup | None) -> None:
        sim = self._sim
        if self._start_ns < LEAD_S * NANOSECONDS:
            raise BadRequest(f"{self._message.at} is before the start of simulated time, on 14 November 2023")
        sim.cluster.world.kernel.jump(self._start_ns - LEAD_S * NANOSECONDS)
        if setup is not None:
            setup(sim)
        if is_django_route(str(self._route[0])):
            start_workers(sim)
        for server, name, functions in self._with_production_name(servers):
            if name not in sim.cluster.instances:  # the set-up function may have served it, or a fake
                has_leader = kind_of(server).parallel
                sim.serve(server, name=name, functions=functions, instances=2 if has_leader else 1)

    def _with_production_name(self, servers: Sequence[Server]) -> Sequence[Server]:
        """Give a lone server the name that it has got from `palm run --name`."""
        stage = self._route[self._first]
        if len(servers) != 1 or stage.server in self._sim.cluster.instances:
            return servers
        [(server, name, functions)] = servers
        if any(name == other.server for other in self._route) or not hasattr(server, stage.function):
            return servers
        self._show(f"serving {name!r} under the name {stage.server!r}")
        return [(server, stage.server, functions)]

    def finish(self) -> Failure | None:
        """Run the message, and return its error."""
        sim = self._sim
        route = self._runnable_route()
        if self._route[0].server not in sim.cluster.instances:
            sim.serve(_FirstServer, name=self._route[0].server, functions=["unused"])
        self._enqueue(route)
        sim.timeline.injector, sim.timeline.on_exit = self._on_step, self._on_exit
        task, deadline_s = sim.client().task(self._message.id), sim.now + MAX_WAIT_S
        while sim.now < deadline_s:
            with suppress(PalmError):  # a timeout, or the task's own error
                task.results(timeout=10)
            if self._exit is not None:
                return self._exit
            info = task.info()
            if isinstance(info.error, BadRequest | NoSuchFunction):
                raise BadRequest(f"the message cannot run: {info.error}")
            if info.finished_at is not None:
                return None if info.error is None else Failure.of(info.error)
            self._require_servers(route)
        if not self._running_stage:
            raise BadRequest(f"no function has started in {MAX_WAIT_S} simulated seconds")
        return Failure("a hang", f"no result after {MAX_WAIT_S} simulated seconds", self._running_stage)

    def _require_servers(self, route: RouteText) -> None:
        needed = {stage.server for stage in parse_route(route)[self._first :]}
        for instance in self._sim.cluster.failed_starts():
            if instance.server in needed:
                raise BadRequest(f"{instance.name} failed to start: {instance.refused}")

    def _runnable_route(self) -> RouteText:
        """Return the route, up to a reduction, or to a stage behind the failed one whose server is not loaded."""
        served = self._sim.cluster.instances
        reducers = {spec.name for spec in self._sim.recording.servers if kind_of(spec.make).reduces}
        for position, stage in enumerate(self._route[self._first :], self._first):
            can_stop = position > self._first and not isinstance(self._route, Branching)
            if can_stop and stage.server in reducers:
                self._report(Event("reduction", str(stage)))
                return self._route_before(position, "a reduction needs the whole job")
            if stage.server in served:
                continue
            if can_stop and self._message.stage is not None:
                return self._route_before(position, "its server is not loaded")
            advice = "pass --settings" if is_django_route(str(stage)) else "name its file or module too"
            raise BadRequest(f"{stage} needs the server {stage.server!r}, which is not among {list(served)}: {advice}")
        route: RouteText = self._message.route
        return route

    def _route_before(self, position: int, reason: str) -> RouteText:
        self._show(f"stopping before {self._route[position]}, because {reason}")
        return list(map(str, self._route[:position]))

    def _enqueue(self, route: RouteText) -> None:
        """Store the task as it was before its last try, so that a dispatcher treats it as in production."""
        message, table = self._message, TaskTable(self._sim.journal, self._sim.cluster.namespace)
        is_split = len(message.payloads) > 1
        payload = msgspec.msgpack.encode(message.payloads) if is_split else message.payloads[0]
        request = request_for(route, at=message.at, headers=message.headers)
        table.add(request, [NewTask(message.id, message.form or StringForm.OTHER.value, payload)])
        with table.transaction() as tx:
            numbers = table.find(tx.raw, message.id, "number")
            changes = "state = 'scheduled', due_at = ?, resume_stage = ?, is_split = ?, failed_tries = ?, attempts = ?"
            earlier = message.tries - 1
            tx.update_waiting(changes, numbers, message.at.timestamp(), self._first, int(is_split), earlier, earlier)

    def _on_step(self, step: Step, phase: Phase, effect: Effect) -> None:
        if phase == "before" or step.execution is None or self._exit is not None:
            return
        if step.kind in (SEND, AWAIT) or step.outcome == STORE_NOT_READY:
            return
        if step.kind not in (START, RETURN) and step.source is None:  # PALM's own, such as a Django worker's query
            return
        with sandbox.entered(None):
            if step.kind == START:
                # A hook, or a function of a nested call, runs on behalf of a stage.
                is_stage = step.execution.function in map(str, self._route)
                earlier = self._running_stage or str(self._route[self._first])
                self._running_stage = step.execution.function if is_stage else earlier
                self._report(Event("started", self._running_stage))
            for name in _data_read_by(step):
                self._report(Event("read", name))
            elapsed_s = (step.at_ns - self._start_ns) / NANOSECONDS
            self._show(
                f"{elapsed_s:7.3f} s  {location(step.cited_line):<20}  {one_line(describe(step))[:MAX_STEP_CHARACTERS]}"
            )

    def _on_exit(self, step: Step) -> None:
        self._exit = self._exit or Failure(CRASH, f"the process ended itself at {cite(step)}", self._running_stage)


def _data_read_by(step: Step) -> list[str]:
    """Name the tables or the service on whose data a step's outcome depends. That of a write does too."""
    if step.kind in (START, RETURN):
        return []
    if step.kind == CALL:
        return [step.description]
    if step.statements:
        targets = [*targets_of(step), *targets_of(replace(step, writes=False))]
        return [f"{step.kind} table {target.name}" for target in targets]
    if step.kind in ("sqlite", "postgres"):  # connecting or committing
        return []
    return [f"{step.kind} {target.name}" for target in targets_of(step)] or [step.kind]
