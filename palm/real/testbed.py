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
from palm.real.capabilities import needs
from palm.real.channel import Channel
from palm.real.clock import RealClock
from palm.real.collector import Collector
from palm.real.disk import REFUSED, fill
from palm.real.etcd import RealEtcd, local_etcd
from palm.real.etcd_faults import EtcdFaults
from palm.real.given_keys import GivenKeys, new_secret
from palm.real.instances import InstanceSlot, RunProcess
from palm.real.orders import Orders, Start, clients_at, places_of_clients
from palm.real.registered import Registered
from palm.real.tokens import Tokens
from palm.scenario import actions
from palm.scenario.actions.processes import Point
from palm.scenario.actions.registry import Unsure
from palm.scenario.administration import revoke
from palm.scenario.primitives import Done, Undo
from palm.scenario.scenario import Scenario
from palm.scenario.sources import Run
from palm.sim.cluster import RESTART_DELAY_NS
from palm.sim.history import Entry, EntryKind
from palm.sim.network import Action, Ends, Rule
from palm.sim.recorder import Recorder

COMMAND = (sys.executable, "-P", "-m", "palm.real.process")
"""The command that starts the fork server for a test run. The run's settings and a socket descriptor are appended as
two arguments.
"""
START_TIMEOUT_S = 60.0


