"""Runs a PALM client inside the simulator, as `palm.net.client_world` does in production.

Simulated time advances only while the code that uses the client is blocked in a call, and stops while that code
computes. A job's input iterable runs inside the client's simulated process, where it can sleep in simulated time.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import Callable, ContextManager, Iterable, Iterator, Protocol

from palm.core.effect import Deliver, Effect
from palm.core.message import Peer
from palm.errors import PalmError
from palm.ports.host import Executor, Signal
from palm.ports.journal import Journal
from palm.runtime.client.engine import ClientEngine
from palm.runtime.client.world import Feed, Offer, Value
from palm.sim.host import Host
from palm.sim.kernel import NANOSECONDS
from palm.sim.recorder import ClientInstrument, Recorder
from palm.sim.user_code.concurrency.threads import thread_identity
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.executor import UserEnvironment
from palm.sim.user_code.processes.error_classes import receiving_for
from palm.sim.world import World

CLOSE_S = 5.0


class ClientCluster(Protocol):
    """The parts of a simulated cluster (`palm.sim.cluster.Cluster`) that a client needs."""

    world: World
    recorder: Recorder
    namespace: str
    can_be_secure: bool
    engines: dict[str, ClientEngine]
    instruments: dict[str, ClientInstrument]
    connecting: set[str]
    killed_clients: set[Peer]

    def client_host(self, name: str, machine: str) -> Host: ...


class SimWorld:
    """The clock, network, registry and threads that one client uses in the simulator.

    `name` is the client's name in the simulation, and `machine` is the machine that the client runs on. If a server's
    own code created the client, the argument `within` is that server's process, and the argument `server` is that
    server's name.
    """

    def __init__(
        self, cluster: ClientCluster, name: str, machine: str, within: Host | None = None, server: str = ""
    ) -> None:
        self.name = name
        self._server = server
        self.caller = server or "client"
        """The name by which server functions identify this client, in `self.message.caller`."""
        self.warn: Callable[[str], None] | None = None
        self._within = within
        self._cluster = cluster
        self._place = machine
        self._host: Host | None = None
        self._engine: ClientEngine | None = None
        self._feeds = self._threads = 0
        self.on_kill: list[Callable[[], object]] = []
        """Callbacks that run after the client's process has been killed. The next use of the client starts a new
        process.
        """
        self._program = within
        """The simulated process that runs the threads started by `spawn`. The client's network connections crash and
        freeze together with this process.
        """

    def begin(self, ready: Callable[[ClientEngine | None, PalmError | None], None]) -> None:
        host = self._host = self._cluster.client_host(self.name, self._place)
        instrument = self._cluster.instruments[self.name] = ClientInstrument(self._cluster.recorder)
        instrument.notes_deliveries = self._within is None
        if self._program is not None:
            host.state.entry_points = self._program.state.entry_points
        engine_class = _EngineOfProcess if host.state.entry_points else ClientEngine
        engine = self._engine = engine_class(
            host,
            cluster=self._cluster.namespace,
            name="client",
            instrument=instrument,
            can_be_secure=self._cluster.can_be_secure,
        )
        engine.node.caller = self.caller
        self._cluster.engines[self.name] = engine
        self._cluster.connecting.add(self.name)
        if self._within is not None:
            host.processor = self._within.processor
        host.on_crash(lambda dead: self._on_host_crashed(engine))
        if self._program is not None:
            self._program.attach(host)

        async def start() -> None:
            try:
                await engine.start()
                if self._cluster.world.fabric.orders_peers:
                    engine.directory.position = 0  # with seed 0, every client starts at the first instance
            except PalmError as error:
                await engine.aclose(0.0)
                self._forget(engine)
                self._host = self._engine = None
                self._cluster.world.kernel.call_soon(host.crash)  # `begin` creates a new one
                ready(None, error)
            else:
                self._cluster.connecting.discard(self.name)
                engine.reporter.start(self._server)
                ready(engine, None)

        host.spawn(start(), "start")

    def submit(self, callback: Callable[[], None]) -> None:
        assert self._host is not None, "begin comes first"
        self._host.submit(callback)

    def now_s(self) -> float:
        return self._cluster.world.kernel.now / NANOSECONDS

    def create_signal(self) -> Signal:
        if self._program is not None:
            # The waiting code runs in that process. An idle dispatcher waits only for its next heartbeat.
            return self._program.create_signal(is_routine=self.name.endswith("/tasks"))
        if self._host is None:
            # The host does not exist until `begin`, so look it up at the first wait.
            return _LazySignal(self)
        return self._host.create_signal()

    def shield(self, work: Callable[[], Value], *, from_ctrl_c: bool = True) -> Value:
        return work()

    def can_use_engine(self) -> bool:
        return False

    def ignores_affinity(self, key: bytes) -> bool:
        return self._cluster.world.ignores_affinity(key)

    def has_other_callers(self) -> bool:
        return False

    def blocking_call(self) -> ContextManager[Signal]:
        return nullcontext(self.create_signal())

    def feed(
        self,
        source: Iterable[bytes],
        offer: Offer,
        ended: Callable[[BaseException | None], None],
    ) -> Feed:
        assert self._host is not None, "begin comes first"
        self._feeds += 1
        # Each source gets its own executor, so that one cannot block another.
        executor = self._host.executor(f"feed-{self._feeds}")
        return SimFeed(self._host, executor, source, offer, ended)

    @property
    def program(self) -> Host:
        """The simulated process that runs the client's threads. Crashing or freezing this process also stops the
        client's network activity.
        """
        if self._program is None:
            self._program = self._cluster.world.host(f"{self.name}/program", machine=self._place)
            self._program.on_crash(self._on_killed)
            if self._host is not None:
                self._program.attach(self._host)
        return self._program

    @property
    def is_up(self) -> bool:
        return any(host is not None and host.alive for host in (self._program, self._host))

    def kill(self) -> bool:
        """Kill the client's process, as SIGKILL does, and return whether the process was running."""
        was_up = self.is_up
        if was_up:
            self.program.crash()
        return was_up

    def _on_killed(self, program: Host) -> None:
        if not program.state.exits_cleanly:  # otherwise the simulation is being closed
            self._program = None
            for callback in list(self.on_kill):
                callback()

    def spawn(self, name: str, body: Callable[[], None]) -> None:
        self._threads += 1
        environment = UserEnvironment(self.program, f"{self.name}/{name}-{self._threads}")
        environment.start_thread(body, thread_identity(self.program, name))

    @property
    def can_block(self) -> bool:
        return current_process() is not None and self._cluster.world.stacks.is_in_thread

    def journal(self, url: str) -> Journal:
        return self._cluster.world.journal.at(url)

    def end(self) -> None:
        host, engine = self._host, self._engine
        if host is None or engine is None or not host.alive:
            return
        gate = host.create_signal()

        async def close() -> None:
            await engine.aclose()
            gate.set()

        host.spawn(close(), "close")
        gate.wait(CLOSE_S)
        self._forget(engine)
        host.crash()

    def stop(self, stopped: Callable[[], None]) -> None:
        host, engine = self._host, self._engine
        if host is None or engine is None or not host.alive:
            stopped()
            return

        async def close() -> None:
            await engine.aclose()
            self._forget(engine)
            stopped()

        host.spawn(close(), "close")

    def _on_host_crashed(self, engine: ClientEngine) -> None:
        if self._cluster.engines.get(self.name) is engine:  # a client that has closed is already forgotten
            self._cluster.killed_clients.add(engine.host.transport.peer)
            self._forget(engine)

    def _forget(self, engine: ClientEngine) -> None:
        if self._cluster.engines.get(self.name) is engine:
            del self._cluster.engines[self.name]

    def host_gate(self) -> Signal:
        return (self._program or self._host or self.program).create_signal()  # it may have been killed unconnected


