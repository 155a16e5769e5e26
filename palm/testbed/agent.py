"""The code that runs in every server and client process of a test scenario, to execute the scenario runner's commands
and report events to the runner.
"""

from __future__ import annotations

import asyncio
from typing import Any, Callable, Coroutine

from palm.core.effect import Effect
from palm.core.event import Event
from palm.core.message import Peer
from palm.net.background_tasks import BackgroundTasks
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.net.recording import RecordedSteps, Tape
from palm.net.threads.main_thread import MainThread
from palm.net.zmq.transport import TransportSettings, ZmqTransport
from palm.ports.registry import ChangeKind, WatchEvent
from palm.runtime.driver import Instrument
from palm.runtime.registry.directory import Directory
from palm.scenario.scenario import Scenario
from palm.scenario.script import When
from palm.sim.history import EntryKind
from palm.testbed.channel import Channel
from palm.testbed.clock import RealClock
from palm.testbed.config import ProcessConfig
from palm.testbed.faults import Faults
from palm.testbed.host import RealHost
from palm.testbed.keys import PresetKeys
from palm.testbed.outbox import FLUSH_DELAY_S, IDLE_FLUSH_INTERVAL_S, TRIGGER_FLUSH_DELAY_S, Outbox, registration_of
from palm.testbed.shim import ShimRegistry, ShimTransport


