"""Runs one server instance of a scenario in a real process: the user's class, with fault injection."""

from __future__ import annotations

import asyncio
import os
import signal
from functools import partial
from typing import Any

from palm.core.kinds import traits_of
from palm.core.message import Peer
from palm.errors import NameTaken, RegistryError, StartFailed
from palm.net.client_world import NetWorld
from palm.ports.child import StartChild
from palm.real.agent import Agent
from palm.real.child import Settings, class_of, start_child
from palm.real.disk import REFUSED, CountedDisk
from palm.real.host import Service
from palm.real.outbox import format_job_id, parse_job_id
from palm.real.points import Points
from palm.real.program import Program
from palm.runtime.client.world import ClientWorld
from palm.runtime.security.secure_listener import SecureListener
from palm.runtime.server_instance import InstanceSettings, ServerInstance
from palm.runtime.user_code.envelope import CURRENT
from palm.runtime.user_code.functions import default_function_names, functions_of, hooks_of
from palm.runtime.user_code.hooks import lifecycle_of
from palm.runtime.user_code.process_context import ProcessContext, bind
from palm.scenario.actions.processes import Point
from palm.sim.draws import DrawKey
from palm.sim.history import EntryKind
from palm.sim.leaks import held_by_instance, open_jobs
from palm.sim.recorder import ServerInstrument


class ServerProcess:
    """Runs one server instance and executes the scenario runner's commands for it."""

    _loop: asyncio.AbstractEventLoop

    def __init__(self, agent: Agent) -> None:
        """Load the Python file that defines the server class. The constructor must be called on the main thread."""
        self._agent = agent
        orders = agent.orders
        self._block = agent.scenario.world.servers[orders.server]
        run = self._block.run
        self._file = tuple(orders.upgraded) if orders.upgraded else (str(run.file), run.class_name)
        self._program = Program(run.command) if run.command and not orders.upgraded else None
        self._make = class_of(*self._file) if self._program is None else self._program.make
        self._serving: ServerInstance | None = None
        self._nested_worlds: list[NetWorld] = []
        self._leaves: asyncio.Task[None] | None = None

    async def run(self) -> None:
        self._loop = asyncio.get_running_loop()
        await self._agent.serve(self._on_command, self._begin())

    async def _begin(self) -> None:
        agent, block = self._agent, self._block
        orders = agent.orders
        if orders.life == 0:
            await asyncio.sleep(block.start_ns / 1e9)
        server = await agent.main_thread.call(self._make)
        lease = agent.scenario.world.registry.lease
        listed = block.served or default_function_names(server)
        options: dict[str, Any] = {**block.options}
        self._arm_points()
        storage = self._disk() if block.memory == "durable" else None
        host = agent.host(Peer(orders.peers[0]), port=0 if block.port is None else block.port + orders.index)
        inside = ProcessContext(self._nested)
        serving = self._serving = ServerInstance(
            host,
            orders.server,
            functions_of(server, listed),
            InstanceSettings(
                lease_ttl_s=lease.ttl_ns // 1_000_000_000,
                renew=lease.renew_ns,
                traits=traits_of(server),
                pid=os.getpid(),
                **options,
            ),
            instrument=agent.with_recorder(ServerInstrument(agent.outbox, orders.server, orders.name, orders.peers[0])),
            storage=storage,
            lifecycle=lifecycle_of(server),
            hooks=hooks_of(server),
            on_retire=self._leave,
            inside=inside,
            start_child=self._children(inside),
            secure_listener=SecureListener(host, host.transport, "palm") if agent.scenario.can_be_secure else None,
        )
        bind(server, inside)
        agent.directories.append(serving.directory)
        try:
            await serving.start()
        except RegistryError as error:
            # The scenario runner restarts the process, as a supervisor would.
            await self._end(again=str(error))
        except (NameTaken, StartFailed) as error:
            await self._end(refused=str(error))

    def _disk(self) -> CountedDisk:
        agent, orders = self._agent, self._agent.orders
        note = partial(
            agent.outbox.add, EntryKind.COMMITTING, server=orders.server, instance=orders.name, detail=orders.peers[0]
        )
        base = os.path.join(orders.folder, f"disk-{orders.name}")
        return CountedDisk(base, orders.server, given=note, refused=partial(agent.faults.touch, REFUSED))

    def _children(self, inside: ProcessContext) -> StartChild:
        agent, orders, block = self._agent, self._agent.orders, self._block
        file, class_name = self._file
        label = f"{orders.name}/{orders.life}/children"
        service, burnt, seed = block.service, block.cpu.handling, agent.clock.seed
        if self._program is not None:
            return partial(self._program.start, inside, Service(service, burnt, DrawKey(seed, label)))
        settings = Settings(
            file, class_name, orders.server, agent.settings, service, burnt, seed, label, self._points()
        )
        return partial(start_child, settings)

    def _points(self) -> tuple[tuple[int, Point], ...]:
        steps = ((fd, self._agent.faults.steps.get(step)) for step, fd in self._agent.orders.tokens.items())
        return tuple((fd, action) for fd, action in steps if isinstance(action, Point))

    def _arm_points(self) -> None:
        agent, points = self._agent, self._points()
        if points:
            reached = Points(points, submit=self._loop.call_soon_threadsafe, die=self._die).reached
            # Skip `self.mark` calls that a child process reports, which have no current message here. The child has
            # already injected the faults for those calls.
            agent.outbox.notice = lambda entry: None if CURRENT.get() is None else reached(entry)

    def _die(self) -> None:
        """Flush the event log, then kill this process with SIGKILL."""
        self._agent.flush()
        os.kill(os.getpid(), signal.SIGKILL)

    def _nested(self, name: str) -> ClientWorld:
        submit = self._loop.call_soon_threadsafe  # called by user code, on any thread
        submit(lambda: self._agent.channel.send(nested=self._agent.orders.server))
        world = NetWorld(self._agent.settings, cluster="palm", name=name, log=lambda text: None)
        self._nested_worlds.append(world)
        return world

    def _on_command(self, word: str, what: Any) -> None:
        match word:
            case "drain":
                self._leave()
            case "open":
                engines = [world.engine for world in self._nested_worlds if world.engine is not None]
                self._agent.channel.send(open=[format_job_id(job) for engine in engines for job in open_jobs(engine)])
            case "held":
                still_open = {parse_job_id(job) for job in what}
                name, serving = self._agent.orders.name, self._serving
                held = [] if serving is None else held_by_instance(name, serving, still_open)
                self._agent.channel.send(held=held)
            case _:
                self._agent.execute_command(word, what)

    def _leave(self) -> None:
        if self._leaves is None:
            self._leaves = asyncio.create_task(self._drain())

    async def _drain(self) -> None:
        self._agent.channel.send(leaves=True)
        while self._serving is None or not (
            self._serving.registration is not None and self._serving.registration.registrations
        ):
            await asyncio.sleep(0.05)  # if it is still starting, drain once it has registered
        await self._serving.drain()
        await self._serving.aclose()
        await self._end()

    async def _end(self, **words: str) -> None:
        self._agent.flush()
        self._agent.channel.send(**words)
        await self._agent.channel.flush()
        os._exit(0)
