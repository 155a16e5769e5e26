"""The methods of `Simulation` that let time pass, inject faults and change the cluster."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import ModuleType
from typing import Any

from palm.client.connection import ClientConnection
from palm.errors import BadRequest, did_you_mean
from palm.ports.journal import Journal
from palm.scenario.primitives import Undos, end_fault
from palm.scenario.run.sim_testbed import SimTestbed
from palm.scenario.run.steps import Script
from palm.scenario.script import EVENTS
from palm.server.traced_calls import record_timeline
from palm.sim.cluster import Cluster, SimInstance
from palm.sim.history import Entry
from palm.sim.kernel import NANOSECONDS
from palm.sim.network import Cut, Ends, Link, Rule
from palm.sim.portal import SimWorld
from palm.sim.rollout import Rollout
from palm.sim.user_code import sandbox
from palm.sim.user_code.references import related_modules
from palm.testing.recorder import RecordedFault, Recording
from palm.testing.scripting import as_tree, read_step

FOREVER_S = 3600.0
"""A duration longer than any test, for faults and timeouts that should never end."""


class FaultControls:
    """The base class of `Simulation`, with the methods that advance time and inject faults.

    All times are in simulated seconds.
    """

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.timeline = record_timeline(cluster, shuffles_tasks=True)
        self.recording = Recording(cluster.world.kernel, cluster.recorder, self.timeline)
        self.is_settled: Callable[[], bool] = lambda: True
        """A function that returns False while a fault that `explore` injected is still in progress."""
        self.max_start_s = 0.02
        self.on_server_module: Callable[[ModuleType], None] = lambda module: None
        self._kernel = cluster.world.kernel
        self._active_faults: dict[object, Undos] = {}
        self._cuts: dict[Rule, RecordedFault] = {}
        self._full_disks: dict[str, RecordedFault] = {}
        self._zones: dict[str, str] = {}
        self._client_processes: dict[str, SimWorld] = {}
        self._script = Script(
            (), SimTestbed(cluster, self.recording.cancel, self._client_processes), self._zones, self._kernel.seed
        )
        self._script.on_step = self.recording.record_step
        self._modules: dict[str, ModuleType] = {}
        self._listeners: list[Callable[[Entry], None]] = []

    def instance(self, name: str) -> SimInstance:
        """Look up a simulated server instance by name.

        Args:
            name: The name of the instance, such as `orders[1]`.

        Returns:
            The server instance, whose `is_up` attribute tells whether it is running.

        Raises:
            BadRequest: If there is no such instance.
        """
        known = {instance.name: instance for group in self.cluster.instances.values() for instance in group}
        if name not in known:
            raise BadRequest(f"unknown instance {name!r}; choose from {', '.join(known)}")
        return known[name]

    # -- time ---------------------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        """Simulated seconds since the start."""
        return self._kernel.now / NANOSECONDS

    def run(self, seconds: float) -> None:
        """Let simulated time pass.

        Args:
            seconds: How long to run.
        """
        self._kernel.run(self._time_after(seconds))
        self.settle()

    def settle(self) -> None:
        """Internal: run the simulation until the faults that `explore` injected have ended.

        Every blocking call in a test calls this method before returning. Without this wait, the test's assertions could
        run before a paused server resumes, and would not see the effects of the code that the server runs after
        resuming.
        """
        if not self._kernel.running:
            self._kernel.run_until(self.is_settled)

    def let_servers_start(self) -> None:
        """Internal: wait up to `max_start_s` seconds for the server instances that are still starting.

        Without this wait, the first instance to start could finish a short job before the others have joined the
        cluster.
        """
        instances = [instance for group in self.cluster.instances.values() for instance in group]
        if len(instances) > 1 and not self._kernel.running:
            self._kernel.run_until(
                lambda: all(self.cluster.is_serving(instance) or not instance.is_up for instance in instances),
                self._time_after(self.max_start_s),
            )

    def at(self, seconds: float, action: Callable[[], object]) -> None:
        """Schedule a function to be called at a given simulated time.

        Args:
            seconds: The time of the call, counted from the start of the simulation.
            action: The function to call, such as `lambda: sim.crash("orders[0]")`.
        """

        def run_action() -> None:
            self.recording.scheduled -= 1
            action()

        self.recording.scheduled += 1
        self._kernel.call_at(round(seconds * NANOSECONDS), run_action)

    def when(self, event: str, action: Callable[[str], object], *, nth: int = 1, who: str | None = None) -> None:
        """Call a function once, right after a given event occurs in the simulated cluster.

        Args:
            event: The kind of event, such as `"handling"` or `"elected"`. The names are the same as for the `when`
                trigger in scenario files.
            action: The function to call with the name of the server instance at which the event occurred. For example,
                pass `sim.crash` to kill that instance.
            nth: Which occurrence of the event to wait for, counted from now.
            who: If given, count only the events of the server or instance with this name.

        Raises:
            BadRequest: If the kind of event is unknown.
        """
        if event not in EVENTS:
            raise BadRequest(f"unknown event {event!r}{did_you_mean(event, EVENTS)}; choose from {', '.join(EVENTS)}")
        remaining = nth

        def listen(entry: Entry) -> None:
            nonlocal remaining
            if entry.kind.value == event and who in (None, entry.server, entry.instance):
                remaining -= 1
                if remaining == 0:
                    self._listeners.remove(listen)
                    self.at(0, lambda: action(entry.instance))

        self._listen(listen)

    # -- processes ----------------------------------------------------------------------------------------------------

    def crash(self, name: str | ClientConnection) -> None:
        """Kill a server instance or a client, as SIGKILL does. Nothing happens if the process is already down.

        When the test next uses a killed client object, the client restarts in a new simulated process. If the client
        was executing `client.run`, that call is made again in the new process, as if a supervisor had restarted the
        program. The killed client's other calls and jobs raise `palm.errors.ClientKilled`.

        Args:
            name: The name of a server instance, a client object, or the `name` given to `sim.client()`, which is
                `"client"` by default.
        """
        if not isinstance(name, str) or self._is_client(name):
            self._inject_in_clients("client.crash", name, None)
            return
        instance = self.instance(name)
        self.recording.record_fault("crash", who=name)
        self.cluster.crash(instance)

    def restart(self, name: str) -> None:
        """Restart a server instance. A running instance is killed first, and a suspended instance is resumed.

        Args:
            name: The instance.
        """
        instance = self.instance(name)
        self.recording.record_fault("restart", who=name)
        if instance.is_up:
            self.cluster.crash(instance)
        self.cluster.start(instance)

    def suspend(self, name: str) -> None:
        """Suspend the machine of a server instance until `restart` is called.

        The instance keeps its in-memory state but loses its network connections.

        Args:
            name: The instance.
        """
        self.cluster.suspend(self.instance(name))
        self.recording.record_fault("crash", who=name, memory="kept")

    def drain(self, name: str) -> None:
        """Shut a server instance down gracefully, as SIGTERM does. Nothing happens if the instance is already down.

        Args:
            name: The instance.
        """
        self.cluster.drain(self.instance(name))
        self.recording.record_fault("drain", who=name)

    def freeze(self, name: str | ClientConnection, seconds: float) -> None:
        """Pause a server instance or a client, as SIGSTOP does. Nothing happens if the process is down.

        Args:
            name: The name of a server instance, a client object, or the `name` given to `sim.client()`.
            seconds: The length of the pause.
        """
        if not isinstance(name, str) or self._is_client(name):
            self._inject_in_clients("client.freeze", name, seconds)
            return
        instance = self.instance(name)
        if instance.host is not None and instance.is_up:
            instance.host.freeze()
            self.recording.record_fault("freeze", seconds=seconds, who=name)
            self._undo_after(instance.host.thaw, seconds)

    def fill_disk(self, name: str, full: bool = True) -> None:
        """Simulate a full disk, so that a server instance cannot write its key-value store to disk.

        Args:
            name: The instance.
            full: Pass False to let writes succeed again.

        Raises:
            BadRequest: If the server was not started with `durable=True`.
        """
        disk = self.cluster.disks.get(self.instance(name).name)
        if disk is None:
            raise BadRequest(f"{name} has no disk: serve it with durable=True")
        if full and name not in self._full_disks:
            self._full_disks[name] = self.recording.record_fault("disk-full", seconds=FOREVER_S, who=name)
        elif not full and name in self._full_disks:
            self.recording.record_fault_end(self._full_disks.pop(name))
        disk.full = full

    def scale(self, name: str, instances: int) -> None:
        """Change the number of instances of a server, by starting new ones or gracefully stopping existing ones.

        Args:
            name: The name of the server.
            instances: The new number of instances.
        """
        self.inject("scale", server=name, to=instances)

    def upgrade(self, name: str, server: Callable[[], object], *, interval_s: float = 5.0) -> Rollout:
        """Start a rolling deploy, which gracefully stops and replaces one server instance at a time.

        This method returns as soon as the first instance runs the new version, so the test's next messages are handled
        by a mix of old and new instances. The deploy continues in the background. When called from a callback scheduled
        with `at` or `when`, this method returns immediately.

        Args:
            name: The name of the server.
            server: The new server class, or a factory function that creates the server.
            interval_s: The pause between replacing one instance and replacing the next.

        Returns:
            An object that represents the deploy. Call its `wait()` method to run the simulation until all instances
            have been replaced.

        Raises:
            BadRequest: If there is no such server.
            StartFailed: If the new version does not start.
        """
        if name not in self.cluster.instances:
            raise BadRequest(f"unknown server {name!r}; choose from {', '.join(self.cluster.instances)}")
        self._patch_module(server)
        rollout = Rollout(
            self.cluster, name, server, round(interval_s * NANOSECONDS), self.recording.record_upgrade, self.is_settled
        )
        if not self._kernel.running:
            rollout.wait(instances=1)
        return rollout

    # -- the network and the registry ---------------------------------------------------------------------------------

    def link(self, between: str, link: Link) -> None:
        """Set the latency, loss and bandwidth of network links.

        Args:
            between: The links, such as `"* <-> *"` or `"client -> orders[0]"`.
            link: The new properties of the selected links.
        """
        self.cluster.world.network.link(Ends.parse(between), link)
        self.recording.links.append((between, link))

    def cut(self, between: str, seconds: float | None = None) -> Rule:
        """Partition the network: drop everything that is sent on some links.

        Args:
            between: The links, such as `"orders[0] <-> *"`.
            seconds: The length of the partition. If None, the partition lasts until `heal` is called.

        Returns:
            A handle that can be passed to `heal` to end the partition.
        """
        rule = self.cluster.world.network.add_rule(Ends.parse(between), Cut())
        self._cuts[rule] = self.recording.record_fault("cut", link=between)
        if seconds is not None:
            self._kernel.call_at(self._time_after(seconds), lambda: self.heal(rule))
        return rule

    def heal(self, rule: Rule) -> None:
        """End a network partition. Nothing happens if the partition has already ended.

        Args:
            rule: The handle that `cut` returned.
        """
        if rule.active:
            self.cluster.world.network.remove_rule(rule)
            if rule in self._cuts:  # it may have been installed directly on the network
                self.recording.record_fault_end(self._cuts[rule])

    def registry_down(self, seconds: float) -> Callable[[], None]:
        """Make the simulated registry (etcd) unavailable for a while, without losing its data.

        Args:
            seconds: The length of the outage.

        Returns:
            A function that ends the outage early.
        """
        self.cluster.registry.down()
        self.recording.record_fault("registry.down", seconds=seconds)
        return self._undo_after(self.cluster.registry.up, seconds)

    # -- the journal --------------------------------------------------------------------------------------------------

    @property
    def journal(self) -> Journal:
        """The simulated database in which all clients record the progress of durable jobs.

        To query the journal's tables, use `with sim.journal.transaction() as tx`.
        """
        return self.cluster.world.journal

    def journal_down(self, seconds: float) -> None:
        """Crash the journal, which is the database that records the progress of durable jobs.

        Open transactions roll back, and a commit in progress may succeed without the client being notified.

        Args:
            seconds: The length of the outage.
        """
        self.inject("journal.down", seconds=seconds)

    def journal_full(self, seconds: float) -> None:
        """Fill the disk of the database that records job progress, so that commits fail with `JournalError`.

        Args:
            seconds: How long the disk stays full.
        """
        self.inject("journal.full", seconds=seconds)

    # -- everything else that a scenario can do -----------------------------------------------------------------------

    def inject(self, action: str, *, seconds: float | None = None, **keys: Any) -> str:
        """Inject any fault that a scenario file's `script` section supports, either now or when a trigger fires.

        Args:
            action: The name of the action, such as `"slow"`, `"jump-clock"` or `"registry.expire"`.
            seconds: How long the fault lasts. This argument corresponds to the key `for` in a scenario file.
            **keys: The action's other settings, named as in a scenario file, and optionally one of the triggers `at`,
                `after` and `when`. Each value is either text with a unit (`by="50ms"`) or a plain number, which is read
                as seconds, a probability or bytes per second, depending on the key.

        Returns:
            An id by which later `inject` calls can refer to this one, as in `after={"step": id}` and
            `who=f"step:{id}"`.

        Raises:
            BadRequest: If the action, a key or a target is unknown.

        Example:
            sim.inject("slow", link="client -> orders[0]", by=0.05, seconds=2)
            sim.inject("crash", who="that", when={"event": "handling", "server": "orders", "nth": 3})
        """
        if action == "upgrade" and callable(keys.get("to")):
            raise BadRequest("to upgrade to a class, call sim.upgrade(name, NewClass)")
        trigger = {} if keys.keys() & {"at", "after", "when"} else {"at": self.now}
        name = f"step-{len(self.recording.steps) + 1}"
        tree = as_tree({"id": name, **trigger, "do": action, "for": seconds, **keys})
        step = read_step(tree, self.cluster, self._client_processes)
        self._zones.update(
            {host: zone for host, zone in self.cluster.world.network.hosts.items() if host != "registry"}
        )
        self.recording.steps.append(tree)
        if self._script.on_entry not in self._listeners:
            self._listen(self._script.on_entry)
        self._script.add(step)
        return step.id

    def _is_client(self, name: str) -> bool:
        return any(name in (sim_world.name, sim_world.caller) for sim_world in self._client_processes.values())

    def _inject_in_clients(self, action: str, target: str | ClientConnection, seconds: float | None) -> None:
        name = target if isinstance(target, str) else target._core.world.name
        for client in list(self._client_processes.values()):
            if name in (client.name, client.caller):
                self.inject(action, client=client.name, seconds=seconds)

    def _patch_module(self, server: Callable[[], object]) -> None:
        """Replace the functions that the server's module imported by name (`from time import sleep`) with simulated
        ones.
        """
        module = sys.modules.get(getattr(server, "__module__", None) or "")
        if module is not None and module.__name__ not in self._modules:
            self._modules[module.__name__] = module
            for item in related_modules([module]):
                sandbox.adopt(item)
            self.on_server_module(module)

    def _listen(self, listener: Callable[[Entry], None]) -> None:
        self._listeners.append(listener)
        self.cluster.recorder.notice = self._notify

    def _notify(self, entry: Entry) -> None:
        for listener in list(self._listeners):
            listener(entry)

    def _time_after(self, seconds: float) -> int:
        return self._kernel.now + round(seconds * NANOSECONDS)

    def _undo_after(self, undo: Callable[[], None], seconds: float) -> Callable[[], None]:
        fault = object()
        self._active_faults[fault] = (undo,)

        def end() -> None:
            if fault in self._active_faults:
                end_fault(fault, self._active_faults)

        self._kernel.call_at(self._time_after(seconds), end)
        return end
