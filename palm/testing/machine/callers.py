"""The clients of a `ModelMachine`. Each makes its calls one after another, and all of them record one history.

Each call carries a trace id, and prefers its client's own instance.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import replace
from http import HTTPStatus
from itertools import count

from palm.client.aclient import AsyncClient
from palm.core.client.affinity import first_choice
from palm.core.kinds import SELF_ROUTING_KINDS
from palm.errors import ApplicationError, PalmError
from palm.runtime.user_code.declarations.signatures import Hint
from palm.sim.history import Interval
from palm.testing.machine.definition import Definition
from palm.testing.machine.earlier_results import NoResult, references, resolve
from palm.testing.machine.history import Call
from palm.testing.machine.step_faults import StepFault, StepInjector
from palm.testing.simulate import Simulation

_TRY_AGAIN = (HTTPStatus.FAILED_DEPENDENCY, HTTPStatus.TOO_EARLY, HTTPStatus.TOO_MANY_REQUESTS)


class Callers:
    def __init__(
        self, sim: Simulation, server: str, kind: str, injector: StepInjector, timeout_s: float, definition: Definition
    ) -> None:
        self.history: list[Call] = []
        self.left_out: dict[str, NoResult] = {}
        """Why the calls that lacked an earlier result were not made, by their function."""
        self.wait_before_next: Interval | None = None
        """The time that the machine has let pass since the last call."""
        self._definition = definition
        self._sim = sim
        self._server = server
        self._chooses_instances = kind not in SELF_ROUTING_KINDS
        self._injector = injector
        self._timeout_s = timeout_s
        self._positions = count(1)
        self._latest: dict[int, asyncio.Task[None]] = {}
        self._clients: dict[int, AsyncClient] = {}

    def start(self, calls: Sequence[tuple[Call, StepFault | None]], headers: Mapping[str, str] | None) -> None:
        """Queue the calls behind their clients' earlier ones, without waiting for them."""
        for number in sorted({call.client for call, _ in calls}.difference(self._clients)):
            self._clients[number] = self._sim.async_client(timeout=self._timeout_s)
            self._sim.complete(self._clients[number].connect())

        async def create_tasks() -> None:
            for call, fault in calls:
                earlier = self._latest.get(call.client)
                self._latest[call.client] = asyncio.create_task(self._make(call, fault, headers, earlier))

        self._sim.complete(create_tasks())

    def fill_in_results(self, call: Call) -> bool:
        """Replace the placeholders of `result_of` in a call's payload, or return False if a result is missing."""
        if not references(call.payload):
            return True
        try:
            resolve(call, self.history)
        except NoResult as reason:
            self.left_out[call.function.name] = reason.with_traceback(None)
            return False
        self._definition.check_payload(call)
        return True

    @property
    def is_idle(self) -> bool:
        return all(task.done() for task in self._latest.values())

    def wait(self) -> None:
        """Run the simulation until every call has ended."""

        async def join() -> None:
            await asyncio.gather(*self._latest.values())

        self._sim.complete(join())

    def disconnect(self) -> None:
        """Close the clients. Later calls get new ones."""
        for number in sorted(self._clients):
            self._sim.complete(self._clients.pop(number).aclose())

    async def _make(
        self, call: Call, fault: StepFault | None, headers: Mapping[str, str] | None, earlier: asyncio.Task[None] | None
    ) -> None:
        if earlier is not None:
            await earlier
        if not self.fill_in_results(call):
            return
        kernel = self._sim.cluster.world.kernel
        call.called, call.called_ns = next(self._positions), kernel.now
        call.wait, self.wait_before_next = self.wait_before_next, None
        self.history.append(call)
        trace = call.called.to_bytes(16)  # tells the injector which runs belong to this call
        call.runs = self._injector.runs[trace, f"{self._server}.{call.function.name}"]
        call.moments = self._injector.moments[trace]
        call.clock_reads_ns = self._injector.clock_reads[trace]
        if fault is not None:
            self._injector.arm(fault, trace)
        route, returns = call.function.route(self._server), call.function.returns
        if returns == Hint():
            returns = Hint(bytes | None)  # otherwise a result of None is an error
        try:
            call.answer = await self._clients[call.client].call(
                route,
                call.payload,
                returns=returns,
                headers=headers,
                trace=trace,
                affinity=self._affinity_for(call.instance),
            )
        except ApplicationError as answer:
            call.answer = answer
            if isinstance(answer, PalmError) and self._reports_outage(replace(call, error=answer), answer.status):
                call.answer, call.error = None, answer
        except PalmError as error:
            call.error = error
        call.ended_ns = kernel.now
        if call.error is None:
            call.returned = next(self._positions)

    def _reports_outage(self, call: Call, status: int) -> bool:
        """Whether an application error says "try again" because a request has failed, which no model can predict."""
        cause = self._injector.judge.causes.get(call.runs[-1]) if call.runs else None
        if cause is None or not (status in _TRY_AGAIN or self._definition.allows_error(call)):
            return False
        run, hit = call.runs[-1], cause.step
        # A request that was made again has had its answer, so the error is about that answer.
        is_repeated = any(step.description == hit.description and step.index > hit.index for step in run.steps)
        has_failed = hit.execution is run and cause.kind in ("refuse", "lose-reply") and not is_repeated
        return has_failed or run.has_wrapped_error

    def _affinity_for(self, index: int) -> str | None:
        """Return a key that prefers the instance with this index, if that is up.

        The load balancer may send consecutive calls to one instance. Its choice also depends on all earlier calls, so
        that shrinking could remove none of them.
        """
        instances = self._sim.cluster.instances[self._server]
        wanted = instances[index % len(instances)].host
        hosts = [instance.host for instance in instances if instance.host is not None and instance.is_up]
        if not self._chooses_instances or wanted is None or wanted not in hosts:
            return None
        peers = tuple(host.transport.peer for host in hosts)
        return next(key for key in map(str, count()) if first_choice(key.encode(), peers) == wanted.transport.peer)
