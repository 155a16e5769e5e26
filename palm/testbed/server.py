"""Runs the user's server class in a real process, as one server instance of a scenario, and injects the scenario's
faults into it.
"""

from __future__ import annotations

import asyncio
import os
import signal
from functools import partial
from pathlib import Path
from typing import Any, Callable

from palm.core.kinds import traits_of
from palm.core.message import Peer
from palm.errors import NameTaken, RegistryError, StartFailed
from palm.net.client_world import NetWorld
from palm.net.saved_copies import SavedCopyFiles
from palm.ports.child import Child, ChildConfig, Parent, StartChild
from palm.ports.journal import Journal
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.world import ClientWorld
from palm.runtime.server_instance import InstanceSettings, ServerInstance
from palm.runtime.user_code.declarations.functions import (
    default_function_names,
    functions_of,
    hooks_of,
    undecorated_methods,
)
from palm.runtime.user_code.envelope import CURRENT
from palm.runtime.user_code.lifecycle.hooks import lifecycle_of
from palm.runtime.user_code.process_context import ProcessContext, bind
from palm.scenario.actions.processes import MarkFault
from palm.scenario.actions.services import ServiceDown
from palm.scenario.run.task_lineage import Enqueued, observing_enqueues
from palm.server.dispatching import start_dispatcher
from palm.sim.draws import DrawKey
from palm.sim.history import EntryKind
from palm.sim.leaks import clients_of_held_jobs, held_by_instance, open_jobs
from palm.sim.repeats import RepeatInstrument
from palm.testbed.agent import Agent
from palm.testbed.child import Settings, load_code, start_child
from palm.testbed.disk import FAILED_COMMITS, CountedDisk
from palm.testbed.environment import JOURNAL
from palm.testbed.executions import ExecutionLog
from palm.testbed.host import CallPadding
from palm.testbed.mark_faults import MarkFaults
from palm.testbed.program import Program
from palm.testbed.services.faults import count_attempts


