"""Manages the local processes of a scenario, and injects the scenario's faults into them.

Process faults are signals (SIGKILL, SIGSTOP, SIGCONT). Network faults are rules that each process applies to its own
traffic. Registry faults act on a real etcd. The events from all processes are collected in one history.
"""

from __future__ import annotations

import asyncio
import json
import os
import sys
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any, Callable, Collection, Sequence

from palm.core.message import Peer
from palm.errors import HarnessError
from palm.net.children.fork_server import ForkServer
from palm.scenario import actions
from palm.scenario.actions.links import Cut
from palm.scenario.actions.processes import MarkFault
from palm.scenario.actions.registry import DropWriteReplies
from palm.scenario.administration import revoke
from palm.scenario.primitives import ActionResult, Undo, count_from_now
from palm.scenario.run.failed_tasks import FailedTask
from palm.scenario.run.simulation import compare_views
from palm.scenario.scenario import Scenario
from palm.scenario.service_links import services_in
from palm.scenario.sources import CodeRef
from palm.sim.cluster import RESTART_DELAY_NS
from palm.sim.history import Entry, EntryKind
from palm.sim.recorder import Recorder
from palm.testbed.capabilities import requirements_of
from palm.testbed.channel import Channel
from palm.testbed.clock import RealClock
from palm.testbed.collector import Collector
from palm.testbed.config import ProcessConfig, RunSettings, client_machines, clients_on
from palm.testbed.disk import FAILED_COMMITS, set_disk_full
from palm.testbed.etcd import RealEtcd, local_etcd
from palm.testbed.etcd_faults import EtcdFaults
from palm.testbed.instances import InstanceSlot, RunProcess
from palm.testbed.keys import PresetKeys, new_secret
from palm.testbed.registry_monitor import RegistryMonitor
from palm.testbed.services.services import RealServices
from palm.testbed.tokens import Tokens

COMMAND = (sys.executable, "-P", "-m", "palm.testbed")
"""The command that starts the fork server for a test run. The run's settings and a socket descriptor are appended as
two arguments.
"""
START_TIMEOUT_S = 60.0


