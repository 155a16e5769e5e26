"""The requests and responses of etcd's v3 API as plain dataclasses, without protobuf.

Names and meanings are etcd's. A key range is given by `key` and `range_end`, as on the wire: an empty `range_end` means
the single key, `FROM_KEY` means all keys from `key` onward, and anything else is an exclusive upper bound. Revisions,
versions and lease IDs are ints; a lease ID of 0 means none.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import Enum
from typing import Literal

from palm.errors import RegistryRefused

FROM_KEY = b"\0"
"""A `range_end` that means no upper bound."""


class Refusal(Enum):
    """etcd's errors, each with its gRPC status name and the message that clients match on."""

    EMPTY_KEY = ("INVALID_ARGUMENT", "etcdserver: key is not provided")
    KEY_NOT_FOUND = ("INVALID_ARGUMENT", "etcdserver: key not found")
    VALUE_PROVIDED = ("INVALID_ARGUMENT", "etcdserver: value is provided")
    LEASE_PROVIDED = ("INVALID_ARGUMENT", "etcdserver: lease is provided")
    TOO_MANY_OPS = ("INVALID_ARGUMENT", "etcdserver: too many operations in txn request")
    DUPLICATE_KEY = ("INVALID_ARGUMENT", "etcdserver: duplicate key given in txn request")
    TOO_LARGE = ("INVALID_ARGUMENT", "etcdserver: request is too large")
    COMPACTED = ("OUT_OF_RANGE", "etcdserver: mvcc: required revision has been compacted")
    FUTURE_REVISION = ("OUT_OF_RANGE", "etcdserver: mvcc: required revision is a future revision")
    LEASE_NOT_FOUND = ("NOT_FOUND", "etcdserver: requested lease not found")
    LEASE_EXISTS = ("FAILED_PRECONDITION", "etcdserver: lease already exists")
    NO_SPACE = ("RESOURCE_EXHAUSTED", "etcdserver: mvcc: database space exceeded")
    LEASE_TTL_TOO_LARGE = ("OUT_OF_RANGE", "etcdserver: too large lease TTL")
    AUTH_FAILED = ("INVALID_ARGUMENT", "etcdserver: authentication failed, invalid user ID or password")
    NO_USER = ("INVALID_ARGUMENT", "etcdserver: user name is empty")
    INVALID_TOKEN = ("UNAUTHENTICATED", "etcdserver: invalid auth token")
    AUTH_DISABLED = ("FAILED_PRECONDITION", "etcdserver: authentication is not enabled")
    PERMISSION_DENIED = ("PERMISSION_DENIED", "etcdserver: permission denied")


class EtcdRefused(RegistryRefused):
    """etcd rejected the request, and nothing changed. `refusal` identifies the error."""

    def __init__(self, refusal: Refusal) -> None:
        self.code, text = refusal.value
        super().__init__(text)
        self.refusal = refusal


# -- keys --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class KeyValue:
    """A key at one revision. A deleted key has `version` and `create_revision` 0 and an empty value."""

    key: bytes
    value: bytes = b""
    create_revision: int = 0
    mod_revision: int = 0
    version: int = 0
    lease: int = 0

    @property
    def deleted(self) -> bool:
        return self.version == 0


SortOrder = Literal["none", "ascend", "descend"]
SortTarget = Literal["key", "version", "create", "mod", "value"]
CompareTarget = Literal["version", "create", "mod", "lease", "value"]
CompareOperator = Literal["=", "!=", ">", "<"]


@dataclass(frozen=True, slots=True, kw_only=True)
class RangeRequest:
    """Reads keys. A `revision` of 0 or less means the current one. A `limit` or revision bound of 0 means none."""

    key: bytes
    range_end: bytes = b""
    limit: int = 0
    revision: int = 0
    sort_order: SortOrder = "none"
    sort_target: SortTarget = "key"
    keys_only: bool = False
    count_only: bool = False
    min_mod_revision: int = 0
    max_mod_revision: int = 0
    min_create_revision: int = 0
    max_create_revision: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class RangeAnswer:
    """The keys that were read.

    `count` is the size of the whole range, ignoring `limit` and the revision bounds. `more` is true if `limit`
    truncated the result. `revision` is the store's current revision, not the requested one.
    """

    revision: int
    kvs: tuple[KeyValue, ...] = ()
    more: bool = False
    count: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class PutRequest:
    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PutAnswer:
    revision: int
    prev_kv: KeyValue | None = None
    """The previous version, or None if it was not requested or the key did not exist."""


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteRequest:
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class DeleteAnswer:
    revision: int
    deleted: int = 0
    prev_kvs: tuple[KeyValue, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class Compare:
    """A transaction guard, which must hold for every key in its range.

    An empty range is compared like a key whose fields are all zero, except that a `value` guard then always fails.
    """

    key: bytes
    range_end: bytes = b""
    target: CompareTarget = "version"
    operator: CompareOperator = "="
    value: int | bytes = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class TxnRequest:
    """Runs `success` if all of `compare` hold, otherwise `failure`. Nested guards also see the initial state."""

    compare: Sequence[Compare] = ()
    success: Sequence[Operation] = ()
    failure: Sequence[Operation] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class TxnAnswer:
    """One response per operation of the branch that ran. As in etcd, a nested response has `revision` 0."""

    revision: int
    succeeded: bool
    responses: tuple[OperationAnswer, ...] = ()


Operation = RangeRequest | PutRequest | DeleteRequest | TxnRequest
OperationAnswer = RangeAnswer | PutAnswer | DeleteAnswer | TxnAnswer


@dataclass(frozen=True, slots=True, kw_only=True)
class CompactAnswer:
    revision: int


# -- leases ------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class LeaseAnswer:
    """A granted or renewed lease. After a renewal, a `ttl_s` of 0 means that the lease no longer exists."""

    revision: int
    id: int
    ttl_s: int


@dataclass(frozen=True, slots=True, kw_only=True)
class RevokeAnswer:
    revision: int


@dataclass(frozen=True, slots=True, kw_only=True)
class TtlAnswer:
    """A lease's status. `ttl_s` is rounded down, or -1 if it does not exist. `keys` are sorted, if requested."""

    revision: int
    id: int
    ttl_s: int
    granted_ttl_s: int = 0
    keys: tuple[bytes, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class LeasesAnswer:
    """The live leases, in order of expiry."""

    revision: int
    ids: tuple[int, ...]


# -- watches -----------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """A put, or a delete if `kv.deleted` is true. For a delete, `kv` has only the key and `mod_revision`."""

    kv: KeyValue
    prev_kv: KeyValue | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchRequest:
    """A request to create a watch. A `start_revision` of 0 means from now, a `watch_id` of 0 lets etcd choose the ID,
    and an empty `key` means the lowest key.
    """

    key: bytes
    range_end: bytes = b""
    start_revision: int = 0
    progress_notify: bool = False
    no_put: bool = False
    no_delete: bool = False
    prev_kv: bool = False
    watch_id: int = 0
    fragment: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class WatchAnswer:
    """One message on a watch stream.

    If it has events, they cover one or more whole revisions in order, unless `fragment` says that more follow.
    Otherwise it is `created`, `canceled` (on request, with `compact_revision` if the history is gone, or with
    `cancel_reason` if the request was invalid), or a progress notification: all events up to `revision` have been sent.
    `watch_id` is -1 in the response to a progress request.
    """

    revision: int
    watch_id: int
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    fragment: bool = False
    events: tuple[Event, ...] = field(default=())
