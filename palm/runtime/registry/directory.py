"""A node's view of the living instances: a table for each server that it follows, kept up to date by list and watch.

If a watch cannot be continued (compacted), a new list replaces it, and the node hears the differences, deletions
included. Every `compare` a list is compared with the table in any case, as some releases of etcd forget events.
"""

from __future__ import annotations

from typing import Callable, Mapping

from palm.core.event import Event, InstanceDown, InstanceUp, Listed
from palm.core.message import Instance, Peer
from palm.errors import Compacted, RegistryError
from palm.ports.host import Host, Task
from palm.ports.registry import ChangeKind, Listing, Revision, Watch, WatchEvent
from palm.wire.record import decode_instance, instances_prefix

RETRY_DELAY_NS = 300_000_000
RESYNC_INTERVAL_NS = 30_000_000_000
GAP_AGE_NS = 2_000_000_000
"""A difference that is still there after this time (ns) counts as an event that never came."""

Table = Mapping[Peer, tuple[Instance, Revision]]
_NOTHING: Table = {}


class Directory:
    def __init__(
        self,
        host: Host,
        cluster: str,
        post: Callable[[Event], None],
        *,
        compare: int = RESYNC_INTERVAL_NS,
        log: Callable[[str], None] = lambda text: None,
    ) -> None:
        self.watch_gaps = 0
        """Changes that only a list showed, and no watch."""
        self.bad_records = 0
        """How often a record could not be read."""
        self._host = host
        self._cluster = cluster
        self._post = post
        self._compare = compare
        self._log = log
        self._tables: dict[str, dict[Peer, tuple[Instance, Revision]]] = {}
        """By server: its instances, each with the revision of its record."""
        self._tasks: list[Task] = []
        self._watches: dict[str, Watch] = {}
        """By server: its present watch."""
        self._listed: set[str] = set()
        """Servers whose first list is complete."""

    def follow(self, server: str) -> None:
        """Post InstanceUp and InstanceDown for that server from now on, and Listed after the first list. If it was
        followed before, all that is known is posted again."""
        if server in self._tables:
            for instance, _ in self._tables[server].values():
                self._post(InstanceUp(instance))
            if server in self._listed:
                self._post(Listed(server))
        else:
            self._tables[server] = {}
            self._tasks.append(self._host.spawn(self._follow(server), f"follow {server}"))
            self._tasks.append(self._host.spawn(self._compare_often(server), f"compare {server}"))

    def look_again(self) -> None:
        """List all servers again, and watch from there."""
        for server, watch in self._watches.items():
            self._host.spawn(watch.aclose(), f"list {server} again")

    @property
    def view(self) -> Mapping[str, Mapping[Peer, Revision]]:
        """For each followed server: its known instances, with the revisions of their records."""
        return {
            server: {peer: revision for peer, (_, revision) in table.items()} for server, table in self._tables.items()
        }

    async def aclose(self) -> None:
        for task in self._tasks:
            task.cancel()
        for watch in self._watches.values():
            await watch.aclose()

    async def _follow(self, server: str) -> None:
        """List, watch, and begin again when the watch cannot continue."""
        prefix = instances_prefix(self._cluster, server)
        while True:
            try:
                before = dict(self._tables[server])
                listing = await self._host.registry.get(prefix)
                self._take_listing(server, listing, before)
                if server not in self._listed:
                    self._listed.add(server)
                    self._post(Listed(server))
                watch = self._watches[server] = self._host.registry.watch(prefix, listing.revision)
                async for changes in watch:
                    for change in changes:
                        self._take_change(server, change)
            except Compacted:
                continue
            except RegistryError as error:
                self._log(f"registry: {error}")
            await self._host.sleep(RETRY_DELAY_NS)

    async def _compare_often(self, server: str) -> None:
        prefix = instances_prefix(self._cluster, server)
        while True:
            await self._host.sleep(self._compare)
            try:
                before = dict(self._tables[server])
                suspect = self._difference(server, await self._host.registry.get(prefix), before)
                if not suspect:
                    continue
                await self._host.sleep(GAP_AGE_NS)
                before = dict(self._tables[server])
                listing = await self._host.registry.get(prefix)
            except RegistryError:
                continue
            still = suspect & self._difference(server, listing, before)
            if still:
                self.watch_gaps += len(still)
                self._log(f"{len(still)} changes of {server} never came by the watch; taken from a list")
                self._take_listing(server, listing, before)

    def _difference(self, server: str, listing: Listing, before: Table) -> set[tuple[str, int]]:
        """The keys that differ between the list and the table as it was `before` the list was asked for, with the
        revision in the list; 0: deleted."""
        theirs = {
            record.key: record.mod_revision for record in listing.records if decode_instance(record.key, record.value)
        }
        prefix = instances_prefix(self._cluster, server)
        ours = {prefix + peer: revision for peer, (_, revision) in before.items()}
        return {(key, theirs.get(key, 0)) for key in theirs.keys() | ours.keys() if theirs.get(key) != ours.get(key)}

    def _take_listing(self, server: str, listing: Listing, before: Table) -> None:
        """Make the table equal to the list, and post the differences. For what was known `before` the list was asked
        for, the list is right whatever its revisions are, as a registry that lost its data counts them anew."""
        table = self._tables[server]
        seen: dict[Peer, None] = {}
        for record in listing.records:
            instance = decode_instance(record.key, record.value)
            if instance is None:
                self.bad_records += 1
                continue
            seen[instance.peer] = None
            self._put(server, instance, record.mod_revision, before)
        for peer, known in list(table.items()):
            if peer not in seen and known is before.get(peer):
                self._gone(server, peer)

    def _take_change(self, server: str, change: WatchEvent) -> None:
        record = change.record
        instance = decode_instance(record.key, record.value)
        if instance is not None:
            self._put(server, instance, record.mod_revision)
            return
        self.bad_records += change.kind is ChangeKind.PUT
        # It is deleted, or no longer to be believed, which says no more than none: a list would leave it out too.
        peer = Peer(record.key.rpartition("/")[2])
        known = self._tables[server].get(peer)
        if known is not None and known[1] < record.mod_revision:
            self._gone(server, peer)

    def _put(self, server: str, instance: Instance, revision: Revision, before: Table = _NOTHING) -> None:
        known = self._tables[server].get(instance.peer)
        if known is not before.get(instance.peer) and (known is None or known[1] >= revision):
            return  # it has changed, or gone, since the list was made
        self._tables[server][instance.peer] = (instance, revision)
        if known is None or known[0] != instance:
            self._post(InstanceUp(instance))

    def _gone(self, server: str, peer: Peer) -> None:
        del self._tables[server][peer]
        self._post(InstanceDown(server, peer))
