"""The requests and responses of etcd's v3 API as immutable structs, without protobuf.

Fields have the same names and meanings as in etcd. A key range is given by `key` and `range_end`, as in etcd's
protocol. An empty `range_end` selects the single key, `FROM_KEY` selects all keys from `key` onward, and any other
value is an exclusive upper bound. Revisions, versions and lease IDs are ints; a lease ID of 0 means no lease.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import Enum
from typing import Literal

from msgspec import Struct

from palm.errors import RegistryRefused

FROM_KEY = b"\0"
"""A `range_end` that means no upper bound."""


class Refusal(Enum):
    """The errors that etcd can return. Each has a gRPC status name and an error message, and clients recognize the
    error by that message.
    """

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


class KeyValue(Struct, frozen=True):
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


class RangeRequest(Struct, frozen=True, kw_only=True):
    """A request to read keys. A `revision` of 0 or less means the current revision. A value of 0 disables `limit` and
    each of the minimum and maximum revision filters.
    """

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


class RangeAnswer(Struct, frozen=True, kw_only=True):
    """The keys that a range request has read.

    `count` is the number of keys in the whole range, ignoring `limit` and the revision filters. `more` is true if
    `limit` truncated the result. `revision` is the store's current revision, not the requested one.
    """

    revision: int
    kvs: tuple[KeyValue, ...] = ()
    more: bool = False
    count: int = 0


class PutRequest(Struct, frozen=True, kw_only=True):
    key: bytes
    value: bytes = b""
    lease: int = 0
    prev_kv: bool = False
    ignore_value: bool = False
    ignore_lease: bool = False


class PutAnswer(Struct, frozen=True, kw_only=True):
    revision: int
    prev_kv: KeyValue | None = None
    """The key's previous version, or None if the request did not ask for it or the key did not exist."""


class DeleteRequest(Struct, frozen=True, kw_only=True):
    key: bytes
    range_end: bytes = b""
    prev_kv: bool = False


class DeleteAnswer(Struct, frozen=True, kw_only=True):
    revision: int
    deleted: int = 0
    prev_kvs: tuple[KeyValue, ...] = ()


class Compare(Struct, frozen=True, kw_only=True):
    """A condition in a transaction. The condition applies to a key range, and is true only if it holds for every key in
    that range.

    If the range contains no keys, the condition is evaluated on a key whose fields are all zero. However, a condition
    on a key's value always fails if the range contains no keys.
    """

    key: bytes
    range_end: bytes = b""
    target: CompareTarget = "version"
    operator: CompareOperator = "="
    value: int | bytes = 0


class TxnRequest(Struct, frozen=True, kw_only=True):
    """A transaction that runs the `success` operations if all `compare` conditions hold, and the `failure` operations
    otherwise. All conditions, including those of nested transactions, are evaluated against the store as it was before
    the outermost transaction began.
    """

    compare: Sequence[Compare] = ()
    success: Sequence[Operation] = ()
    failure: Sequence[Operation] = ()


class TxnAnswer(Struct, frozen=True, kw_only=True):
    """The result of a transaction, with one response for each operation of the branch that ran. As in etcd, a nested
    transaction's response has `revision` 0.
    """

    revision: int
    succeeded: bool
    responses: tuple[OperationAnswer, ...] = ()


Operation = RangeRequest | PutRequest | DeleteRequest | TxnRequest
OperationAnswer = RangeAnswer | PutAnswer | DeleteAnswer | TxnAnswer


class CompactAnswer(Struct, frozen=True, kw_only=True):
    revision: int


# -- leases ------------------------------------------------------------------------------------------------------------


class LeaseAnswer(Struct, frozen=True, kw_only=True):
    """A granted or renewed lease. After a renewal, a `ttl_s` of 0 means that the lease no longer exists."""

    revision: int
    id: int
    ttl_s: int


class RevokeAnswer(Struct, frozen=True, kw_only=True):
    revision: int


class TtlAnswer(Struct, frozen=True, kw_only=True):
    """The status of a lease. `ttl_s` is the remaining time, rounded down, or -1 if the lease does not exist. `keys`
    holds the lease's keys in sorted order, if they were requested.
    """

    revision: int
    id: int
    ttl_s: int
    granted_ttl_s: int = 0
    keys: tuple[bytes, ...] = ()


class LeasesAnswer(Struct, frozen=True, kw_only=True):
    """The live leases, in order of expiry."""

    revision: int
    ids: tuple[int, ...]


# -- watches -----------------------------------------------------------------------------------------------------------


class Event(Struct, frozen=True, kw_only=True):
    """A watch event, which is a delete if `kv.deleted` is true and a put otherwise. For a delete, `kv` has only the key
    and `mod_revision`.
    """

    kv: KeyValue
    prev_kv: KeyValue | None = None


class WatchRequest(Struct, frozen=True, kw_only=True):
    """A request to create a watch. If `start_revision` is 0, the watch reports only future changes. If `watch_id` is 0,
    etcd chooses the ID. An empty `key` stands for the lowest possible key.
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


class WatchAnswer(Struct, frozen=True, kw_only=True):
    """One message on a watch stream.

    The events in a message are in order and cover one or more whole revisions. The exception is a message with
    `fragment` set, whose events continue in the next message. A message without events confirms that a watch was
    `created`, reports that it was `canceled`, or is a progress notification. If a watch is canceled because the
    revisions that it needed were compacted, the message has `compact_revision` set. If a watch is canceled because the
    watch request was invalid, the message has `cancel_reason` set. A progress notification means that all events up to
    `revision` have been sent. `watch_id` is -1 in the response to a progress request.
    """

    revision: int
    watch_id: int
    created: bool = False
    canceled: bool = False
    compact_revision: int = 0
    cancel_reason: str = ""
    fragment: bool = False
    events: tuple[Event, ...] = ()
