"""Leader election among the instances of one server, using etcd.

The first instance to create the server's leader key in etcd becomes the leader. The key is attached to that instance's
lease, so etcd deletes the key when the instance dies. The other instances watch the key, and try to create it again
once it has been deleted.

The transaction that creates the key can safely be repeated if its response is lost. The transaction never overwrites an
existing key, and an instance recognizes a key that it has created by the attached lease. See `palm.core.peers.terms`
for how election terms are numbered, and for what happens when the registry loses data.
"""

from __future__ import annotations

from typing import Callable, NamedTuple

from palm.core.event import Deposed, Elected, Event, RegistryReachable
from palm.core.peers.terms import LEASE_MARGIN_NS
from palm.errors import Compacted, RegistryError
from palm.ports.host import Host, Task
from palm.ports.registry import (
    NO_LEASE,
    Compare,
    Delete,
    Get,
    LeaseId,
    Operation,
    Put,
    Record,
    Revision,
)
from palm.runtime.registry.mirror import Mirror
from palm.runtime.registry.quota import monitor_quota
from palm.runtime.registry.registration import Registration

WARN_AFTER_NS = 3_000_000_000
"""How long a server may be without a leader before a warning is logged. An election normally takes milliseconds."""

RETRY_DELAY_NS = 300_000_000
OUTAGE_GRACE_NS = 4_000_000_000
"""How long the other instances wait after a long registry outage before they try to become the leader. The previous
leader may have kept working during the outage (see `palm.core.peers.terms.Outage`), and needs this time to find out
that the registry is back.
"""
RESYNC_INTERVAL_NS = 15_000_000_000
"""How often the leader key is read in addition to being watched, because some releases of etcd drop events."""


class TermRecord(NamedTuple):
    """The registry record that stores the offset for a server's election terms.

    A term number is an etcd revision plus this offset. Every election rewrites this record. The record has no lease, so
    it outlives the leader.
    """

    revision: Revision = Revision(0)
    """The revision at which the record was written; 0 if it does not exist."""
    lease: int = NO_LEASE
    """The lease of the leader that wrote this record."""
    offset: int = 0
    """The offset that is added to an etcd revision to get a term number. The offset is 0 if the registry has never lost
    data.
    """
    loss_revision: int = 0
    """The etcd revision at which a loss of registry data was last detected. Records written before this revision may be
    out of date.
    """

    def value(self, lease: int) -> bytes:
        return f"{self.offset} {self.loss_revision} {lease}".encode()


class LeaderRecord(NamedTuple):
    """The current leader, according to the registry's last response."""

    lease: LeaseId = NO_LEASE
    """The leader's lease."""
    created: Revision = Revision(0)
    term: int = 0