class Agent:
    """Connects one server or client process to the scenario runner.

    The agent creates hosts (the objects that provide the network, clock and threads) with fault injection, executes
    commands, and reports events. A directory is a cached list of registered servers. The process should add each of its
    directories to the `directories` attribute, so that the agent also reports their contents.
    """

    def __init__(
        self, config: ProcessConfig, scenario: Scenario, seed: int, channel: Channel, main_thread: MainThread
    ) -> None:
        self.config = config
        self.scenario = scenario
        self.channel = channel
        self.main_thread = main_thread
        self.clock = RealClock(seed)
        self.outbox = Outbox(self.clock, channel)
        self.faults = Faults(config, scenario, self.clock)
        self.settings = EtcdSettings(endpoints=tuple(config.etcd))
        self.directories: list[Directory] = []
        self._tape = Tape(config.record, server=config.server, host=config.machine) if config.record else None
        self._machines: dict[Peer, str] = {}
        self._registries: list[ShimRegistry] = []
        self._first_seen: dict[str, int] = {}
        self._loop = asyncio.get_running_loop()
        has_triggers = any(isinstance(step.trigger, When) for step in scenario.script)
        self._flush_delay_s = TRIGGER_FLUSH_DELAY_S if has_triggers else FLUSH_DELAY_S
        self._is_flush_due = False
        self.outbox.listeners.append(lambda entry: self._flush_soon())

    def host(self, peer: Peer, *, name: str = "", port: int = 0) -> RealHost:
        """Create a `RealHost`, which provides the network, clock and threads. `name` identifies the client if the
        process runs several clients. `port` is the port on which a server listens, or 0 for any free port.
        """
        config, faults = self.config, self.faults
        name = name or config.name
        label = f"{name}/{config.incarnation}"
        block = self.scenario.world.servers.get(config.server)
        registry = self._registry(name)
        keys = PresetKeys(config.secrets[config.peers.index(peer)])
        inner = ZmqTransport(peer, TransportSettings(bind_host="127.0.0.1", bind_port=port), keys)
        transport = ShimTransport(inner, faults.network, label, config.machine, self._machines, faults.peer_proxies)
        host = RealHost(
            config.machine,
            transport,
            registry,
            seed=self.clock.seed,
            label=label,
            clock=None if faults.process is None else faults.process.clock,
            slowdowns=None if faults.process is None else faults.process.slowdowns,
            tape=self._tape,
            main=self.main_thread,
            **({} if block is None else {"service": block.service, "cpu_time": block.cpu.handling}),
        )
        host.failed.add_done_callback(lambda failed: self._report_failure(failed.result()))
        return host

    def _registry(self, name: str) -> ShimRegistry:
        faults, settings, watching = self.faults, self.settings, None
        if faults.registry_proxies is not None:
            settings, watched = faults.registry_proxies.to_registry(settings)
            watching = EtcdRegistry(watched)
        registry = ShimRegistry(
            EtcdRegistry(settings),
            faults.network,
            name,
            self.config.machine,
            watching=watching,
            write_fault=faults.next_write_fault,
            may_write=(lambda: True) if faults.process is None else faults.process.may_write,
            on_events=self._on_watch_events,
        )
        self._registries.append(registry)
        return registry

    def _on_watch_events(self, changes: tuple[WatchEvent, ...]) -> None:
        config = self.config
        seen = {
            registration_of(event): self.clock.now
            for event in changes
            if event.kind is ChangeKind.PUT and event.record.version == 1
        }
        self._first_seen = seen | self._first_seen
        self._flush_soon()
        if config.server:
            self.outbox.add(EntryKind.WATCH_EVENT, server=config.server, instance=config.name, detail=str(len(changes)))

    def with_recorder(self, instrument: Instrument) -> Instrument:
        """Wrap `instrument` so that it also records timings for `palm calibrate`. If this run is not being recorded,
        return `instrument` unchanged.
        """
        return instrument if self._tape is None else _AlsoRecorded(instrument, self._tape)

    def execute_command(self, command: str, argument: Any) -> None:
        """Execute one command from the scenario runner."""
        if command == "machines":
            self._machines.update(argument)
        else:
            self.faults.execute_command(command, argument)

    async def serve(self, execute_command: Callable[[str, Any], None], begin: Coroutine[Any, Any, None]) -> None:
        """Tell the scenario runner that this process is ready, and execute the runner's commands until the connection
        closes. The coroutine `begin` is started when the runner sends the start command.
        """
        tasks = BackgroundTasks(self._report_failure)
        tasks.add(asyncio.create_task(self._flush_while_idle()))
        if self._tape is not None:
            self._tape.start()
        self.channel.send(ready=True)
        async for message in self.channel:
            for command, argument in message.items():
                if command == "start":
                    self.clock.start_ns = argument
                    tasks.add(asyncio.create_task(begin))
                else:
                    execute_command(command, argument)
            self.flush()
        if self._tape is not None:
            self._tape.close()

    def _report_failure(self, error: BaseException) -> None:
        """Tell the scenario runner about an internal error in PALM, which invalidates the test run."""
        self.channel.send(failed=f"{self.config.name}: {type(error).__name__}: {error}")

    def _flush_soon(self) -> None:
        """Schedule a flush, unless one is already due. This method is thread-safe."""
        if not self._is_flush_due:
            self._is_flush_due = True
            self._loop.call_soon_threadsafe(self._loop.call_later, self._flush_delay_s, self.flush)

    async def _flush_while_idle(self) -> None:
        while True:
            await asyncio.sleep(IDLE_FLUSH_INTERVAL_S)
            self.flush()

    def flush(self) -> None:
        """Send the scenario runner all events and state changes that have not yet been reported."""
        self._is_flush_due = False
        self.outbox.flush(
            first_seen=self._first_seen,
            views=[{server: sorted(table) for server, table in item.view.items()} for item in self.directories],
            hits=self.faults.affected_counts,
            failures=sum(registry.failures for registry in self._registries),
        )


class _AlsoRecorded:
    """Wraps an `Instrument` so that its steps are also written to a recording."""

    def __init__(self, inner: Instrument, tape: Tape) -> None:
        self.begins = inner.begins
        self.marks = inner.marks
        self._instruments = inner, RecordedSteps(tape)

    def step(self, now: int, event: Event, effects: list[Effect]) -> None:
        for instrument in self._instruments:
            instrument.step(now, event, effects)
