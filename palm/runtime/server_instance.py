"""Assembles and runs one server instance, in production or in the simulator. A `Host` object provides the network,
clock and threads.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Callable, Coroutine, Mapping

from palm.core.effect import (
    Abandon,
    ActivityReport,
    DrainAndExit,
    Drained,
    Effect,
    Invoke,
    PublishRole,
    Resign,
    WatchClient,
    WatchServer,
    Withdraw,
)
from palm.core.event import ClientGone, Deposed, DrainRequested, Event, LongCallRunning
from palm.core.kinds import Traits, kind_named
from palm.core.limits import MAX_IN_FLIGHT
from palm.core.message import Address, Instance, Peer, RestartStatus
from palm.core.parallel.butterfly import ButterflyNode
from palm.core.server.node import ServerNode
from palm.core.store.key_value import StoreContent
from palm.core.store.node import StoreNode
from palm.core.store.replica import Replica
from palm.errors import RegistryError, StartFailed
from palm.observe.log_ring import LogLine, LogRing
from palm.ports.child import StartChild
from palm.ports.host import Host
from palm.ports.storage import Storage
from palm.runtime.driver import Driver, Instrument
from palm.runtime.fast_path import IdleFastPath
from palm.runtime.health import CHILD_START_CAUSE, InstanceHealth
from palm.runtime.instance_monitor import InstanceMonitor
from palm.runtime.registry.dead_instances import DeadInstances
from palm.runtime.registry.directory import Directory
from palm.runtime.registry.election import Election
from palm.runtime.registry.registration import LEASE_TTL_S, RENEW_INTERVAL_NS, Registration
from palm.runtime.scheduler import Scheduler
from palm.runtime.security.rights import Rights, refusal
from palm.runtime.security.secure_listener import SecureListener
from palm.runtime.store_handover import StoreHandover
from palm.runtime.store_io import StoreIO
from palm.runtime.user_code.builtins import BuiltIns
from palm.runtime.user_code.capacity import Capacity, capacity_of, published_slots
from palm.runtime.user_code.fold import ReductionSettings
from palm.runtime.user_code.functions import Function
from palm.runtime.user_code.health_checks import HealthChecks
from palm.runtime.user_code.hooks import Hook, Lifecycle
from palm.runtime.user_code.invoke import Invoker
from palm.runtime.user_code.options import options_of
from palm.runtime.user_code.process_context import ProcessContext, bind_marks
from palm.runtime.user_code.results import MAX_RESULTS_BYTES
from palm.runtime.user_code.signatures import signature_of
from palm.wire import store as words
from palm.wire.control import encode_control
from palm.wire.fold import encode_parts
from palm.wire.record import client_key, count_key, encode_instance, instance_key, leader_key

POLL_INTERVAL_NS = 10_000_000
HOOK_POLL_INTERVAL_NS = 1_000_000

CLIENT_LOOKUP_INTERVAL_NS = 1_000_000_000
"""How often to check whether a disconnected client is still in the registry."""

ON_STOP_TIMEOUT_NS = 10_000_000_000
"""The time limit for the user's `on_stop` hook. The process does not exit until the hook has returned or this time has
passed.
"""

HANDOVER_TIMEOUT_NS = 500_000_000
"""How long the leader of a parallel server, when it is shutting down, waits for its workers to finish before it gives
up the leadership.
"""

DEREGISTER_TIMEOUT_NS = 1_000_000_000
"""The total time that an exiting instance waits for registry requests. When this time has run out, the instance exits
and its registry keys expire with its lease.
"""

LINGER_NS = 200_000_000
"""How long an instance that has finished its work keeps running before it exits, so that it can answer peers that do
not know yet that it is leaving.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class InstanceSettings:
    """The settings of a `ServerInstance`."""

    cluster: str = "palm"
    traits: Traits = Traits(kind_named("RegisteredServer"))
    lease_ttl_s: int = LEASE_TTL_S
    renew: int = RENEW_INTERVAL_NS
    max_in_flight: int = MAX_IN_FLIGHT
    max_payload_bytes: int | None = None
    """The size limit for each result, or None to use the server class's limit."""
    drain_s: float = 30.0
    """How long an instance that is shutting down waits for its messages to finish."""
    pid: int = 0


