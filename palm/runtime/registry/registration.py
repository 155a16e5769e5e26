"""Keeps a process's record in the registry, under a lease that is renewed for as long as the process lives.

If the lease is lost, the record is written again with a new lease. The process keeps working while the registry is
unavailable. The process estimates when its lease expires by adding the lease's TTL to the local monotonic time at which
it sent the renewal request. This estimate is never later than the real expiry, because the registry cannot have renewed
the lease before the request was sent.
"""

from __future__ import annotations

from typing import Callable

from palm.core.message import Instance
from palm.errors import AuthRefused, Indefinite, LeaseLost, NameTaken, RegistryError
from palm.ports.host import Host, Task
from palm.ports.registry import Committed, Compare, Get, Lease, LeaseId, Put, Record, Revision
from palm.runtime.etcd.failures import TlsRejected
from palm.runtime.registry.directory import decode_instances
from palm.wire.record import instances_prefix, kind_key, published_kind

LEASE_TTL_S = 5
RENEW_INTERVAL_NS = 1_500_000_000
IDLE_AFTER_RENEWALS = 4
"""A process counts as idle after this many consecutive lease renewals without any network frame sent or received. An
idle process renews its lease less often, at half of the TTL, because renewals account for nearly all of an idle
process's CPU time.
"""
RETRY_DELAY_NS = 300_000_000
RECONNECT_JITTER_NS = 1_000_000_000
"""The maximum random delay before registering again after a lost lease. The delay keeps instances that lost their
leases together from all registering at once.
"""
VERIFY_INTERVAL_NS = 10_000_000_000
"""How often an instance compares its stored record with its own. A backup of etcd contains the leases too, so after a
restore the renewals succeed although the record is an old one.
"""

MAX_TRANSACTION_ATTEMPTS = 5
"""The maximum number of times that the registration transaction is sent if its responses are lost. Repeating the
transaction is safe because it is idempotent.
"""

_UNCERTAIN = b"?"
"""A placeholder that means that the value stored in the registry is unknown. The value is unknown while an update is in
progress, and after an update has failed.
"""