class Election:
    """Tries to make this instance the leader of its server.

    An `Elected` event is posted when this instance becomes the leader, and again after each renewal of its lease. A
    `Deposed` event is posted when the instance stops being the leader. The `registration` must report to
    `on_lease_changed` and `on_registry_silent`.
    """

    def __init__(
        self,
        host: Host,
        registration: Registration,
        key: str,
        post: Callable[[Event], None],
        *,
        count_key: str,
        latest: Callable[[], int],
        log: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] = lambda text: None,
    ) -> None:
        """Prepare to take part in leader elections. The `latest` callback returns the highest election term number that
        this instance has seen.
        """
        self.key = key
        self.leader = LeaderRecord()
        self.term_record = TermRecord()
        self._count_key = count_key
        self._latest = latest
        self._warn = warn
        self._missing_leader = MissingLeader(host, key.rpartition("/")[2], warn)
        self._host = host
        self._registration = registration
        self._post = post
        self._log = log
        self._tasks: list[Task] = []
        """The background tasks, which run from `start` until `close`."""
        self._mirror: Mirror | None = None
        """Watches the leader key while there is a leader."""
        self._lease: LeaseId | None = None
        """The lease that is attached to the leader key if this instance is the leader, otherwise None."""
        self._campaign_lease: LeaseId | None = None
        """The lease that this instance used in its last attempt to become the leader. If the instance gets a new lease,
        it must make a new attempt to become the leader.
        """
        self._retired = False
        """Whether this instance has permanently stopped trying to become the leader."""
        self._campaign_after = 0
        """The earliest time (ns) at which this instance may try to become the leader."""

    def start(self) -> None:
        self.on_lease_changed()
        self._tasks = [
            self._host.spawn(self._campaign(), f"election {self.key}"),
            # Only the leader checks, so that each server warns once.
            self._host.spawn(monitor_quota(self._host, lambda: self.is_leader, self._warn), "monitor etcd's quota"),
        ]

    @property
    def is_leader(self) -> bool:
        """Whether this instance is the leader, according to its latest information from the registry."""
        return self._lease is not None

    def retire(self) -> None:
        """Stop taking part in elections. If this instance is the leader, it remains the leader until `resign` is
        called.
        """
        self._retired = True

    def rejoin(self) -> None:
        """Take part in elections again after `resign`."""
        self._retired = False
        self.start()

    async def resign(self) -> None:
        """Stop taking part in elections. If this instance is the leader, delete the leader key so that another instance
        can take over immediately.
        """
        self.close()
        await self._delete_key()

    async def step_aside(self) -> None:
        """Give up the leadership, but try to become the leader again later if no other instance takes over."""
        self._campaign_after, mirror = self._host.now() + OUTAGE_GRACE_NS, self._mirror
        await self._delete_key()
        if mirror is not None:
            mirror.reload()

    async def _delete_key(self) -> None:
        if not self.is_leader:
            return
        is_own_key = Compare(key=self.key, target="create", value=self.leader.created)
        self._step_down()
        try:
            await self._host.registry.transact([is_own_key], [Delete(key=self.key)])
        except RegistryError as error:
            self._log(f"{self.key} could not be deleted and will expire with its lease: {error}")

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    async def _campaign(self) -> None:
        host = self._host
        while True:
            lease = self._registration.lease
            if lease is None or (not self.is_leader and (self._retired or host.now() < self._campaign_after)):
                await host.sleep(RETRY_DELAY_NS)
                continue
            self._campaign_lease = lease
            known = max(self._latest(), self.leader.term)
            try:
                leader, term_record, revision = await self._create_key(lease)
                has_lost_data = self._has_lost_data(leader, term_record, known)
                if has_lost_data or leader is None or leader.lease != lease:
                    self._step_down()
                if has_lost_data:
                    await self._raise_term(leader, term_record, known, revision)
                    await host.sleep(RETRY_DELAY_NS)
                    continue
                self.term_record = term_record
                if leader is None:
                    continue  # only the term record was out of date
                self.leader = leader
                if leader.lease == lease:
                    self._lease = lease
                    self.on_lease_changed()
                await self._wait_for_vacancy(revision)
                self._step_down()
            except Compacted:
                continue
            except RegistryError as error:
                self._log(f"election: {error}")
                self._missing_leader.on_missing(f"the election failed: {error}")
                await host.sleep(RETRY_DELAY_NS)

    async def _create_key(self, lease: LeaseId) -> tuple[LeaderRecord | None, TermRecord, Revision]:
        """Try to become the leader by creating the leader key if it does not exist. Returns the current leader, the
        record used to number election terms, and the etcd revision from which to watch the key.
        """
        term_record = self.term_record
        answer = await self._host.registry.transact(
            [Compare(key=self.key, target="version", value=0), *self._unchanged(term_record)],
            [
                Put(key=self.key, value=self._registration.key.encode(), lease=lease),
                Put(key=self._count_key, value=term_record.value(lease)),
            ],
            [Get(key=self.key), Get(key=self._count_key)],
        )
        if answer.succeeded:
            term_record = term_record._replace(revision=answer.revision, lease=lease)
            return (
                LeaderRecord(lease, answer.revision, term_record.offset + answer.revision),
                term_record,
                answer.revision,
            )
        holders, term_records = answer.responses
        assert isinstance(holders, tuple) and isinstance(term_records, tuple), "a Get answers with records"
        term_record = _parse_term_record(term_records[0]) if term_records else TermRecord()
        if not holders:
            return None, term_record, answer.revision
        created, holder_lease = holders[0].create_revision, holders[0].lease
        # The offset applies only if the leader wrote it, which its lease shows.
        return (
            LeaderRecord(
                holder_lease, created, created + (term_record.offset if term_record.lease == holder_lease else 0)
            ),
            term_record,
            answer.revision,
        )

    def _unchanged(self, term_record: TermRecord) -> list[Compare]:
        guards = [Compare(key=self._count_key, target="mod", value=term_record.revision)]
        if term_record.lease or term_record.offset:  # otherwise the record was missing or malformed
            # A registry that has lost its data can reach the same revision again.
            guards.append(Compare(key=self._count_key, target="value", value=term_record.value(term_record.lease)))
        return guards

    def _has_lost_data(self, leader: LeaderRecord | None, term_record: TermRecord, known: int) -> bool:
        """Return whether the registry has lost data.

        Data was lost if the current `TermRecord` in the registry is older than a `TermRecord` that this instance read
        earlier. Data was also lost if the current leader's term is below `known`. The argument `known` is the highest
        term that this instance had seen before it sent its request to the registry.
        """
        previous = self.term_record
        is_older = term_record.revision < previous.revision or (
            term_record.revision == previous.revision and term_record.lease != previous.lease
        )
        if is_older and term_record.offset <= previous.offset:
            return True
        if leader is None:
            return False
        return leader.term < known or (leader.term == self.leader.term and leader.lease != self.leader.lease)

    async def _raise_term(
        self, leader: LeaderRecord | None, term_record: TermRecord, known: int, revision: Revision
    ) -> None:
        """Force a new election whose term number is higher than every term that this instance has seen."""
        offset = max(known, term_record.offset, self.term_record.offset) + 1
        self._warn(f"the registry has lost data: the next leader of {self.key} will have a term above {offset}")
        guards = self._unchanged(term_record)
        changes: list[Operation] = [
            Put(key=self._count_key, value=TermRecord(offset=offset, loss_revision=revision).value(NO_LEASE))
        ]
        if leader is not None:
            guards.append(Compare(key=self.key, target="create", value=leader.created))
            changes.append(Delete(key=self.key))
        await self._host.registry.transact(guards, changes)

    async def _wait_for_vacancy(self, after: Revision) -> None:
        """Wait until the leader's key changes, or until there is another reason to read it again."""
        created = self.leader.created
        known = Record(key=self.key, value=b"", create_revision=created, mod_revision=created, version=1)
        mirror: Mirror = Mirror(
            self._host,
            self.key,
            lambda key, value: mirror.reload(),
            self._log,
            exact=True,
            resync_ns=RESYNC_INTERVAL_NS,
            known=[known],
        )
        self._mirror = mirror
        try:
            await mirror.watch(after)
        finally:
            self._mirror = None

    def _step_down(self) -> None:
        if self._lease is not None:
            self._lease = None
            self._post(Deposed())

    def on_registry_silent(self, error: RegistryError) -> None:
        self._post(RegistryReachable(0))
        until = self._registration.valid_until
        if self._host.now() >= until:
            self._missing_leader.on_missing(
                "the registry does not answer. Until it does, jobs continue, the store waits, and the leader "
                f"cannot be replaced ({error})",
                since=until,
            )
        if not self.is_leader and self._host.now() >= self._registration.reachable_until:
            self._campaign_after = self._host.now() + OUTAGE_GRACE_NS

    def on_lease_changed(self) -> None:
        """Handle the renewal or loss of this instance's lease. If the leader loses its lease, etcd also deletes the
        leader key.
        """
        lease, mirror = self._registration.lease, self._mirror
        if lease is not None:
            self._post(RegistryReachable(self._registration.reachable_until))
            if mirror is not None and (lease != self._campaign_lease or self._latest() > self.leader.term):
                # There may have been an election that the watch missed.
                mirror.reload()
            elif mirror is not None:
                self._missing_leader.on_elected()
        if self._lease is None:
            return
        if lease != self._lease:
            self._step_down()
        else:
            self._post(Elected(self.leader.term, self._registration.valid_until - LEASE_MARGIN_NS))


