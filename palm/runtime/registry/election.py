"""One instance's part in the election of its server's leader.

Whoever creates the leader's key first leads. The key is under that instance's own lease, so it disappears with it. The
others watch the key, and try again once it is gone. If the answer to a transaction is lost, the transaction is
repeated: it only creates a key that is missing, and a key under this instance's lease is its own in any case.
`palm.core.peers.terms` says what a term is, and what happens when a registry has lost data.
"""

from __future__ import annotations

from typing import Callable, NamedTuple

from palm.core.event import Deposed, Elected, Event, InTouch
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
from palm.runtime.registry.missing_leader import MissingLeader
from palm.runtime.registry.quota import monitor_quota
from palm.runtime.registry.registration import Registration

RETRY_DELAY_NS = 300_000_000
OUTAGE_GRACE_NS = 4_000_000_000
"""After a long outage of the registry, instances that did not lead wait this long (ns) before they stand for election.
The leader may have worked on (`palm.core.peers.terms.Outage`), and must hear of the registry's return first."""
RESYNC_INTERVAL_NS = 15_000_000_000
"""How often the key is read in addition to the watch (ns), as some registries forget events."""


class Count(NamedTuple):
    """How a server counts its terms. Stored beside the leader's key, where it stays, and written at each election."""

    revision: Revision = Revision(0)
    """The revision at which it was written; 0: it does not exist."""
    lease: int = NO_LEASE
    """The lease of the leader that wrote it."""
    raised: int = 0
    """How much higher terms are than revisions; 0 if the registry never lost data."""
    since: int = 0
    """The revision at which a loss was last noticed. Records written before may be older than they look."""

    def value(self, lease: int) -> bytes:
        return f"{self.raised} {self.since} {lease}".encode()


class LeaderRecord(NamedTuple):
    """The present leader, by the registry's last answer."""

    lease: LeaseId = NO_LEASE
    """The lease of the leader. Each term has another one."""
    created: Revision = Revision(0)
    term: int = 0


