"""Service discovery: turns the registry's records of server instances into `InstanceUp` and `InstanceDown` events."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import partial
from typing import Iterable

from palm.core.event import Event, InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Instance, Peer
from palm.core.peers.subset import MIN_SUBSET
from palm.core.route import Stage
from palm.payloads.declared import UNDECLARED, DeclaredTypes
from palm.ports.host import Host
from palm.ports.registry import Record, Revision
from palm.runtime.registry.mirror import RESYNC_INTERVAL_NS, Mirror
from palm.wire.record import decode_declared, decode_instance, instances_prefix, is_types_key, types_key

GOLDEN_RATIO = 0.6180339887498949


def decode_instances(records: Iterable[Record]) -> list[Instance]:
    """Decode the registry records of instances, and skip the malformed ones."""
    return list(filter(None, (decode_instance(record.key, record.value) for record in records)))


class Directory:
    """Tracks the live instances of the servers that a process talks to.

    The `post` callback is called with an event whenever an instance appears, changes or leaves. `warn` is called
    with the refusal of each instance that is too old.
    """

    def __init__(
        self,
        host: Host,
        cluster: str,
        post: Callable[[Event], None],
        *,
        resync_ns: int = RESYNC_INTERVAL_NS,
        log: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.position = 0
        """The etcd revision at which this process registered. The value is used to give each process a different
        ordering of a server's instances, which spreads connections evenly.
        """
        self._host = host
        self._cluster = cluster
        self._post = post
        self._resync_ns = resync_ns
        self._log = log
        self._warn = warn
        self._mirrors: dict[str, Mirror] = {}
        self._instances: dict[str, dict[str, Instance]] = {}
        """The live instances, by server and registry key."""
        self._listed: set[str] = set()
        """The names of the servers whose instances have been read from the registry at least once."""
        self._declared: dict[str, dict[str, DeclaredTypes]] = {}
        """The declared payload and result types, by server and function."""
        self._at_most_once: dict[str, set[str]] = {}

    def follow(self, server: str) -> None:
        """Start posting `InstanceUp` and `InstanceDown` events for the instances of a server. A `InstancesListed` event
        is posted once the initial list of instances has been read.

        If the server is already being watched, the events for its current instances are posted again.
        """
        if server in self._mirrors:
            if server in self._listed:
                self._post_listing(server)
            return
        self._instances[server] = {}
        prefix, on_change = instances_prefix(self._cluster, server), partial(self._on_change, server)
        mirror = self._mirrors[server] = Mirror(self._host, prefix, on_change, self._log, resync_ns=self._resync_ns)
        mirror.start_soon(partial(self._on_listed, server))

    def add_unregistered(self, instance: Instance) -> None:
        """Post `InstanceUp` for an instance that has no record. Use this only in a client that sends no messages."""
        self._post(InstanceUp(instance))

    def follows(self, server: str) -> bool:
        return server in self._mirrors

    def declared(self, stage: Stage) -> DeclaredTypes:
        """Return a function's payload and result types, as declared by the most recently registered instance."""
        return self._declared.get(stage.server, {}).get(stage.function, UNDECLARED)

    def instances_of(self, server: str) -> Collection[Instance]:
        """Return the live instances of a server, or none if it is not being watched."""
        return self._instances.get(server, {}).values()

    def is_at_most_once(self, stage: Stage) -> bool:
        """Whether a function is `at_most_once`. The answer outlasts the last instance of its server."""
        return stage.function in self._at_most_once.get(stage.server, ())

    def reload(self) -> None:
        """Read the instances of all watched servers from the registry again."""
        for mirror in self._mirrors.values():
            mirror.reload()

    @property
    def view(self) -> Mapping[str, Mapping[Peer, Revision]]:
        """The known instances of each watched server, with the etcd revision of each instance's record."""
        return {
            server: {
                instance.peer: self._mirrors[server].records[key].mod_revision for key, instance in instances.items()
            }
            for server, instances in self._instances.items()
        }

    async def aclose(self) -> None:
        for mirror in list(self._mirrors.values()):
            await mirror.aclose()

    def is_listed(self, server: str) -> bool:
        """Whether the registry's first list of the server's instances has arrived."""
        return server in self._listed

    def _on_listed(self, server: str) -> None:
        if server not in self._listed:
            self._listed.add(server)
            self._post_listing(server)

    def _post_listing(self, server: str) -> None:
        """Post an `InstanceUp` event for each instance of the server.

        A process connects only to the first few instances that it learns about. To spread the connections, each process
        starts posting at a different offset in the list of instances. The offset is the Fibonacci hash of the etcd
        revision at which the process registered. Fibonacci hashing places consecutive revisions far apart, so processes
        that registered one after another share fewer instances than they would with random offsets.
        """
        instances = [instance for _, instance in sorted(self._instances[server].items())]
        first = int(self.position * GOLDEN_RATIO % 1 * len(instances)) if len(instances) > MIN_SUBSET else 0
        for instance in instances[first:] + instances[:first]:
            self._post(InstanceUp(instance))
        self._post(InstancesListed(server))

    def _on_change(self, server: str, key: str, value: bytes | None) -> None:
        instances = self._instances[server]
        if is_types_key(key):  # a listing has this key after the instance's own, and a watch before it
            if value is not None and (owner := instances.get(key.rpartition("/")[0])) is not None:
                self._record_declared_types(owner, b"", value)
            return
        known, instance = instances.get(key), None if value is None else decode_instance(key, value)
        if instance is None:  # a malformed record counts as a deleted one
            if known is not None:
                del instances[key]
                self._post(InstanceDown(server, known.peer))
        elif instance != known:
            if known is None and instance.is_too_old:
                self._warn(instance.refusal)
            elif known is None and value is not None:
                separate = self._mirrors[server].records.get(types_key(key))
                self._record_declared_types(instance, value, None if separate is None else separate.value)
            instances[key] = instance
            if instance.once or server in self._at_most_once:
                self._at_most_once[server] = {function for other in instances.values() for function in other.once}
            if server in self._listed:
                self._post(InstanceUp(instance))

    def _record_declared_types(self, instance: Instance, record: bytes, separate: bytes | None) -> None:
        """Record the payload and result types that an instance declares for its functions. If instances declare
        different types, as during a rolling upgrade, the instance that started last takes precedence because it runs
        the new code.
        """
        others = self._instances[instance.server].values()
        if all(other.started_ms <= instance.started_ms for other in others if not other.is_too_old):
            self._declared[instance.server] = decode_declared(instance, record, separate)
