"""Starts the processes of a web application, and chooses one for each request, as a load balancer does.

A framework's test client runs every request in one process, which hides the bugs of state that is kept in memory, such
as a stale cache. Here, successive requests go to different processes.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from palm.search.idle_time import IdleTime
from palm.sim.cluster import Cluster, ServerSpec, SimInstance
from palm.sim.host import Host
from palm.sim.services.applications import Application
from palm.sim.timeline.model import Execution, Timeline
from palm.sim.timing import default_service_time
from palm.sim.user_code.processes.web_applications import ApplicationState
from palm.testing.web.after_response import AfterResponse
from palm.testing.web.connection import Connection, Exchange
from palm.testing.web.libraries import Libraries
from palm.testing.web.process import WebProcess
from palm.testing.web.realistic_connection import RealisticConnection
from palm.testing.web.separation import held_by_test


class WebSimulation(Protocol):
    """The parts of a `Simulation` that its web servers use."""

    cluster: Cluster
    timeline: Timeline
    idle_time: IdleTime
    is_settled: Callable[[], bool]
    is_settled_except_late_delays: Callable[[], bool]
    excuses_request: Callable[[Execution], bool]
    route_request: Callable[[Exchange, Sequence[str]], int]
    after_response: AfterResponse

    @property
    def now(self) -> float: ...

    @property
    def _web_libraries(self) -> Libraries: ...

    @property
    def _web_state(self) -> ApplicationState: ...


class ProcessPool:
    """Starts the processes of one application, and gives them requests in turn.

    Attributes:
        waiting: The callbacks that wake the clients which wait for a process or a response.
        requests: The number of requests so far.
        responses: The status and the call of each request that has been answered.
        thread: The id of the test's thread.
    """

    def __init__(
        self, sim: WebSimulation, app: Application, name: str, count: int, client_machine: str, *, is_realistic: bool
    ) -> None:
        self.sim = sim
        self.name = name
        self.is_realistic = is_realistic
        self._client_machine = client_machine
        self.waiting: list[Callable[[], None]] = []
        self.requests = 0
        self.responses: list[tuple[int, Execution]] = []
        self.thread = threading.get_ident()
        self._processes: dict[int, WebProcess] = {}
        """The latest process of each instance, by its index."""
        self.next_index = 0
        self.spec = ServerSpec(
            name=name,
            make=app,
            machines=[f"{name}[{index}]" for index in range(count)],
            service=default_service_time(sim.cluster.world.kernel.seed, name),
            start_program=self._start_process,
        )
        sim.cluster.add_server(self.spec)

    @property
    def is_starting(self) -> bool:
        return any(process.is_starting and not process.host.suspended for process in self._processes.values())

    def take_start_failure(self) -> Exception | None:
        """Return the reason why the application did not start, if no process has. The caller must raise it."""
        instances = self.sim.cluster.instances[self.name]
        if any(instance.is_up for instance in instances):
            return None
        for instance in instances:
            instance.reported = instance.refused
        return next((instance.refused for instance in instances if instance.refused), None)

    def live_processes(self) -> list[WebProcess]:
        """Return the processes that accept requests, beginning with the one whose turn it is."""
        in_turn = sorted(self._processes, key=lambda index: (index < self.next_index, index))
        processes = [self._processes[index] for index in in_turn]
        return [process for process in processes if process.is_serving and not process.host.suspended]

    def take_turn(self, exchange: Exchange) -> WebProcess:
        """Return the process for a request. One must be live."""
        self.sim._web_state.pass_on_changes()
        live = self.live_processes()
        # The later requests keep their turns even if this one goes elsewhere, so that only one thing differs.
        self.next_index = live[0].index + 1
        if not self.is_realistic:
            return live[0]
        return live[self.sim.route_request(exchange, [process.host.name for process in live])]

    def connect(self, exchange: Exchange, host: Host, *, raises: bool) -> Connection:
        """Open a connection. `raises` says whether an exception after the response fails the test."""
        sim, network = self.sim, self.sim.cluster.world.network
        if not self.is_realistic:
            return Connection(network, sim.timeline, self._client_machine, host, exchange)
        sim.after_response.follow(exchange)
        on_error = partial(sim.after_response.on_error, exchange) if raises else lambda error: None
        return RealisticConnection(network, sim.timeline, self._client_machine, host, exchange, on_error)

    def notify(self) -> None:
        while self.waiting:
            self.waiting.pop(0)()

    def _start_process(self, instance: SimInstance, host: Host) -> WebProcess:
        sim = self.sim
        app: Application = instance.make or self.spec.make
        sim._web_state.add(app, held_by_test())
        process = WebProcess(instance, host, app, sim.timeline, sim.cluster.recorder, self._on_process_change)
        sim._web_libraries.trace_tasks(host.loop())
        self._processes[instance.index] = process
        self._on_process_change()
        return process

    def _on_process_change(self) -> None:
        # One process starts at a time, because many a lifespan creates tables, which only one may do.
        starting = [process for process in self._processes.values() if process.is_starting]
        if starting and not any(process.has_begun for process in starting):
            starting[0].begin()
        self.notify()
