"""The code that runs in every server and client process of a test scenario, to execute the scenario runner's commands
and report events to the runner.
"""

from __future__ import annotations

import asyncio
from typing import Any, Callable, Coroutine

from palm.core.message import Peer
from palm.net.etcd.registry import EtcdRegistry
from palm.net.etcd.settings import EtcdSettings
from palm.net.recording import Both, RecordedSteps, Tape
from palm.net.threads.main_thread import MainThread
from palm.net.zmq.transport import TransportSettings, ZmqTransport
from palm.ports.registry import ChangeKind, WatchEvent
from palm.real.channel import Channel
from palm.real.clock import RealClock
from palm.real.faults import Faults
from palm.real.given_keys import GivenKeys
from palm.real.host import RealHost
from palm.real.orders import Orders
from palm.real.outbox import FLUSH_INTERVAL_S, Outbox, registration_of
from palm.real.shim import ShimRegistry, ShimTransport
from palm.runtime.driver import Instrument
from palm.runtime.registry.directory import Directory
from palm.scenario.scenario import Scenario
from palm.sim.history import EntryKind


class Agent:
    """Connects one server or client process to the scenario runner.

    The agent creates hosts (the objects that provide the network, clock and threads) with fault injection, executes
    commands, and reports events. The process should add each of its cached lists of registered servers to
    `directories`, so that the agent reports their contents too.
    """

    def __init__(
        self, orders: Orders, scenario: Scenario, seed: int, channel: Channel, main_thread: MainThread
    ) -> None:
        self.orders = orders
        self.scenario = scenario
        self.channel = channel
        self.main_thread = main_thread
        self.clock = RealClock(seed)
        self.outbox = Outbox(self.clock, channel)
        self.faults = Faults(orders, scenario, self.clock)
        self.settings = EtcdSettings(endpoints=tuple(orders.etcd))
        self.directories: list[Directory] = []
        self._tape = Tape(orders.record, server=orders.server, host=orders.place) if orders.record else None
        self._places: dict[Peer, str] = {}
        self._registries: list[ShimRegistry] = []
        self._first_seen: dict[str, int] = {}
        self._views: list[dict[str, list[Peer]]] = []

    def host(self, peer: Peer, *, name: str = "", port: int = 0) -> RealHost:
        """Create a `RealHost`, which provides the network, clock and threads. `name` identifies the client if the
        process runs several clients. `port` is the port on which a server listens, or 0 for any free port.
        """
        orders, faults = self.orders, self.faults
        name = name or orders.name
        label = f"{name}/{orders.life}"
        block = self.scenario.world.servers.get(orders.server)
        registry = self._registry(name)
        keys = GivenKeys(orders.secrets[orders.peers.index(peer)])
        inner = ZmqTransport(peer, TransportSettings(bind_host="127.0.0.1", bind_port=port), keys)
        transport = ShimTransport(inner, faults.network, label, orders.place, self._places, faults.to_peers)
        host = RealHost(
            orders.place,
            transport,
            registry,
            seed=self.clock.seed,
            label=label,
            clock=None if faults.process is None else faults.process.clock,
            pace=None if faults.process is None else faults.process.pace,
            tape=self._tape,
            main=self.main_thread,
            **({} if block is None else {"service": block.service, "burnt": block.cpu.handling}),
        )
        host.failed.add_done_callback(lambda failed: self._report_failure(failed.result()))
        return host

    def _registry(self, name: str) -> ShimRegistry:
        faults, settings, watching = self.faults, self.settings, None
        if faults.to_registry is not None:
            settings, watched = faults.to_registry.to_registry(settings)
            watching = EtcdRegistry(watched)
        registry = ShimRegistry(
            EtcdRegistry(settings),
            faults.network,
            name,
            self.orders.place,
            watching=watching,
            doubt=faults.doubt,
            may_write=(lambda: True) if faults.process is None else faults.process.may_write,
            heard=self._on_watch_events,
        )
        self._registries.append(registry)
        return registry

    def _on_watch_events(self, changes: tuple[WatchEvent, ...]) -> None:
        now, orders = self.clock.now, self.orders
        self._first_seen |= {
            registration_of(one): now for one in changes if one.kind is ChangeKind.PUT and one.record.version == 1
        }
        if orders.server:
            self.outbox.add(EntryKind.WATCH_EVENT, server=orders.server, instance=orders.name, detail=str(len(changes)))

    def with_recorder(self, instrument: Instrument) -> Instrument:
        """Return the given event observer (`instrument`), extended to record timings if this test run is being recorded
        for `palm calibrate`.
        """
        return instrument if self._tape is None else Both(instrument, RecordedSteps(self._tape))

    def execute_command(self, word: str, what: Any) -> None:
        """Execute one command from the scenario runner."""
        if word == "places":
            self._places.update(what)
        else:
            self.faults.execute_command(word, what)

    async def serve(self, execute_command: Callable[[str, Any], None], begin: Coroutine[Any, Any, None]) -> None:
        """Tell the scenario runner that this process is ready, and execute the runner's commands until the connection
        closes. The coroutine `begin` is started when the runner sends the start command.
        """
        flusher = asyncio.create_task(self._flush())
        if self._tape is not None:
            self._tape.start()
        task: asyncio.Task[None] | None = None
        self.channel.send(ready=True)
        async for words in self.channel:
            for word, what in words.items():
                if word == "go":
                    self.clock.start_ns = what
                    task = asyncio.create_task(begin)
                    task.add_done_callback(self._begun)
                else:
                    execute_command(word, what)
        flusher.cancel()
        if self._tape is not None:
            self._tape.close()

    def _begun(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self._report_failure(error)

    def _report_failure(self, bug: BaseException) -> None:
        """Tell the scenario runner about an internal error in PALM, which invalidates the test run."""
        self.channel.send(failed=f"{self.orders.name}: {type(bug).__name__}: {bug}")

    async def _flush(self) -> None:
        while True:
            await asyncio.sleep(FLUSH_INTERVAL_S)
            self.flush()

    def flush(self) -> None:
        """Send the scenario runner all events and state changes that have not yet been reported."""
        if self._first_seen:
            told, self._first_seen = self._first_seen, {}
            self.channel.send(told=told)
        views = [{server: sorted(table) for server, table in one.view.items()} for one in self.directories]
        if views != self._views:
            self._views = views
            self.channel.send(views=views)
        failures = sum(registry.failures for registry in self._registries)
        self.outbox.flush(self.faults.rules, self.faults.touched, failures)