class Registration:
    """Keeps one registry record alive by renewing its lease.

    Before `start`, a server instance passes its cluster name and its `Instance` to `update` as `claims`. The instance's
    record and the server's kind (such as `ButterflyServer`) are then written in one transaction. The transaction
    prevents two different kinds of server from using the same name, even if they start at the same moment.
    """

    def __init__(
        self,
        host: Host,
        key: str,
        value: bytes,
        *,
        ttl_s: int = LEASE_TTL_S,
        renew: int = RENEW_INTERVAL_NS,
        log: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] | None = None,
        is_awaited: Callable[[], bool] = lambda: False,
        may_idle: Callable[[], bool] = lambda: False,
        before_renewal: Callable[[], None] = lambda: None,
        on_renewed: Callable[[], None] = lambda: None,
        on_silence: Callable[[RegistryError], None] = lambda error: None,
        on_reregistered: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepare the registration. The `warn` callback receives the log messages about losing the lease and
        registering again, and the `log` callback receives all other log messages.
        """
        self._claims: tuple[str, Instance] | None = None
        self.key = key
        self.value = value
        self.registrations = 0
        """The number of leases obtained so far."""
        self.valid_until = 0
        """The time (`host.now()`) until which the lease is known to be valid."""
        self._host = host
        self._ttl_s = ttl_s
        self._renew_ns = renew
        self._log = log
        self._warn = warn or log
        self._before_renewal = before_renewal
        """Called before each attempt to renew the lease. Periodic work can be done in this callback instead of needing
        a timer of its own.
        """
        self._on_renewed = on_renewed
        """Called when `lease` or `valid_until` changes after `start` has returned."""
        self._on_silence = on_silence
        """Called each time the registry does not answer or rejects this process's credentials."""
        self._is_awaited = is_awaited
        """A callback that returns whether other instances are waiting for this instance. If the callback returns true
        when this instance loses its lease, this instance registers again immediately, without the usual random delay.
        """
        self._may_idle = may_idle
        """A callback that returns whether this process may renew its lease less often while it has no traffic."""
        self._quiet_renewals = 0
        """The number of consecutive lease renewal intervals in which this process has neither sent nor received a
        network frame.
        """
        self._frames = 0
        """The total number of network frames that this process had sent and received when it last renewed its lease."""
        self._on_reregistered = on_reregistered
        """Called after the process has registered again or repaired its record, so that it can reload its cached
        registry data. The reload is needed because the old lease may have been lost when etcd lost all its data. An
        etcd watch does not always detect such a data loss. After the loss, etcd restarts its revision numbers, and the
        watch notices nothing if the new numbers have already reached the last revision that the watch saw.
        """
        self._written = b""
        """The value that is known to be stored in the registry, or empty if the stored value is unknown. While the
        stored value differs from the desired value in the `value` attribute, the record is rewritten after each lease
        renewal.
        """
        self._lease: Lease | None = None
        """The current lease, or None before the first one is granted and after it is lost."""
        self._task: Task | None = None
        self._verification: Task | None = None
        self._verify_at = 0
        self._failure = ""
        """The reason why the last renewal or registration failed; empty after a success."""
        self._rejection = ""
        """The reason why the registry last rejected this process's credentials; empty after a success."""

    async def start(self) -> Revision:
        """Write the record to the registry, and keep renewing its lease in the background. Returns the etcd revision of
        the record.

        Raises `RegistryError` if the registration fails, and `NameTaken` if a different kind of server already uses the
        server name.
        """
        revision = await self._register()
        self._task = self._host.spawn(self._keep_alive(), f"registration {self.key}")
        return revision

    @property
    def reachable_until(self) -> int:
        """The time until which the registry is assumed to be reachable, on the clock of `host.now()`. The registry is
        assumed to be reachable for half a lease period after each successful renewal.
        """
        return self.valid_until - self._ttl_s * 1_000_000_000 // 2

    @property
    def is_idle(self) -> bool:
        """Whether this process was idle when it last renewed its lease. Idle means that there was no network traffic
        during `IDLE_AFTER_RENEWALS` consecutive renewal intervals.
        """
        return self._quiet_renewals >= IDLE_AFTER_RENEWALS

    @property
    def lease(self) -> LeaseId | None:
        """The lease that the record is attached to; None while the process is not registered."""
        return None if self._lease is None else self._lease.id

    @property
    def lockout(self) -> str:
        """An error message if this process's lease has expired and etcd rejects the process's credentials, otherwise
        "".

        This property reports only a problem that restarting the process might fix. A registry outage or a certificate
        problem is therefore not reported.
        """
        if self._rejection and self._host.now() >= self.valid_until:
            return f"is no longer registered: {self._rejection}"
        return ""

    @property
    def problem(self) -> str:
        """Why this process is not registered, or "" if its lease is valid or it has yet to try again."""
        return f"cannot register: {self._failure}" if self._failure and self._host.now() >= self.valid_until else ""

    def rewrite(self) -> None:
        """Write the registry record again without changing it, to prove that this process still has write
        permission.
        """
        if self._lease is not None:  # otherwise the next registration writes it
            self._written = b""
            self._host.spawn(self.update(self.value), f"rewrite {self.key}")

    async def update(self, value: bytes, claims: tuple[str, Instance] | None = None) -> None:
        """Change the value of this process's registry record. If the registry is unavailable, the new value is written
        once the registry is available again.

        With `claims`, the key that stores the server's kind is rewritten in the same transaction.
        """
        self.value, self._claims = value, claims or self._claims
        if self._lease is not None:
            try:
                await (self._write(self._lease) if claims is None else self._claim(self._lease, *claims))
            except RegistryError as error:
                if claims is not None:  # `_write` does this itself
                    self._written = b""
                self._log(f"record {self.key} was not updated: {error}")

    async def move(self, key: str) -> bool:
        """Move the record to another key. Returns False if that is not permitted or the registry is unavailable."""
        if self._lease is None:
            return False
        try:
            await self._host.registry.put(key, self.value, self._lease.id)
        except RegistryError:
            return False
        old_key, self.key = self.key, key
        try:
            await self._host.registry.delete(old_key)
        except RegistryError as error:
            self._log(f"record {old_key} could not be deleted and will expire with its lease: {error}")
        return True

    async def aclose(self) -> None:
        """Delete this process's registry record. If the registry is unavailable, the record remains until its lease
        expires.
        """
        for task in filter(None, (self._task, self._verification)):
            task.cancel()
        lease, self._lease = self._lease, None
        if lease is not None:
            await self._revoke(lease, f"record {self.key} could not be deleted")

    async def _register(self) -> Revision:
        sent_at = self._host.now()
        lease = await self._host.registry.grant(self._ttl_s)
        revision = await (self._write(lease) if self._claims is None else self._claim(lease, *self._claims))
        self._lease = lease
        self.registrations += 1
        self._rejection = self._failure = ""
        self.valid_until = sent_at + lease.ttl_s * 1_000_000_000
        self._verify_at = sent_at + VERIFY_INTERVAL_NS
        return revision

    def _verify_if_due(self, lease: Lease) -> None:
        """Start comparing an instance's stored record with its own, without delaying the renewals."""
        is_due = self._failure or self._host.now() >= self._verify_at
        if is_due and self._claims is not None and (self._verification is None or self._verification.done):
            self._verification = self._host.spawn(self._repair(lease, *self._claims), f"verify {self.key}")

    async def _repair(self, lease: Lease, cluster: str, instance: Instance) -> None:
        written, self._verify_at = self._written, 0
        try:
            stored = (await self._host.registry.get(self.key)).find(self.key)
            differs = stored is None or (stored.value, stored.lease) != (written, lease.id)
            if differs and self._lease is lease and written == self._written == self.value:  # no update is under way
                self._written = b""
                await self._claim(lease, cluster, instance)
                self._warn(f"the stored record {self.key} was out of date or missing, and has been written again")
                self._on_reregistered()
            self._verify_at = self._host.now() + VERIFY_INTERVAL_NS
        except (RegistryError, NameTaken) as error:
            self._log(f"record {self.key} was not verified: {error}")

    async def _write(self, lease: Lease) -> Revision:
        value = self.value
        try:
            revision = await self._host.registry.put(self.key, value, lease.id)
        except RegistryError:
            # This write may still be applied, even after a newer one, so the record must be written again.
            self._written = b""
            raise
        self._written = value
        return revision

    async def _update_if_exists(self, lease: Lease) -> None:
        """Update a client's registry record, unless the record has been deleted. A deleted record is not recreated,
        because deleting it is how a secure cluster revokes a client's access.
        """
        value, self._written = self.value, _UNCERTAIN
        exists = Compare(key=self.key, target="version", operator=">", value=0)
        await self._host.registry.transact([exists], [Put(key=self.key, value=value, lease=lease.id)])
        if self._written is _UNCERTAIN:
            self._written = value

    async def _claim(self, lease: Lease, cluster: str, instance: Instance) -> Revision:
        """Write an instance's registry record, provided that the server name is unused or is used by the same kind of
        server.

        Every registration also rewrites the key that stores the server's kind, and attaches the registering instance's
        lease to that key. If two different kinds of server start under one name at the same moment, only one of them
        can register.
        """
        value, kind = self.value, published_kind(instance).encode()
        if instance.maps:
            kind += b" maps"  # its record has the kind of an ordinary reduction
        key = kind_key(cluster, instance.server)
        puts = [Put(key=key, value=kind, lease=lease.id), Put(key=self.key, value=value, lease=lease.id)]
        reads = [Get(key=key), Get(key=instances_prefix(cluster, instance.server), prefix=True)]
        guard = Compare(key=key, target="value", value=kind)
        while True:
            answer = await self._transact(guard, puts, reads)
            if answer.succeeded:
                self._written = value
                return answer.revision
            holder, others = answer.responses
            assert isinstance(holder, tuple) and isinstance(others, tuple), "a Get answers with records"
            other = _find_other_kind(others, instance)
            if other is not None:
                await self._revoke(lease, "an unused lease could not be revoked")
                raise _name_taken(instance, other, self._ttl_s)
            if not holder:
                guard = Compare(key=key, target="version", value=0)
            elif holder[0].value == kind:
                guard = Compare(key=key, target="value", value=kind)  # lets concurrent instances all succeed
            else:
                guard = Compare(key=key, target="mod", value=holder[0].mod_revision)

    async def _transact(self, guard: Compare, puts: list[Put], reads: list[Get]) -> Committed:
        for _ in range(MAX_TRANSACTION_ATTEMPTS - 1):
            try:
                return await self._host.registry.transact([guard], puts, reads)
            except Indefinite as error:
                self._log(f"registry: {error}")
        return await self._host.registry.transact([guard], puts, reads)

    async def _revoke(self, lease: Lease, failure: str) -> None:
        try:
            await self._host.registry.revoke(lease.id)
        except RegistryError as error:
            self._log(f"{failure} and will expire within {lease.ttl_s} s: {error}")

    def _next_interval_ns(self, ttl_s: int) -> int:
        """Return the time between the renewal that has just succeeded and the next one."""
        counters = self._host.transport.counters
        previous, self._frames = self._frames, counters.frames_sent + counters.frames_received
        is_quiet = self._frames == previous and self._may_idle() and not self._is_awaited()
        self._quiet_renewals = self._quiet_renewals + 1 if is_quiet else 0
        if not self.is_idle:
            return self._renew_ns
        return max(self._renew_ns, min(2 * self._renew_ns, ttl_s * 1_000_000_000 // 2))

    async def _keep_alive(self) -> None:
        host = self._host
        round_number = 0
        pause_ns = self._renew_ns
        lost_at, has_warned = 0, False
        while True:
            await host.sleep(pause_ns)
            round_number += 1
            self._before_renewal()
            lease = self._lease
            pause_ns = self._renew_ns
            try:
                if lease is not None:
                    sent_at = host.now()
                    ttl_s = await host.registry.keep_alive(lease.id)
                    self.valid_until, self._rejection, has_warned = sent_at + ttl_s * 1_000_000_000, "", False
                    self._verify_if_due(lease)
                    self._failure = ""
                    self._on_renewed()
                    if self._written != self.value:
                        await (
                            self._update_if_exists(lease)
                            if self._claims is None and self._written
                            else self._write(lease)
                        )
                    # A slow response does not delay the next renewal.
                    pause_ns = max(0, sent_at + self._next_interval_ns(ttl_s) - host.now())
                else:
                    await self._register()
                    self._on_renewed()
                    self._on_reregistered()
                    unregistered_s = (host.now() - lost_at) / 1e9
                    self._warn(f"the lease of {self.key} was lost; it is registered again after {unregistered_s:.1f} s")
            except LeaseLost:
                self._lease = None
                self._on_renewed()
                lost_at, has_warned = host.now(), False
                jitter = host.rng("return-jitter", round_number).randrange(RECONNECT_JITTER_NS)
                pause_ns = 0 if self._is_awaited() else RETRY_DELAY_NS + jitter
            except NameTaken as error:
                # Another kind took the name while the lease was lost. Existing connections keep working.
                self._failure = str(error)
                self._warn(str(error))
            except RegistryError as error:
                self._failure = str(error)
                self._log(f"registry: {error}")
                is_rejected = isinstance(error, AuthRefused) and not isinstance(error, TlsRejected)
                if is_rejected:
                    self._rejection = str(error)
                if not has_warned and (self._lease is None or self.lockout):
                    has_warned = True
                    detail = f": {self._rejection}" if self._rejection else ""
                    self._warn(
                        f"the lease of {self.key} was lost; it cannot be discovered until it registers again{detail}"
                    )
                if not error.definite or isinstance(error, AuthRefused):
                    self._on_silence(error)
                # Retry soon: between two etcd elections there may be only a moment in which to renew.
                pause_ns = (
                    self._renew_ns if is_rejected and self._lease is None else min(RETRY_DELAY_NS, self._renew_ns)
                )


def _find_other_kind(records: tuple[Record, ...], instance: Instance) -> Instance | None:
    """Return the oldest registered instance whose server kind differs from the kind of `instance`, or None if there is
    no such instance.
    """
    conflicting = [other for other in decode_instances(records) if other.class_name != instance.class_name]
    return min(conflicting, key=lambda other: (other.started_ms, other.peer), default=None)


def _name_taken(instance: Instance, other: Instance, ttl_s: int) -> NameTaken:
    return NameTaken(
        f"{instance.server!r} is a {other.class_name}: {other.peer} on {other.host or other.display_address} "
        f"(pid {other.pid}) serves {', '.join(other.functions)} under that name; this is a {instance.class_name}. "
        "Choose another name, or "
        f"stop those instances first (`palm drain {instance.server}`; a crashed one disappears after {ttl_s} s)"
    )