class _EngineOfProcess(ClientEngine):
    """The engine of a server's or program's client. It creates the errors of calls, outside that process's code."""

    host: Host

    def _perform(self, effect: Effect) -> None:
        if type(effect) is Deliver and effect.statuses is not None:
            with receiving_for(self.host.state):
                super()._perform(effect)
        else:
            super()._perform(effect)


class _LazySignal:
    """A signal that is not tied to a simulated process until it is first waited on."""

    def __init__(self, world: SimWorld) -> None:
        self._world = world
        self._is_open = False
        self._gate: Signal | None = None

    def set(self) -> None:
        self._is_open = True
        if self._gate is not None:
            self._gate.set()

    def wait(self, timeout_s: float | None) -> bool:
        if self._gate is None:
            self._gate = self._world.host_gate()
            if self._is_open:
                self._gate.set()
        return self._gate.wait(timeout_s)


class SimFeed:
    """Reads a job's input iterable on demand, and passes the payloads to the client immediately.

    The iterable runs inside the client's simulated process, so it can sleep or call the cluster without blocking the
    rest of the simulation.
    """

    def __init__(
        self,
        host: Host,
        executor: Executor,
        source: Iterable[bytes],
        offer: Offer,
        ended: Callable[[BaseException | None], None],
    ) -> None:
        self._host = host
        self._executor = executor
        self._source: Iterator[bytes] = iter(source)
        self._offer = offer
        self._ended = ended
        self._payloads: list[bytes] = []
        self._pulled_bytes = 0
        self._reading = False
        self._has_ended = False

    def demand(self, count: int, until_bytes: int) -> None:
        if not self._has_ended:
            self._executor.execute("feed", self._read, [(count, until_bytes)], self._on_read)

    def stop(self) -> None:
        self._has_ended = True
        if not self._reading:
            self._close()

    def _read(self, demand: tuple[int, int]) -> tuple[int, bool, BaseException | None]:
        """Read payloads from the job's input, up to the requested count and byte limit.

        Returns:
            A tuple of three values. The first is the number of payloads left unread because of the byte limit. The
            second says whether the input has ended. The third is the exception that the input raised, if any.
        """
        count, until_bytes = demand
        if self._has_ended:
            return 0, False, None
        self._reading = True
        try:
            for pulled in range(count):
                if self._pulled_bytes >= until_bytes:
                    return count - pulled, False, None
                self._add(next(self._source))
                if self._has_ended:
                    self._close()
                    return 0, False, None
        except StopIteration:
            self._has_ended = True
            return 0, True, None
        except Exception as raised:  # any exception from the source is passed to the caller
            self._has_ended = True
            return 0, True, raised
        finally:
            self._reading = False
        return 0, False, None

    def _add(self, payload: bytes) -> None:
        if not self._payloads:
            self._host.call_soon(self._hand_over)  # before the source sleeps, if it does
        self._payloads.append(payload)
        self._pulled_bytes += len(payload)

    def _hand_over(self, withheld: int = 0) -> None:
        payloads, self._payloads = self._payloads, []
        if payloads or withheld:
            self._offer(payloads, withheld)

    def _on_read(self, outcomes: list[tuple[int, bool, BaseException | None]]) -> None:
        for withheld, has_ended, error in outcomes:
            self._hand_over(withheld)
            if has_ended:
                self._ended(error)

    def _close(self) -> None:
        getattr(self._source, "close", lambda: None)()