def _parse_term_record(record: Record) -> TermRecord:
    """Parse the registry record that is used to number election terms. A malformed value is treated as empty."""
    fields = record.value.split()
    numbers = [int(field) for field in fields if field.isdigit() and len(field) < 20]
    if len(numbers) != 3 or max(numbers) >= 2**63:
        return TermRecord(record.mod_revision)
    offset, loss_revision, lease = numbers
    return TermRecord(record.mod_revision, lease, offset, loss_revision)


class MissingLeader:
    def __init__(self, host: Host, server: str, warn: Callable[[str], None]) -> None:
        self._host = host
        self._server = server
        self._warn = warn
        self._since: int | None = None
        """The time since which the server has had no leader, or None if it has one."""
        self._has_warned = False
        """Whether a warning has been logged since the server last had a leader."""

    def on_missing(self, reason: str, since: int | None = None) -> None:
        """Record that the server has no leader, and log a warning if that has lasted too long. Pass `since` if the
        leader is known to have been missing since an earlier time.
        """
        now = self._host.now()
        if self._since is None:
            self._since = now if since is None else since
        if not self._has_warned and now - self._since >= WARN_AFTER_NS:
            self._has_warned = True
            self._warn(f"{self._server} has had no elected leader for {(now - self._since) / 1e9:.0f} s: {reason}")

    def on_elected(self) -> None:
        """Record that the server has a leader. If a warning about the missing leader was logged, also log the
        recovery.
        """
        if self._has_warned and self._since is not None:
            lasted_s = (self._host.now() - self._since) / 1e9
            self._warn(f"{self._server} has an elected leader again after {lasted_s:.0f} s")
        self._since, self._has_warned = None, False