class ServerInstance:
    """A running server instance: a state machine, and the components that perform its I/O.

    The state machine only makes decisions, and this class carries them out. This class runs the user's functions,
    maintains the instance's registry record and lease, takes part in leader elections, watches other servers and
    persists the key-value store. All I/O goes through the `host` object, so the same code runs in production and in the
    simulator.

    Call `start` to begin serving. To stop, call `drain` and then `aclose`.
    """

    def __init__(
        self,
        host: Host,
        name: str,
        functions: Mapping[str, Function],
        settings: InstanceSettings = InstanceSettings(),
        *,
        instrument: Instrument | None = None,
        log: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] = lambda text: None,
        lifecycle: Lifecycle = Lifecycle(),
        storage: Storage | None = None,
        on_retire: Callable[[], object] = lambda: None,
        hooks: Mapping[str, Function] | None = None,
        inside: ProcessContext | None = None,
        start_child: StartChild | None = None,
        secure_listener: SecureListener | None = None,
    ) -> None:
        """Create an instance that has not started yet.

        Args:
            lifecycle: The user's `on_start` and `on_stop` hooks, which are run by the same executor as the functions.
            on_retire: Called, possibly several times, when a peer asks the instance to drain and exit.
            hooks: The additional user methods that this kind of server calls, such as `scatter` or `key`, by name.
            storage: Saves this instance's replica of the key-value store to disk. If None, the replica is kept only in
                memory.
            warn: Logs warnings that the cluster's operators should see.
            start_child: Starts a child process for functions with `process=True`.
            secure_listener: The listener that enforces secure mode. If None, the instance accepts any peer even in a
            secure
                cluster.
        """
        peer = host.transport.peer
        self.name = name
        self.host = host
        capacities = {
            one: capacity_of(function, settings.traits) for one, function in {**functions, **(hooks or {})}.items()
        }
        self.node = _create_node(host, name, tuple(functions), capacities, settings)
        self._slots = published_slots(functions, hooks or {}, settings.traits)
        self.election: Election | None = None
        """The object through which this instance takes part in leader elections, or None until the instance is
        registered.
        """
        key, self._leader_key = words.store_key(settings.cluster, name), leader_key(settings.cluster, name)
        traits = settings.traits
        self.store = StoreNode(
            self.node,
            Replica(peer, StoreContent(), durable=False),
            words,
            own_instance=Instance(server=name, peer=peer, address="", functions=(), host=host.name),
            reports=self.node.server if isinstance(self.node, ButterflyNode) else self.node,
            cluster=settings.cluster,
            key=key,
            inner_watches_siblings=traits.kind.parallel,
            inner_publishes_role=traits.kind.parallel,
        )
        self.driver = Driver(host, self.store, self._perform, instrument)
        if isinstance(self.node, ServerNode):
            self.node.fast_path.on_forwarded = self.store.filter_inner_effects
            self.driver.fast_path = self.node.fast_path
        self.store_io = StoreIO(
            host,
            key,
            self._leader_key,
            self.driver.post,
            election=lambda: self.election,
            storage=storage,
            log=self._log,
            warn=self._warn,
        )
        self.handover = StoreHandover(host, settings.cluster, name, self.store)
        self.restart_status: RestartStatus | None = None
        """The status that tells `palm restart` whether it can replace this instance. Set this attribute before calling
        `start`, or leave it as None if the program that runs the instance cannot start new processes.
        """
        self.on_restart: Callable[[DrainAndExit], None] = lambda request: None
        """Called, perhaps several times for one request, when `palm restart` asks for a replacement."""
        self._has_disk = storage is not None
        deaths = DeadInstances(host, settings.cluster, self.driver)
        self._secure_listener = secure_listener
        post = (
            deaths.post
            if secure_listener is None
            else secure_listener.membership.hide_open_instances(deaths.post, self._warn)
        )
        self._scheduler = Scheduler(host, name, capacities, self.driver.post_now, in_order=traits.join == "order")

        def on_registry_event(event: Event) -> None:
            self._scheduler.on_registry_event(event)
            post(event)

        self.directory = Directory(host, settings.cluster, on_registry_event, log=self._log)
        self.registration: Registration | None = None
        """Keeps this instance's record in the registry. The attribute is None until the instance starts."""
        self._functions = functions
        self.signatures = {
            name: signature_of(function, hooks or {}, names_branches=traits.kind.names_branches)
            for name, function in functions.items()
        }
        self.settings = settings
        self.ring = LogRing()
        self._write_log = log
        self._write_warning = warn
        self._lifecycle = lifecycle
        self._on_retire = on_retire
        self._term = 0
        """The highest election term in which this instance has been the leader."""
        self._drained = False
        """True once an instance that is shutting down has no messages left."""
        self._record: Instance | None = None
        """The record that the registry should show for this instance. The attribute is None until the
        instance starts.
        """
        self._shutdown_time_left = DEREGISTER_TIMEOUT_NS
        """The time left (ns) for registry requests during shutdown."""
        max_payload_bytes = settings.max_payload_bytes or traits.max_payload_bytes
        self.health = InstanceHealth(self.driver.post)
        self._invoker = self._scheduler.invoker = Invoker(
            host,
            server=name,
            peer=peer,
            functions=functions,
            post=self._scheduler.on_reported,
            max_payload_bytes=max_payload_bytes,
            begins=None if instrument is None else instrument.begins,
            consume=traits.consume,
            in_order=traits.join == "order",
            # Between worker and leader, all results of a message travel as one payload.
            results_bytes=max_payload_bytes if traits.kind.parallel else MAX_RESULTS_BYTES,
            reducing=ReductionSettings.of(traits),
            hooks=hooks,
            built_in=BuiltIns(self, self.ring).functions,
            ring=self.ring,
            start_child=start_child,
            health=self.health,
            warn=self._warn,
        )
        self._health_checks = HealthChecks(
            host, self._invoker.executor, lifecycle.health_checks, self.health, functions, self.ring, self._warn
        )
        if (children := self._invoker.children) is not None:
            children.occupied = lambda function, since: self.driver.post(LongCallRunning(function, since))
            children.unable = self._on_child_start_result
            if instrument is not None:
                children.marks = instrument.marks
        self._rights = (
            None if secure_listener is None else Rights(secure_listener.membership, name, functions, self._warn)
        )
        if self._rights is not None:
            self.driver.may_send = self._rights.may_send
            self.store.denial_reason = self._rights.denial_reason
        if isinstance(self.node, ServerNode):
            self.driver.shortcut = IdleFastPath(
                host,
                self.driver,
                self.node.fast_path,
                self._scheduler,
                is_secure=lambda: secure_listener is not None and secure_listener.membership.state == "on",
            )
        self.monitor = InstanceMonitor(
            host,
            self._invoker.stats_of,
            self.ring,
            returned=lambda: self.node.counters.rejected,
            is_operator=lambda peer: self._rights is None or self._rights.may_read_logs(peer),
        )
        self.monitor.unhealthy = lambda: self.health.unhealthy
        self.monitor.backlog = self.node.backlog
        self.driver.on_monitoring = self.monitor.on_message
        self._process_context = inside
        if inside is not None:
            inside.server = name
            if instrument is not None:
                inside.marks = bind_marks(instrument.marks)

    async def start(self) -> str:
        """Run `on_start`, listen and register. Returns the listening address.

        Raises:
            StartFailed: `on_start` raised, or a child process could not start.
            OSError: The address could not be bound.
            RegistryError: The registry request failed.
            StorageError: The store could not be read from disk.
            NameTaken: A different kind of server already uses the name.
        """
        settings, host, traits = self.settings, self.host, self.settings.traits
        if self._has_disk:
            name, store = await self.store_io.load()
            self.store.replica = Replica(name, store, durable=True)
            self.store.leadership.observe_term(self.store.replica.persisted.term)
        self.driver.start()
        if self._lifecycle.on_start is not None:
            raised = await self._run_hook(self._lifecycle.on_start, None)
            if raised:
                self._log(f"on_start raised: {raised}")
                raise StartFailed(f"{self.name} does not start: on_start raised {raised.splitlines()[-1]}")
        if self._invoker.children is not None and (start_error := await self._invoker.children.begin()):
            raise StartFailed(f"{self.name} does not start: its child process {start_error}")
        if self._secure_listener is not None:
            self._secure_listener.on_move = self._publish_address
            await self._secure_listener.start()
        self._health_checks.reject_until_checked()
        address = host.transport.bind()
        self._record = Instance(
            server=self.name,
            peer=host.transport.peer,
            address=address,
            functions=tuple(self._functions),
            once=tuple(name for name, function in self._functions.items() if options_of(function).at_most_once),
            kind=traits.kind.name,
            join=traits.join if traits.kind.is_sink else "",
            outputs=tuple(one for one in traits.outputs if one[0] in self._functions),
            host=host.name,
            pid=settings.pid,
            started_ms=host.wall() // 1_000_000,
            role="worker" if traits.kind.parallel else "",
            every=traits.every,
            slots=self._slots,
            restart=self.restart_status,
            monitoring=True,
        )
        self.registration = Registration(
            host,
            instance_key(settings.cluster, self.name, host.transport.peer),
            self._encode(self._record),
            ttl_s=settings.lease_ttl_s,
            renew=settings.renew,
            log=self._log,
            warn=self._warn,
            claims=(settings.cluster, self._record),
        )
        self.registration.on_return = self._reload_registry_views
        if self._secure_listener is not None:
            self._secure_listener.membership.on_roll_call = self.registration.rewrite
        # At most three instances of a server hold a replica. The next leader fetches the data from them.
        self.registration.is_awaited = lambda: self.store.replica.store.epoch > 0
        self.directory.position = await self.registration.start()
        if traits.kind.parallel or self._scheduler.has_rate_limits:
            self.directory.follow(self.name)
        self.election = Election(
            host,
            self.registration,
            self._leader_key,
            self.driver.post,
            count_key=count_key(settings.cluster, self.name),
            latest=self._latest_term,
            log=self._log,
            warn=self._warn,
        )
        self.election.start()
        await self._health_checks.start()
        return address

    def _encode(self, record: Instance) -> bytes:
        return encode_instance(record, {name: one.declared for name, one in self.signatures.items()})

    def _on_child_start_result(self, error: str) -> None:
        """Report to the health status that no child process can be started, with `error` as the reason. An empty
        `error` clears the problem.
        """
        reason = error and f"starting a child process (the last one {error})"
        self.health.report(CHILD_START_CAUSE, self._invoker.outcomes.config.functions, reason)
        if not error:
            self._invoker.resume_child_queues()

    def _reload_registry_views(self) -> None:
        self.directory.reload()
        if self._secure_listener is not None:
            self._secure_listener.membership.reload()

    def _publish_address(self, address: Address, moving: bool) -> None:
        """Publish this instance's new address in the registry. Peers keep using their old connections until they have
        connected to the new address.
        """
        if self._record is None or self.registration is None:
            return
        record = replace(self._record, address=address, moving=moving)
        if record != self._record:
            self._record = record
            claim = self.registration.update_claim(self.settings.cluster, self._record, self._encode(self._record))
            self.host.spawn(claim, "publish a new address")

    def _latest_term(self) -> int:
        store_term = self.store.leadership.latest
        return max(store_term, self.node.leadership.latest) if isinstance(self.node, ButterflyNode) else store_term

    async def drain(self) -> bool:
        """Stop accepting messages, finish the running ones, and run the `on_stop` hook. Returns False if messages were
        still unfinished after `drain_s` seconds.

        If this instance is the leader, it gives up the leadership as soon as its workers are idle, or after
        `HANDOVER_TIMEOUT_NS`. In either case, it first waits until another instance has a replica of the key-value
        store.
        """
        self.driver.post(DrainRequested())
        self._health_checks.stop()
        if self.election is not None:
            self.election.retire()
        if self._record is not None:
            self._record = replace(self._record, draining=True)
            await self._within_shutdown_time(self._publish_record())
        while self.handover.is_waiting_for_successor():
            await self.host.sleep(POLL_INTERVAL_NS)
        begin = self.host.now()
        until = begin + int(self.settings.drain_s * 1e9)
        while self.host.now() < until:
            if not self.store.is_being_copied:
                if self._drained:
                    break
                must_lead = isinstance(self.node, ButterflyNode) and self.node.must_keep_leading
                should_resign = self.host.now() >= begin + HANDOVER_TIMEOUT_NS and not must_lead
                if self.election is not None and self.election.is_leader and should_resign:
                    await self._within_shutdown_time(self._resign(self.election))
            await self.host.sleep(POLL_INTERVAL_NS)
        if self.election is not None:
            await self._within_shutdown_time(self._resign(self.election))
        if not await self.handover.wait(until):
            self._warn(f"{self.name} exits before another instance has a replica of its store (raise --drain)")
        drained = self._drained
        await self.host.sleep(LINGER_NS)
        if self._lifecycle.on_stop is not None:
            raised = await self._run_hook(self._lifecycle.on_stop, self.host.now() + ON_STOP_TIMEOUT_NS)
            if raised is None:
                self._warn(
                    f"on_stop is still running after {ON_STOP_TIMEOUT_NS / 1e9:g} s: stopping {self.name} anyway"
                )
            elif raised:
                self._warn(f"on_stop raised: {raised}")
        return drained

    async def _within_shutdown_time(self, request: Coroutine[object, object, None]) -> None:
        """Run a registry request during shutdown, and cancel it if the total time allowed for such requests runs
        out.
        """
        task = self.host.spawn(request, "leave the registry")
        now = begin = self.host.now()
        while not task.done and now < begin + max(POLL_INTERVAL_NS, self._shutdown_time_left):
            await self.host.sleep(HOOK_POLL_INTERVAL_NS)
            now = self.host.now()
        task.cancel()
        self._shutdown_time_left -= now - begin

    async def _resign(self, election: Election) -> None:
        """Give up the leadership. If this instance has the last copy of the key-value store, first record in the
        registry that the data will be lost.
        """
        last = self.store.closing_record()
        if last is not None:
            if self.store.replica.store.items:
                self._warn(f"the store of {self.name!r} is lost with its last instance (use --db to persist it)")
            term = self.store.leadership.term
            self.driver.post_now(Deposed())
            await self.store_io.close_record(last, term)
        await election.resign()

    async def _run_hook(self, hook: Hook, until: int | None) -> str | None:
        """Run a lifecycle hook, waiting for it until the time `until` at most. Returns "" if the hook succeeded, the
        text of its exception if it failed, and None if it is still running.
        """
        ended: list[str] = []
        self._invoker.call_hook(hook, (), ended.append)
        while not ended:
            if until is not None and self.host.now() >= until:
                return None
            await self.host.sleep(HOOK_POLL_INTERVAL_NS)
        return ended[0]

    def count_handled(self) -> int:
        """Return how many messages the user's functions have finished."""
        return sum(stats.count for stats in self._invoker.stats_of.values())

    def function_stats(self) -> dict[str, dict[str, object]]:
        return self._invoker.stats()

    def executor_state(self) -> Mapping[str, int]:
        return self._invoker.executor_state()

    def _log(self, text: str) -> None:
        """Log one of PALM's own messages about this instance."""
        self._write_log(text)
        self.ring.add(LogLine(self.host.wall() // 1_000_000, logging.INFO, "palm.server", text))

    def _warn(self, text: str) -> None:
        """Log a line that the cluster's operators should see."""
        self._write_warning(text)
        self.ring.add(LogLine(self.host.wall() // 1_000_000, logging.WARNING, "palm.server", text))

    def publish_restart_status(self, status: RestartStatus) -> None:
        """Publish the progress of a restart in this instance's registry record."""
        if self._record is not None:
            self._record = replace(self._record, restart=status)
            self.host.spawn(self._publish_record(), "show restart")

    async def _publish_record(self) -> None:
        if self.registration is not None and self._record is not None:
            await self.registration.update(self._encode(self._record))

    async def aclose(self, linger_s: float = 1.0) -> None:
        """Deregister, flush pending messages, and release all resources."""
        self._health_checks.stop()
        await self.directory.aclose()
        if self._secure_listener is not None:
            await self._secure_listener.membership.aclose()
        if self.election is not None:
            self.election.close()
        await self.store_io.aclose()
        if self.registration is not None:
            await self._within_shutdown_time(self.registration.aclose())
        if self._process_context is not None:
            await self._process_context.aclose(self.host)
        await self._invoker.aclose(0.0)
        self.driver.close()
        await self.host.transport.aclose(linger_s)
        await self.host.registry.aclose()

    def _perform(self, effect: Effect) -> None:
        if isinstance(effect, Invoke):
            denial_reason = "" if self._rights is None else self._rights.denial_reason(effect.batch.header)
            if denial_reason:
                self.driver.post(refusal(effect, denial_reason, self.name, self.host.transport.peer))
            else:
                if self._rights is not None:
                    effect.batch.header = self._rights.with_verified_caller(effect.batch.header)
                self._scheduler.submit(effect)
        elif isinstance(effect, WatchServer):
            self.directory.follow(effect.server)
        elif isinstance(effect, Abandon):
            self._scheduler.abandon(effect)
        elif isinstance(effect, Withdraw):
            self._scheduler.withdraw(effect)
        elif isinstance(effect, WatchClient):
            self.host.spawn(self._watch_client(effect.client), "watch a disconnected client")
        elif isinstance(effect, Drained):
            self._drained = True
        elif isinstance(effect, PublishRole):
            self._publish_role(effect)
        elif isinstance(effect, Resign):
            self._step_aside()
        elif isinstance(effect, ActivityReport):
            now = self.host.now()
            functions = tuple(stats.counts(name, now) for name, stats in self._invoker.stats_of.items())
            if self._rights is not None and not self._rights.may_read_logs(effect.peer):
                functions = tuple(one._replace(error="", error_ago_us=0) for one in functions)
            pong = effect.pong._replace(functions=functions)
            self.host.transport.send(effect.peer, (encode_control(pong),))
        elif isinstance(effect, DrainAndExit):
            if effect.restart:
                self.on_restart(effect)
            else:
                self._on_retire()
        else:
            self.store_io.perform(effect)

    async def _watch_client(self, client: Peer) -> None:
        """Wait until a disconnected client's lease has expired, then post a `ClientGone` event. An instance that is
        shutting down waits for a disconnected client until `ClientGone` is posted.

        No event is needed if the client reconnects, because the server's state machine detects that on its own.
        """
        key = client_key(self.settings.cluster, client)
        while self.driver.is_open:
            with suppress(RegistryError):
                if not (await self.host.registry.get(key)).records:
                    self.driver.post(ClientGone(client))
                    return
            await self.host.sleep(CLIENT_LOOKUP_INTERVAL_NS)

    def _publish_role(self, effect: PublishRole) -> None:
        assert self._record is not None, "a node gets no events before its instance is registered"
        self._record = replace(
            self._record,
            role=effect.role,
            term=effect.term,
            silent_leader=effect.silent_leader,
            leader_unreachable_by_client=effect.leader_unreachable_by_client,
        )
        self.host.spawn(self._publish_record(), f"show {effect.role}")
        if effect.term > self._term:
            self._term = effect.term
            prefix = "store of " if effect.role == "keeper" else ""
            self._log(f"{prefix}{self.name} is led by this instance, term {effect.term}")
            if self._lifecycle.on_term is not None:
                self._invoker.run_on_term(self._lifecycle.on_term, effect.term, self._on_term_ended)

    def _step_aside(self) -> None:
        if self.election is not None and self.election.is_leader:
            self._warn(f"{self.name} needs a new leader: most other instances cannot reach this one")
            self.host.spawn(self.election.step_aside(), "step aside")

    def _on_term_ended(self, raised: str) -> None:
        if raised:
            self._warn(f"on_term raised: {raised}")


def _create_node(
    host: Host, name: str, functions: tuple[str, ...], capacities: Mapping[str, Capacity], settings: InstanceSettings
) -> ServerNode | ButterflyNode:
    traits, slots = settings.traits, {function: capacity.slots for function, capacity in capacities.items()}
    if traits.kind.parallel:
        return ButterflyNode(
            peer=host.transport.peer,
            server=name,
            functions=functions,
            slots=slots,
            cluster=settings.cluster,
            max_in_flight=settings.max_in_flight,
            now=host.now(),
            concurrent=any(slots[function] != 1 for function in functions),
            pack=encode_parts if traits.kind.reduces else None,
            scatter=traits.scatter,
        )
    return ServerNode(
        peer=host.transport.peer,
        server=name,
        functions=functions,
        slots=slots,
        cluster=settings.cluster,
        max_in_flight=settings.max_in_flight,
        join=traits.join,
        now=host.now(),
    )
