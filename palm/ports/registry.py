"""The interface to the service registry, which is the subset of etcd's API that PALM uses.

`palm.runtime.etcd.client` implements the interface, for a real etcd and for the simulated one. The test suite
`tests.conformance.ports.registry` checks that the client follows this specification with both the real and the
simulated etcd. The interface deals only in keys, leases and watches, and not in servers or jobs. Every call has a
deadline (`timeout_s` in the implementation's settings) and raises only subclasses of `palm.errors.RegistryError`.
"""

from __future__ import annotations

from enum import Enum
from typing import AsyncIterator, Literal, NewType, Protocol, Sequence

from msgspec import Struct

Revision = NewType("Revision", int)
LeaseId = NewType("LeaseId", int)

NO_LEASE = LeaseId(0)


class Record(Struct, frozen=True, kw_only=True):
    """An etcd key and its value.

    `version` is 1 when the key is created, and increases with each put. `lease` is 0 if the key has no lease.
    """

    key: str
    value: bytes
    create_revision: Revision
    mod_revision: Revision
    version: int
    lease: LeaseId = NO_LEASE


class Listing(Struct, frozen=True, kw_only=True):
    """The result of a linearizable read at `revision`. Records are sorted by the UTF-8 bytes of their keys."""

    records: tuple[Record, ...]
    revision: Revision

    def find(self, key: str) -> Record | None:
        """Return the record with exactly this key. A listing also has the longer keys that begin with it."""
        return next((record for record in self.records if record.key == key), None)


class Lease(Struct, frozen=True, kw_only=True):
    """A lease that the registry has granted. The registry chooses the time to live `ttl_s`, which may be longer than
    the one requested.
    """

    id: LeaseId
    ttl_s: int


class StorageUsage(Struct, frozen=True, kw_only=True):
    """The size of one etcd member's database. etcd rejects all writes once `size_bytes` reaches the quota."""

    size_bytes: int
    in_use_bytes: int
    """The part of `size_bytes` that holds data or history. The remaining bytes were freed by compaction and will be
    reused.
    """
    quota_bytes: int
    """The database's size limit, or 0 if there is none or etcd does not report it."""


def age_ms(lease: LeaseId, now_ms: int) -> int:
    """Estimate the registry's uptime at wall-clock time `now_ms` from the ID of a lease that it granted.

    etcd 3.4 to 3.6 puts its start time (ms) in bits 8 to 47 of each lease ID. Any difference between this machine's
    clock and etcd's clock causes an error of the same size in the estimate.
    """
    age = (now_ms - (lease >> 8)) % 2**40
    return min(age, 2**40 - age)  # the registry's clock may be ahead of ours


class ChangeKind(Enum):
    PUT = "put"
    DELETE = "delete"


class WatchEvent(Struct, frozen=True, kw_only=True):
    """One change reported by a watch.

    For a DELETE, `record.value` is empty, `record.version` is 0, and `record.mod_revision` is the revision of the
    deletion.
    """

    kind: ChangeKind
    record: Record


class Compare(Struct, frozen=True, kw_only=True):
    """A condition of an etcd transaction. Comparing "version" with 0 tests that the key does not exist."""

    key: str
    target: Literal["version", "create", "mod", "lease", "value"]
    operator: Literal["=", "!=", ">", "<"] = "="
    value: int | bytes = 0


class Put(Struct, frozen=True, kw_only=True):
    key: str
    value: bytes
    lease: LeaseId = NO_LEASE


class Delete(Struct, frozen=True, kw_only=True):
    key: str


class Get(Struct, frozen=True, kw_only=True):
    """A read operation inside an etcd transaction. The operation reads the key `key` or, if `prefix` is true, all keys
    that start with `key`.
    """

    key: str
    prefix: bool = False


Operation = Put | Delete | Get


class Committed(Struct, frozen=True, kw_only=True):
    """The result of a transaction: which branch ran, at which revision, and one response per operation.

    The response to a `Get` holds the records that were read, the response to a `Delete` is the number of deleted keys,
    and the response to a `Put` is None.
    """

    succeeded: bool
    revision: Revision
    responses: tuple[tuple[Record, ...] | int | None, ...]


class Watch(Protocol):
    """A stream of changes to registry keys. Iterate over the watch from a single task, and end it with `aclose`.

    Each item that the watch yields contains all the events of one or more etcd revisions. Every change after the start
    revision is delivered exactly once and in revision order, despite lost connections, registry restarts and fragmented
    responses. The watch keeps reconnecting to the registry until it is closed.

    Iteration raises `Compacted` if the revision to resume from has been compacted. The caller must then list the keys
    again, and watch for changes after the listing's revision. Iteration raises `AuthRefused` if the registry denies
    access.
    """

    def __aiter__(self) -> AsyncIterator[tuple[WatchEvent, ...]]: ...

    async def aclose(self) -> None: ...


class Registry(Protocol):
    """A client of the registry.

    Keys are non-empty strings and values are bytes; anything else raises TypeError. Prefixes are matched literally, so
    end them with `/`.
    """

    async def grant(self, ttl_s: int) -> Lease:
        """Create a lease with a time to live of at least `ttl_s` seconds. The registry chooses the lease's ID."""

    async def keep_alive(self, lease: LeaseId) -> int:
        """Renew a lease once and return its new TTL in seconds. Raises `LeaseLost` if it has expired or been
        revoked.
        """

    async def revoke(self, lease: LeaseId) -> None:
        """Revoke the lease and delete its keys in one revision. Raises `LeaseLost` if it no longer exists."""

    async def get(self, prefix: str, *, at: Revision | None = None) -> Listing:
        """Return all records whose key starts with `prefix`. The records are read in pages, all at the same revision.

        With `at`, return the records of that earlier revision, or raise `Compacted`.
        """

    async def put(self, key: str, value: bytes, lease: LeaseId = NO_LEASE) -> Revision:
        """Write one key. Raises `LeaseLost` if `lease` does not exist.

        The write is retried if the response is lost, so one call may create two revisions.
        """

    async def delete(self, key: str) -> int:
        """Delete one key and return the number of deleted keys, 0 or 1."""

    async def transact(
        self, compare: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation] = ()
    ) -> Committed:
        """Run an atomic transaction. If all conditions in `compare` hold, the operations in `then` run. If any
        condition fails, the operations in `otherwise` run.

        If the transaction may have reached the registry but no response arrives, this method raises `Indefinite` and
        does not retry.
        """

    def watch(self, prefix: str, after: Revision) -> Watch:
        """Watch keys that start with `prefix` for changes at revisions greater than `after`."""

    async def requires_login(self) -> bool:
        """Return whether the registry has authentication enabled, so that only its users can read and write."""

    async def usage(self) -> StorageUsage:
        """Return the database size and the quota of the etcd member that this client is connected to."""

    async def aclose(self) -> None:
        """Close all watches and connections. Leases are left to expire; revoke them first to end them sooner."""