class RealTestbed:
    """Runs a scenario's servers, clients and etcd as real processes. Implements `palm.scenario.run.testbed.Testbed`.

    Call `open` to start the processes and `go` to begin the test run. Always call `close` afterwards.
    """

    def __init__(
        self,
        scenario: Scenario,
        file: str,
        seed: int,
        scale: float,
        folder: Path,
        command: Sequence[str] = COMMAND,
        make_etcd: Callable[[Path, int], RealEtcd] = local_etcd,
        record: str = "",
    ) -> None:
        self.clock = RealClock(seed)
        self.recorder = Recorder(self.clock)
        self.collector = Collector(self.recorder)
        self.instances: dict[str, list[InstanceSlot]] = {
            name: [InstanceSlot(name, index, place) for index, place in enumerate(block.places)]
            for name, block in scenario.world.servers.items()
        }
        self.sizes = {name: len(group) for name, group in self.instances.items()}
        self.refused: list[str] = []
        """The server instances that did not start, with the reasons."""
        self._clients = [InstanceSlot("", 0, place) for place in places_of_clients(scenario)]
        self._failed = ""
        """The first error that invalidates the run, if any."""
        self._scenario = scenario
        self._folder = folder
        self._record = record and os.path.abspath(record)
        self._lives: dict[Peer, RunProcess] = {}
        self._places: dict[Peer, str] = {}
        self._active_steps: dict[str, None] = {}
        """The steps of the fault script that are still active, and must therefore also be applied to processes that
        start later.
        """
        self._tokens = {step.id: Tokens() for step in scenario.script if isinstance(step.action, Point | Unsure)}
        start = Start(file=os.path.abspath(file), scale=scale, seed=seed, parent=os.getpid())
        inherited = [tokens.fd for tokens in self._tokens.values()]
        self._processes = ForkServer([*command, json.dumps(asdict(start))], inherited)
        self._etcd = make_etcd(folder, needs(scenario).members)
        self.registry = EtcdFaults(
            self._etcd,
            failures=lambda: sum(life.failures for life in self._lives.values()),
            fail=self._fail,
            doubts=self._tokens,
        )
        self.registered = Registered(self.clock, self.recorder, self._lives)

    # -- lifecycle ----------------------------------------------------------------------------------------------------

    async def open(self) -> None:
        """Start etcd and every process, and wait until all are ready."""
        if self._etcd.quick:
            self._etcd.up()  # on this thread, since members die with the thread that started them
        else:
            await asyncio.to_thread(self._etcd.up)
        for place in [*self._clients, *(one for group in self.instances.values() for one in group)]:
            place.life = self._fork(place)
        await self._etcd.ready()
        ready = asyncio.gather(*(life.ready.wait() for life in self._lives.values()))
        try:
            await asyncio.wait_for(ready, START_TIMEOUT_S)
        except TimeoutError:
            silent = [life for life in self._lives.values() if not life.ready.is_set()]
            names, said = ", ".join(one.place.name for one in silent), "; ".join(one.last_output() for one in silent)
            raise HarnessError(f"not ready after {START_TIMEOUT_S:g} s: {names}: {said}") from None
        self.check()

    async def go(self) -> None:
        """Begin the test run by telling every process to start its server or clients."""
        await self.registered.watch(self._etcd.settings)
        self.clock.start_ns += self.clock.now
        for life in self._lives.values():
            if life.place.server:
                life.note(EntryKind.STARTED, self.recorder)
            life.go(self.clock.start_ns)
        self.registered.compare_views()

    def check(self) -> None:
        """Raise HarnessError if any process has reported an internal error."""
        if self._failed:
            raise HarnessError(self._failed)

    def _fail(self, why: str) -> None:
        self._failed = self._failed or why

    async def left_open(self) -> list[str]:
        """Return a description of any state that processes still hold for finished jobs. Querying the processes also
        makes them report their final counts and results.
        """
        living = [life for life in self._lives.values() if life.is_up]
        still_open = [job for life in living for job in await life.ask("open", True)]
        return [words for life in living for words in await life.ask("held", still_open)]

    async def close(self) -> None:
        """Stop all processes and etcd, and delete etcd's data."""
        for life in self._lives.values():
            life.is_up = False
            life.process.kill()
        for life in self._lives.values():
            await asyncio.to_thread(life.process.wait)
            if life.listener is not None:
                life.listener.cancel()
            if life.channel is not None:
                life.channel.close()
        self._processes.close()
        await self.registry.aclose()
        await self.registered.aclose()
        await asyncio.to_thread(self._etcd.close)
        for tokens in self._tokens.values():
            tokens.close()

    # -- actions of the script ----------------------------------------------------------------------------------------

    def leader(self, server: str) -> list[InstanceSlot]:
        for entry in reversed(self.recorder.entries):
            if entry.kind is EntryKind.ELECTED and entry.server == server:
                return [one for one in self.instances[server] if one.name == entry.instance]
        return []

    def start(self, instance: InstanceSlot) -> None:
        life = self._fork(instance)
        instance.life = life
        if instance.disk_is_full:
            fill(life.process.pid, True)
        life.note(EntryKind.STARTED, self.recorder)
        life.go(self.clock.start_ns)

    def crash(self, instance: InstanceSlot) -> None:
        life = instance.life
        if life is not None and life.is_up:
            life.is_up = False
            life.process.kill()
            if self._scenario.world.servers[instance.server].memory == "durable":
                life.process.wait()  # the next process needs its disk lock
            life.note(EntryKind.CRASHED, self.recorder)

    def drain(self, instance: InstanceSlot) -> None:
        life = instance.life
        if life is not None and life.is_up and not life.leaves:
            life.leaves = True
            life.send(drain=True)

    def freeze(self, instance: InstanceSlot) -> Callable[[], None]:
        assert instance.life is not None, "only one that is up can be frozen"
        instance.life.freeze()
        return instance.life.thaw

    def lay(self, ends: Ends, action: Action, name: str) -> Rule:
        """Tell every process to start applying the network fault of a script step. Only the step's name is sent,
        because each process has its own copy of the scenario.
        """
        rule = self.collector.rules[name] = Rule(name=name, ends=ends, action=action)
        _broadcast(self._lives.values(), lay=name)
        return rule

    def lift(self, rule: Rule) -> None:
        if rule.active:
            rule.active = False
            _broadcast(self._lives.values(), lift=rule.name)

    def suspend(self, instance: InstanceSlot) -> None:
        raise HarnessError("a killed process cannot keep its memory")

    def upgrade(self, who: Sequence[InstanceSlot], to: Run) -> None:
        for place in who:
            self._upgrade(place, (str(to.file), to.class_name))

    def expire(self, who: Sequence[InstanceSlot]) -> Done:
        return self.registry.expire({place.life.peer for place in who if place.life is not None})

    def fill_disks(self, who: Sequence[InstanceSlot]) -> Done:
        before = self.collector.touched.get(REFUSED, 0)
        for place in who:
            place.fill_disk(True)
        undo = tuple(Undo(place.fill_disk, False) for place in who)
        return Done(lambda: self.collector.touched.get(REFUSED, 0) - before, undo)

    def cancel(self, job: str) -> Done:
        client = next(one.client for one in self._scenario.load if one.id == job)
        _broadcast(_lives_of([place for place in self._clients if place.place == client]), cancel=job)
        return Done(lambda: self.collector.cancelled.get(job, 0))

    def revoke(self, step: str, job: str) -> Done:
        return self.registry.administer(step, partial(revoke, members=self.collector.callers(job)))

    def at_effects(self, fault: actions.OnEffects) -> Done:
        raise AssertionError("`palm.real.capabilities.impossible` rejects these steps before the run")

    def arm(self, step: str, point: Point) -> Done:
        tokens = self._tokens[step]
        tokens.give(point.times)
        return Done(lambda: tokens.taken, (tokens.take_back,))

    def inside(self, step: str, fault: actions.InProcess, who: Sequence[InstanceSlot]) -> Done:
        return self._begin_step(step, _lives_of(who))

    def at_connections(self, step: str, fault: actions.OnConnections) -> Done:
        if fault.lasts:
            self._active_steps[step] = None
        return self._begin_step(step, self._lives.values())

    def _begin_step(self, step: str, lives: Collection[RunProcess]) -> Done:
        """Tell the processes in `lives` to begin a step of the scenario's script, such as a fault.

        The returned object has an undo action that tells the processes to end the step. The undo action iterates over
        the collection of processes again, so it also reaches processes that were added in the meantime.
        """

        def undo() -> None:
            self._active_steps.pop(step, None)
            _broadcast(lives, end=step)

        _broadcast(lives, begin=step)
        return Done(lambda: self.collector.touched.get(step, 0), (undo,))

    def on_entry(self, entry: Entry) -> None:
        """Ignore a newly logged event. The simulator uses this hook to inject a fault at the instant of an event, which
        is impossible when user code runs in another process.
        """

    # -- processes ----------------------------------------------------------------------------------------------------

    def _upgrade(self, place: InstanceSlot, to: tuple[str, str]) -> None:
        """Drain the instance and restart it with another server class. Later restarts also use the new class."""
        place.upgraded = to
        if not place.is_up:
            self.start(place)
        elif not place.leaves:
            assert place.life is not None, "it is up"
            place.life.then = partial(self.start, place)
            self.drain(place)

    def scale(self, server: str, to: int) -> int:
        """Scale a server to `to` instances. Return the number of instances that were started or stopped."""
        places, before = self.instances[server], self.sizes[server]
        for index in range(before, to):
            if index == len(places):
                hosts = self._scenario.world.servers[server].places
                places.append(InstanceSlot(server, index, hosts[index % len(hosts)]))
            if not places[index].is_up:
                self.start(places[index])
        for place in places[to:before]:
            self.drain(place)
        self.sizes[server] = to
        return abs(to - before)

    def _fork(self, place: InstanceSlot) -> RunProcess:
        """Fork a server or client process and send it its configuration. The process then waits for the scenario
        runner's start command.
        """
        secrets = [new_secret() for _ in ([place] if place.server else clients_at(self._scenario, place.place))]
        peers = [GivenKeys(secret).peer for secret in secrets]
        orders = Orders(
            peers=[*peers],
            secrets=secrets,
            place=place.place,
            etcd=list(self._etcd.endpoints),
            folder=str(self._folder),
            tokens={step: tokens.fd for step, tokens in self._tokens.items()},
            server=place.server,
            index=place.index,
            life=place.lives,
            upgraded=[*(place.upgraded or ())],
            record=self._record,
        )
        life = RunProcess(place, orders, self._processes, self._folder / f"process-{len(self._lives) + 1}.log")
        self._lives[life.peer] = life
        place.lives += 1
        where = dict.fromkeys(peers, place.place)
        self._places |= where
        _broadcast(self._lives.values(), places=where)  # before anyone can see it in the registry
        life.listener = asyncio.create_task(self._listen(life))
        return life

    async def _listen(self, life: RunProcess) -> None:
        channel = life.channel = await Channel.on(life.end)
        channel.send(be=asdict(life.orders))
        channel.send(places=self._places)
        for name, rule in self.collector.rules.items():
            if rule.active:
                channel.send(lay=name)
        for step in self._active_steps:
            channel.send(begin=step)
        async for words in channel:
            for word, what in words.items():
                self._on_report(life, word, what)
        code = await asyncio.to_thread(life.process.wait)
        life.ready.set()
        if life.is_up:
            life.is_up = False
            self._ended_by_itself(life, code)

    def _ended_by_itself(self, life: RunProcess, code: int) -> None:
        if life.start_ns is not None and life.place.server:
            life.note(EntryKind.STOPPED if code == 0 else EntryKind.CRASHED, self.recorder)
            if code == 0 and life.then is not None:
                life.then()
        else:
            self._fail(f"{life.place.name} exited: {life.last_output()}")

    def _on_report(self, life: RunProcess, word: str, what: Any) -> None:
        match word:
            case "ready":
                life.ready.set()
                if life.start_ns is not None:
                    life.go(life.start_ns)
            case "told":
                self.registered.on_report(what)
            case "views":
                life.views = what
            case "failures":
                life.failures = what
            case "leaves":
                life.leaves = True
            case "again":
                # Restart the process only after it has exited, however long that takes. Until then it counts as
                # running.
                life.then = partial(self._start_again, life.place)
            case "refused":
                self.refused.append(f"{life.place.name}: {what}")
            case "failed":
                self._fail(what)
            case "open" | "held":
                life.answers.put_nowait(what)
            case _:
                self.collector.on_report(life.peer, word, what)

    def _start_again(self, place: InstanceSlot) -> None:
        def start() -> None:
            if not place.is_up:
                self.start(place)

        self.clock.call_at(self.clock.now + RESTART_DELAY_NS, start)


def _lives_of(places: Sequence[InstanceSlot]) -> list[RunProcess]:
    return [place.life for place in places if place.life is not None and place.life.is_up]


def _broadcast(lives: Collection[RunProcess], **words: Any) -> None:
    for life in lives:
        life.send(**words)