class RealTestbed:
    """Runs a scenario's servers, clients and etcd as real processes. Implements `palm.scenario.run.testbed.Testbed`.

    Call `open` to start the processes and `start_run` to begin the test run. Always call `close` afterwards.
    """

    def __init__(
        self,
        scenario: Scenario,
        settings: RunSettings,
        services: RealServices,
        folder: Path,
        command: Sequence[str] = COMMAND,
        make_etcd: Callable[[Path, int], RealEtcd] = local_etcd,
        record: str = "",
    ) -> None:
        self.clock = RealClock(settings.seed)
        self.recorder = Recorder(self.clock)
        self.collector = Collector(self.recorder)
        self.instances: dict[str, list[InstanceSlot]] = {
            name: [InstanceSlot(name, index, machine) for index, machine in enumerate(block.machines)]
            for name, block in scenario.world.servers.items()
        }
        self.sizes = {name: len(group) for name, group in self.instances.items()}
        self.refused: list[str] = []
        """The server instances that did not start, with the reasons."""
        self.notes: list[str] = []
        self.failed_tasks: list[FailedTask] = []
        self.delayed_functions: list[str] = []
        """The functions whose delayed tasks the run has waited for."""
        """Facts that limit what the run's verdict proves."""
        self._clients = [InstanceSlot("", 0, machine) for machine in client_machines(scenario)]
        self._failed = ""
        """The first error that invalidates the run, if any."""
        self._scenario = scenario
        self._services = services
        self._folder = folder
        self._record = record and os.path.abspath(record)
        self._started: dict[Peer, RunProcess] = {}
        self._machines: dict[Peer, str] = {}
        self._active_steps: dict[str, None] = {}
        """The steps of the fault script that are still active, and must therefore also be applied to processes that
        start later.
        """
        self._tokens = {
            step.id: Tokens() for step in scenario.script if isinstance(step.action, MarkFault | DropWriteReplies)
        }
        inherited = [tokens.fd for tokens in self._tokens.values()]
        self._fork_server = ForkServer([*command, json.dumps(asdict(settings))], inherited)
        self._etcd = make_etcd(folder, requirements_of(scenario).members)
        self.registry = EtcdFaults(
            self._etcd,
            failures=lambda: sum(child.failures for child in self._started.values()),
            fail=self._fail,
            reply_drops=self._tokens,
        )
        self.monitor = RegistryMonitor(self.recorder, self._started)

    # -- lifecycle ----------------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Start etcd and every process, and wait until all are ready."""
        if self._etcd.is_immediate:
            self._etcd.start_all()  # on this thread, since members die with the thread that started them
        else:
            await asyncio.to_thread(self._etcd.start_all)
        for slot in [*self._clients, *(slot for group in self.instances.values() for slot in group)]:
            self._fork(slot)
        await asyncio.sleep(0)  # delivers a Ctrl-C from the lines above, which a call to etcd would swallow
        await self._etcd.wait_until_ready()
        ready = asyncio.gather(*(child.ready.wait() for child in self._started.values()))
        try:
            await asyncio.wait_for(ready, START_TIMEOUT_S)
        except TimeoutError:
            unready = [child for child in self._started.values() if not child.ready.is_set()]
            names, output = (
                ", ".join(process.slot.name for process in unready),
                "; ".join(process.last_output() for process in unready),
            )
            raise HarnessError(f"{names}: not ready after {START_TIMEOUT_S:g} s; last output: {output}") from None
        self.raise_if_failed()

    async def start_run(self) -> None:
        """Begin the test run by telling every process to start its server or clients."""
        await self.monitor.watch(self._etcd.settings)
        self.clock.start_ns += self.clock.now
        for child in self._started.values():
            if child.slot.server:
                child.record_event(EntryKind.STARTED, self.recorder)
            child.start_at(self.clock.start_ns)
        compare_views(self.clock, self.recorder, self.monitor.describe_stale_view)

    def raise_if_failed(self) -> None:
        """Raise HarnessError if any process has reported an internal error."""
        if self._failed:
            raise HarnessError(self._failed)

    def _fail(self, reason: str) -> None:
        self._failed = self._failed or reason

    async def left_open(self) -> list[str]:
        """Return a description of any state that processes still hold for finished jobs. Querying the processes also
        makes them report their final counts and results.
        """
        running = [child for child in self._started.values() if child.is_up]
        still_open = [job for child in running for job in await child.query("open", True)]
        return [leak for child in running for leak in await child.query("held", still_open)]

    async def holds_only_jobs_of_killed_clients(self) -> bool:
        """Whether processes hold state for jobs, and none of those jobs' clients is in a running process."""
        running = [child for child in self._started.values() if child.is_up]
        still_open = [job for child in running for job in await child.query("open", True)]
        held_for = {client for child in running for client in await child.query("held_for", still_open)}
        alive = {client for child in running for client in await child.query("clients", True)}
        return bool(held_for) and held_for.isdisjoint(alive)

    async def close(self) -> None:
        """Stop all processes and etcd, and delete etcd's data."""
        for child in self._started.values():
            child.is_up = False
            child.process.kill()
        for child in self._started.values():
            await asyncio.to_thread(child.process.wait)
            if child.listener is not None:
                child.listener.cancel()
            if child.channel is not None:
                child.channel.close()
        self._fork_server.close()
        await self.registry.aclose()
        await self.monitor.aclose()
        await asyncio.to_thread(self._etcd.close)
        for tokens in self._tokens.values():
            tokens.close()

    # -- actions of the script ----------------------------------------------------------------------------------------

    def leader(self, server: str) -> list[InstanceSlot]:
        for entry in reversed(self.recorder.entries):
            if entry.kind is EntryKind.ELECTED and entry.server == server:
                return [slot for slot in self.instances[server] if slot.name == entry.instance]
        return []

    def start(self, instance: InstanceSlot) -> None:
        child = self._fork(instance)
        if instance.disk_is_full:
            set_disk_full(child.process.pid, True)
        child.record_event(EntryKind.STARTED, self.recorder)
        child.start_at(self.clock.start_ns)

    def crash(self, instance: InstanceSlot) -> None:
        child = instance.current
        if child is not None and child.is_up:
            child.is_up = False
            child.process.kill()
            if self._scenario.world.servers[instance.server].memory == "durable":
                child.process.wait()  # the next process needs its disk lock
            child.record_event(EntryKind.CRASHED, self.recorder)

    def drain(self, instance: InstanceSlot) -> None:
        child = instance.current
        if child is not None and child.is_up and not child.is_draining:
            child.is_draining = True
            child.send(drain=True)

    def freeze(self, instance: InstanceSlot) -> Callable[[], None]:
        assert instance.current is not None, "only a running instance can be frozen"
        instance.current.freeze()
        return instance.current.thaw

    def suspend(self, instance: InstanceSlot) -> None:
        raise HarnessError("a real process cannot be suspended: a killed process cannot keep its memory")

    def upgrade(self, instances: Sequence[InstanceSlot], server_class: CodeRef) -> None:
        for slot in instances:
            slot.upgraded = server_class
            if slot.current is None or not slot.is_up:
                self.start(slot)
            elif not slot.is_draining:
                slot.current.on_clean_exit = partial(self.start, slot)
                self.drain(slot)

    def expire(self, instances: Sequence[InstanceSlot]) -> ActionResult:
        return self.registry.expire({slot.current.peer for slot in instances if slot.current is not None})

    def fill_disks(self, instances: Sequence[InstanceSlot]) -> ActionResult:
        for slot in instances:
            slot.fill_disk(True)
        undo = tuple(Undo(slot.fill_disk, False) for slot in instances)
        return ActionResult(count_from_now(lambda: self.collector.hits(FAILED_COMMITS)), undo)

    def cancel(self, job: str) -> ActionResult:
        client = next(item.client for item in self._scenario.load if item.id == job)
        _broadcast(_running_processes([slot for slot in self._clients if slot.machine == client]), cancel=job)
        return ActionResult(lambda: self.collector.hits(f"cancel {job}"))

    def revoke(self, step: str, job: str) -> ActionResult:
        return self.registry.administer(step, partial(revoke, members=self.collector.callers(job)))

    def inject_into_service(self, fault: actions.AvailabilityFault) -> ActionResult:
        return self._services.inject(fault)

    def inject_simulator_only(self, step: str, fault: actions.SimulatorOnlyAction) -> ActionResult:
        raise AssertionError("`capabilities.unsupported_parts` should have rejected this simulator-only step")

    def arm(self, step: str, fault: MarkFault) -> ActionResult:
        tokens = self._tokens[step]
        tokens.release(fault.times)
        return ActionResult(lambda: tokens.taken, (tokens.revoke_unused,))

    def inject_into_processes(
        self, step: str, fault: actions.InProcessFault, instances: Sequence[InstanceSlot]
    ) -> ActionResult:
        return self._begin_step(step, _running_processes(instances))

    def inject_into_network(self, step: str, fault: actions.NetworkFault) -> ActionResult:
        if isinstance(fault, Cut) and services_in(fault.link):
            return self._services.cut(fault.link)
        if actions.has_duration(fault):
            self._active_steps[step] = None
        return self._begin_step(step, self._started.values())

    def _begin_step(self, step: str, children: Collection[RunProcess]) -> ActionResult:
        """Tell the processes in `children` to begin a step of the scenario's script, such as a fault.

        The returned object has an undo action that tells the processes to end the step. The undo action notifies every
        process that is in `children` at the time of the undo, including processes that were added after the step began.
        """

        def undo() -> None:
            self._active_steps.pop(step, None)
            _broadcast(children, end=step)

        _broadcast(children, begin=step)
        return ActionResult(lambda: self.collector.hits(step), (undo,))

    def on_entry(self, entry: Entry) -> None:
        """Ignore a newly logged event. The simulator uses this hook to inject a fault at the instant of an event. A run
        on real processes cannot do the same, because the event happens in another process and is reported later.
        """

    # -- processes ----------------------------------------------------------------------------------------------------

    def scale(self, server: str, count: int) -> int:
        """Scale a server to `count` instances. Return the number of instances that were started or stopped."""
        slots, before = self.instances[server], self.sizes[server]
        for index in range(before, count):
            if index == len(slots):
                hosts = self._scenario.world.servers[server].machines
                slots.append(InstanceSlot(server, index, hosts[index % len(hosts)]))
            if not slots[index].is_up:
                self.start(slots[index])
        for slot in slots[count:before]:
            self.drain(slot)
        self.sizes[server] = count
        return abs(count - before)

    def _fork(self, slot: InstanceSlot) -> RunProcess:
        """Fork a server or client process and send it its configuration. The process then waits for the scenario
        runner's start command.
        """
        secrets = [new_secret() for _ in ([slot] if slot.server else clients_on(self._scenario, slot.machine))]
        peers = [PresetKeys(secret).peer for secret in secrets]
        config = ProcessConfig(
            peers=[*peers],
            secrets=secrets,
            machine=slot.machine,
            etcd=list(self._etcd.endpoints),
            folder=str(self._folder),
            tokens={step: tokens.fd for step, tokens in self._tokens.items()},
            variables=self._services.variables(slot.machine),
            server=slot.server,
            index=slot.index,
            incarnation=slot.starts,
            upgraded=slot.upgraded,
            record=self._record,
        )
        child = slot.current = RunProcess(
            slot, config, self._fork_server, self._folder / f"process-{len(self._started) + 1}.log"
        )
        self._started[child.peer] = child
        slot.starts += 1
        machines = dict.fromkeys(peers, slot.machine)
        self._machines |= machines
        _broadcast(self._started.values(), machines=machines)  # before anyone can see it in the registry
        child.listener = asyncio.create_task(self._listen(child))
        return child

    async def _listen(self, child: RunProcess) -> None:
        channel = child.channel = await Channel.from_socket(child.socket)
        channel.send(config=child.config)
        channel.send(machines=self._machines)
        for step in self._active_steps:
            channel.send(begin=step)
        async for message in channel:
            for kind, body in message.items():
                self._on_report(child, kind, body)
        code = await asyncio.to_thread(child.process.wait)
        child.ready.set()
        if child.is_up:
            child.is_up = False
            self._on_exit(child, code)

    def _on_exit(self, child: RunProcess, code: int) -> None:
        if child.start_ns is not None and child.slot.server:
            child.record_event(EntryKind.STOPPED if code == 0 else EntryKind.CRASHED, self.recorder)
            if code == 0 and child.on_clean_exit is not None:
                child.on_clean_exit()
        else:
            self._fail(f"{child.slot.name} exited: {child.last_output()}")

    def _on_report(self, child: RunProcess, kind: str, body: Any) -> None:
        match kind:
            case "ready":
                child.ready.set()
                if child.start_ns is not None:
                    child.start_at(child.start_ns)
            case "first_seen":
                self.monitor.on_report(body)
            case "views":
                child.views = body
            case "failures":
                child.failures = body
            case "draining":
                child.is_draining = True
            case "restart":
                # Restart the process only after it has exited, however long that takes. Until then it counts as
                # running.
                child.on_clean_exit = partial(self._restart_later, child.slot)
            case "refused":
                self.refused.append(f"{child.slot.name}: {body}")
            case "failed":
                self._fail(body)
            case "open" | "held" | "held_for" | "clients":
                child.replies.put_nowait(body)
            case _:
                self.collector.on_report(child.peer, kind, body)

    def _restart_later(self, slot: InstanceSlot) -> None:
        def start() -> None:
            if not slot.is_up:
                self.start(slot)

        self.clock.call_at(self.clock.now + RESTART_DELAY_NS, start)


def _running_processes(slots: Sequence[InstanceSlot]) -> list[RunProcess]:
    return [slot.current for slot in slots if slot.current is not None and slot.current.is_up]


def _broadcast(children: Collection[RunProcess], **message: Any) -> None:
    for child in children:
        child.send(**message)