class ServerProcess:
    """Runs one server instance and executes the scenario runner's commands for it."""

    _loop: asyncio.AbstractEventLoop
    _context: ProcessContext

    def __init__(self, agent: Agent) -> None:
        """Load the Python file that defines the server class. The constructor must be called on the main thread."""
        self._agent = agent
        config = agent.config
        self._block = agent.scenario.world.servers[config.server]
        run = self._block.run
        self._code = config.upgraded or run
        self._journal = config.variables.get(JOURNAL, "")
        has_outages = any(isinstance(step.action, ServiceDown) for step in agent.scenario.script)
        self._attempts_folder = Path(config.folder) if has_outages else None
        if self._attempts_folder is not None:
            count_attempts(self._attempts_folder)
        self._program = Program(run.command) if run.command and not config.upgraded else None
        self._make = load_code(self._code) if self._program is None else self._program.make
        self._instance: ServerInstance | None = None
        self._nested_worlds: list[NetWorld] = []
        self._drain_task: asyncio.Task[None] | None = None

    async def run(self) -> None:
        self._loop = asyncio.get_running_loop()
        with observing_enqueues(self._on_enqueued):
            await self._agent.serve(self._on_command, self._begin())

    def _on_enqueued(self, task: Enqueued) -> None:
        self._loop.call_soon_threadsafe(partial(self._agent.channel.send, enqueued=task))

    async def _begin(self) -> None:
        agent, block = self._agent, self._block
        config = agent.config
        if config.incarnation == 0:
            await asyncio.sleep(block.start_ns / 1e9)
        server = await agent.main_thread.call(self._make)
        lease = agent.scenario.world.registry.lease
        listed = block.served or default_function_names(server)
        options: dict[str, Any] = {**block.options}
        self._arm_mark_faults()
        storage = self._open_disk() if block.memory == "durable" else None
        host = agent.host(Peer(config.peers[0]), port=0 if block.port is None else block.port + config.index)
        log = ExecutionLog(config.folder)
        instrument = agent.with_recorder(
            RepeatInstrument(agent.outbox, config.server, config.name, config.peers[0], log.add)
        )
        context = self._context = ProcessContext(
            config.server, self._nested_world, instrument.marks, journal=self._journal
        )
        instance = self._instance = ServerInstance(
            host,
            config.server,
            functions_of(server, listed),
            InstanceSettings(
                lease_ttl_s=lease.ttl_ns // 1_000_000_000,
                renew=lease.renew_ns,
                undecorated=undecorated_methods(server, block.served),
                traits=traits_of(server),
                pid=os.getpid(),
                **options,
            ),
            instrument=instrument,
            storage=storage,
            saved_copies=None if block.memory == "only" else SavedCopyFiles(config.folder, "palm", config.server),
            lifecycle=lifecycle_of(server),
            hooks=hooks_of(server),
            on_retire=self._start_drain,
            context=context,
            start_child=partial(self._start_child, self._child_starter(context)),
            guarded_transport=host.transport if agent.scenario.can_be_secure else None,
            security=agent.scenario.security,
        )
        bind(server, context)
        agent.directories.append(instance.directory)
        try:
            await instance.start()
        except RegistryError as error:
            # The scenario runner restarts the process, as a supervisor would.
            await self._exit(restart=str(error))
        except (NameTaken, StartFailed) as error:
            await self._exit(refused=str(error))
        if self._journal and self._drain_task is None:
            start_dispatcher(instance, context)

    def _open_disk(self) -> CountedDisk:
        agent, config = self._agent, self._agent.config
        on_commit = partial(
            agent.outbox.add, EntryKind.COMMITTING, server=config.server, instance=config.name, detail=config.peers[0]
        )
        base = os.path.join(config.folder, f"disk-{config.name}")
        return CountedDisk(
            base, config.server, on_commit=on_commit, on_failure=partial(agent.faults.add_hits, FAILED_COMMITS)
        )

    def _start_child(self, start: StartChild, config: ChildConfig, parent: Parent) -> Child:
        self._agent.channel.send(parent=self._agent.config.name)
        return start(config, parent)

    def _child_starter(self, context: ProcessContext) -> StartChild:
        agent, config, block = self._agent, self._agent.config, self._block
        key = DrawKey(agent.clock.seed, f"{config.name}/{config.incarnation}/children")
        make_padding = partial(CallPadding, block.service, block.cpu.handling, key)
        if self._program is not None:
            return partial(self._program.start, context, make_padding())
        settings = Settings(
            self._code,
            agent.scenario.modules,
            config.server,
            self._journal,
            agent.settings,
            make_padding,
            self._mark_faults(),
            self._attempts_folder,
        )
        return partial(start_child, settings)

    def _mark_faults(self) -> tuple[tuple[int, MarkFault], ...]:
        steps = ((fd, self._agent.faults.steps.get(step)) for step, fd in self._agent.config.tokens.items())
        return tuple((fd, action) for fd, action in steps if isinstance(action, MarkFault))

    def _arm_mark_faults(self) -> None:
        agent, faults = self._agent, self._mark_faults()
        if faults:
            on_entry = MarkFaults(faults, submit=self._loop.call_soon_threadsafe, die=self._die).on_entry
            # Skip `self.mark` calls that a child process reports, which have no current message here. The child has
            # already injected the faults for those calls.
            agent.outbox.listeners.append(lambda entry: None if CURRENT.get() is None else on_entry(entry))

    def _die(self) -> None:
        """Flush the event log, then kill this process with SIGKILL."""
        self._agent.flush()
        os.kill(os.getpid(), signal.SIGKILL)

    def _nested_world(self, name: str) -> ClientWorld:
        submit = self._loop.call_soon_threadsafe  # called by user code, on any thread
        if name != "tasks":  # every dispatcher has a client, whether or not a function makes calls
            submit(lambda: self._agent.channel.send(nested=self._agent.config.server))
        world = _NestedWorld(self._agent.settings, cluster="palm", name=name, log=lambda text: None)
        world.on_journal = partial(submit, lambda: self._agent.channel.send(journal=self._agent.config.server))
        self._nested_worlds.append(world)
        return world

    def _engines(self) -> list[ClientEngine]:
        return [world.engine for world in self._nested_worlds if world.engine is not None]

    def _on_command(self, command: str, argument: Any) -> None:
        match command:
            case "drain":
                self._start_drain()
            case "open":
                self._agent.channel.send(open=[job for engine in self._engines() for job in open_jobs(engine)])
            case "clients":
                self._agent.channel.send(clients=[engine.host.transport.peer for engine in self._engines()])
            case "held_for":
                clients = set() if self._instance is None else clients_of_held_jobs(self._instance, set(argument))
                self._agent.channel.send(held_for=list(clients))
            case "held":
                name, instance = self._agent.config.name, self._instance
                held = [] if instance is None else held_by_instance(name, instance, set(argument))
                self._agent.channel.send(held=held)
            case _:
                self._agent.execute_command(command, argument)

    def _start_drain(self) -> None:
        if self._drain_task is None:
            self._drain_task = asyncio.create_task(self._drain())

    async def _drain(self) -> None:
        self._agent.channel.send(draining=True)
        while self._instance is None or not self._instance.registration.registrations:
            await asyncio.sleep(0.05)  # if it is still starting, drain once it has registered
        await self._context.drain(self._instance.host, self._instance.drain, InstanceSettings().drain_s)
        await self._instance.aclose()
        await self._exit()

    async def _exit(self, **message: str) -> None:
        self._agent.flush()
        self._agent.channel.send(**message)
        await self._agent.channel.flush()
        os._exit(0)


class _NestedWorld(NetWorld):
    """The world of a client in a server, which reports that it uses a journal."""

    on_journal: Callable[[], object]

    def journal(self, url: str) -> Journal:
        self.on_journal()
        return super().journal(url)