class Election:
    """Posts Elected when this instance leads, and each time its lease is renewed; Deposed when it does not lead any
    more."""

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
        """`latest` returns the highest term that this instance has heard of."""
        self.key = key
        self.seat = LeaderRecord()
        self.count = Count()
        self._count_key = count_key
        self._latest = latest
        self._warn = warn
        self._missing_leader = MissingLeader(host, key.rpartition("/")[2], warn)
        self._host = host
        self._registration = registration
        self._post = post
        self._log = log
        self._tasks: list[Task] = []
        """Running while it takes part in elections."""
        self._mirror: Mirror | None = None
        """The watch on the leader's key, while somebody leads."""
        self._term = 0
        """The term of the last election that was won."""
        self._lease: LeaseId | None = None
        """The lease under which this instance holds the key; None while it does not lead."""
        self._stands_under: LeaseId | None = None
        """The lease at the last attempt. A new lease needs a new attempt."""
        self._retired = False
        """It does not stand for election any more."""
        self._stands_at = 0
        """It does not stand for election before this time (ns)."""

    def start(self) -> None:
        self._registration.on_renewed = self._renewed
        self._registration.on_silence = self._unheard
        self._renewed()
        self._tasks = [
            self._host.spawn(self._campaign(), f"election {self.key}"),
            # Only the leader checks, so that each server warns once.
            self._host.spawn(monitor_quota(self._host, lambda: self.leads, self._warn), "monitor etcd's quota"),
        ]

    @property
    def leads(self) -> bool:
        """Whether this instance holds the key, as far as it knows."""
        return self._lease is not None

    def retire(self) -> None:
        """Do not stand for election any more. A leader goes on until `resign`."""
        self._retired = True

    async def resign(self) -> None:
        """Delete the key so that another instance leads at once, if the registry can be reached."""
        self.close()
        await self._leave()

    async def step_aside(self) -> None:
        """As `resign`, but stand for election again if nobody else leads."""
        self._stands_at, mirror = self._host.now() + OUTAGE_GRACE_NS, self._mirror
        await self._leave()
        if mirror is not None:
            mirror.reload()

    async def _leave(self) -> None:
        if not self.leads:
            return
        mine = Compare(key=self.key, target="create", value=self.seat.created)
        self._lost()
        try:
            await self._host.registry.transact([mine], [Delete(key=self.key)])
        except RegistryError as error:
            self._log(f"{self.key} is left to its lease: {error}")

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()

    # -- the election -------------------------------------------------------------------------------------------------

    async def _campaign(self) -> None:
        host = self._host
        while True:
            lease = self._registration.lease
            if lease is None or (not self.leads and (self._retired or host.now() < self._stands_at)):
                await host.sleep(RETRY_DELAY_NS)
                continue
            self._stands_under = lease
            known = max(self._latest(), self.seat.term)
            try:
                seat, count, revision = await self._try(lease)
                has_lost_data = self._has_lost_data(seat, count, known)
                if has_lost_data or seat is None or seat.lease != lease:
                    self._lost()
                if has_lost_data:
                    await self._raise(seat, count, known, revision)
                    await host.sleep(RETRY_DELAY_NS)
                    continue
                self.count = count
                if seat is None:
                    continue  # it was how terms are counted that was new here
                self.seat = seat
                if seat.lease == lease:
                    self._won(lease, seat.term)
                await self._until_gone(revision)
                self._lost()
                continue
            except Compacted:
                continue
            except RegistryError as error:
                self._log(f"election: {error}")
                self._missing_leader.lasts(f"the election fails, as {error}")
            await host.sleep(RETRY_DELAY_NS)

    async def _try(self, lease: LeaseId) -> tuple[LeaderRecord | None, Count, Revision]:
        """Create the key if there is none. Returns who holds it, and the revision from which to watch."""
        count = self.count
        answer = await self._host.registry.transact(
            [Compare(key=self.key, target="version", value=0), *self._unchanged(count)],
            [
                Put(key=self.key, value=self._registration.key.encode(), lease=lease),
                Put(key=self._count_key, value=count.value(lease)),
            ],
            [Get(key=self.key), Get(key=self._count_key)],
        )
        if answer.succeeded:
            count = count._replace(revision=answer.revision, lease=lease)
            return LeaderRecord(lease, answer.revision, count.raised + answer.revision), count, answer.revision
        holders, counts = answer.responses
        assert isinstance(holders, tuple) and isinstance(counts, tuple), "a Get answers with records"
        count = _count_of(counts[0]) if counts else Count()
        if not holders:
            return None, count, answer.revision
        created, of = holders[0].create_revision, holders[0].lease
        # An instance of an earlier release writes no count, and has the revision for its term.
        return LeaderRecord(of, created, created + (count.raised if count.lease == of else 0)), count, answer.revision

    def _unchanged(self, count: Count) -> list[Compare]:
        same = [Compare(key=self._count_key, target="mod", value=count.revision)]
        if count.lease or count.raised:  # else it was no count
            # A registry that has lost its data comes to the same revision again.
            same.append(Compare(key=self._count_key, target="value", value=count.value(count.lease)))
        return same

    def _has_lost_data(self, seat: LeaderRecord | None, count: Count, known: int) -> bool:
        """Whether the registry has lost data: its records are older than known ones, or the leader's term is not above
        all terms that were `known` before the question."""
        mine = self.count
        is_older = count.revision < mine.revision or (count.revision == mine.revision and count.lease != mine.lease)
        if is_older and count.raised <= mine.raised:
            return True
        if seat is None:
            return False
        return seat.term < known or (seat.term == self.seat.term and seat.lease != self.seat.lease)

    async def _raise(self, seat: LeaderRecord | None, count: Count, known: int, revision: Revision) -> None:
        """Start a new election with a term above all that are known here."""
        raised = max(known, count.raised, self.count.raised) + 1
        self._warn(f"the registry has lost data: whoever leads {self.key} next does so in a term above {raised}")
        guards = self._unchanged(count)
        changes: list[Operation] = [
            Put(key=self._count_key, value=Count(raised=raised, since=revision).value(NO_LEASE))
        ]
        if seat is not None:
            guards.append(Compare(key=self.key, target="create", value=seat.created))
            changes.append(Delete(key=self.key))
        await self._host.registry.transact(guards, changes)

    async def _until_gone(self, after: Revision) -> None:
        """Wait until the leader's key changes, or until there is another reason to read it again."""
        created = self.seat.created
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

    # -- what the node hears ------------------------------------------------------------------------------------------

    def _won(self, lease: LeaseId, term: int) -> None:
        self._lease, self._term = lease, term
        self._renewed()

    def _lost(self) -> None:
        if self._lease is not None:
            self._lease = None
            self._post(Deposed())

    def _unheard(self, error: RegistryError) -> None:
        self._post(InTouch(0))
        until = self._registration.valid_until
        if self._host.now() >= until:
            self._missing_leader.lasts(
                "the registry does not answer. Until it does, jobs go on, the store waits, and who leads has no "
                f"successor ({error})",
                since=until,
            )
        if not self.leads and self._host.now() >= self._registration.in_touch_until:
            self._stands_at = self._host.now() + OUTAGE_GRACE_NS

    def _renewed(self) -> None:
        """The lease was renewed; or it has ended, and the key with it."""
        lease, mirror = self._registration.lease, self._mirror
        if lease is not None:
            self._post(InTouch(self._registration.in_touch_until))
            if mirror is not None and (lease != self._stands_under or self._latest() > self.seat.term):
                # Who leads may be another, by an election that the watch knows nothing of.
                mirror.reload()
            elif mirror is not None:
                self._missing_leader.ends()
        if self._lease is None:
            return
        if lease != self._lease:
            self._lost()
        else:
            self._post(Elected(self._term, self._registration.valid_until - LEASE_MARGIN_NS))


def _count_of(record: Record) -> Count:
    """Reads the record. Anything that is no count has no effect."""
    words = record.value.split()
    numbers = [int(word) for word in words if word.isdigit() and len(word) < 20]
    if len(numbers) != 3 or max(numbers) >= 2**63:
        return Count(record.mod_revision)
    raised, since, lease = numbers
    return Count(record.mod_revision, lease, raised, since)
