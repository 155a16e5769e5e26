"""etcd's v3 API: its messages, and the gRPC path and types of each method.

Only this module imports the generated `etcd_pb2` module. PALM's etcd client (`palm.net.etcd`) and its built-in
development registry both use the `METHODS` table, so they always agree on paths and message types. This module does not
depend on the gRPC library.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Generic, TypeVar

from google.protobuf.message import DecodeError, Message

from palm.wire.etcd_pb2 import (
    AlarmRequest,
    AlarmResponse,
    AuthenticateRequest,
    AuthenticateResponse,
    AuthRoleGetRequest,
    AuthRoleGetResponse,
    AuthUserGetRequest,
    AuthUserGetResponse,
    AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse,
    CompactionRequest,
    CompactionResponse,
    Compare,
    DeleteRangeRequest,
    DeleteRangeResponse,
    Event,
    KeyValue,
    LeaseGrantRequest,
    LeaseGrantResponse,
    LeaseKeepAliveRequest,
    LeaseKeepAliveResponse,
    LeaseLeasesRequest,
    LeaseLeasesResponse,
    LeaseRevokeRequest,
    LeaseRevokeResponse,
    LeaseStatus,
    LeaseTimeToLiveRequest,
    LeaseTimeToLiveResponse,
    Member,
    MemberListRequest,
    MemberListResponse,
    Permission,
    PutRequest,
    PutResponse,
    RangeRequest,
    RangeResponse,
    RequestOp,
    ResponseHeader,
    ResponseOp,
    StatusRequest,
    StatusResponse,
    TxnRequest,
    TxnResponse,
    WatchCancelRequest,
    WatchCreateRequest,
    WatchProgressRequest,
    WatchRequest,
    WatchResponse,
)

__all__ = [
    "ALARM",
    "AUTHENTICATE",
    "COMPACT",
    "DELETE_RANGE",
    "LEASE_GRANT",
    "LEASE_KEEP_ALIVE",
    "LEASE_LEASES",
    "LEASE_REVOKE",
    "LEASE_TIME_TO_LIVE",
    "MEMBER_LIST",
    "METHODS",
    "PUT",
    "RANGE",
    "ROLE_GET",
    "STATUS",
    "TXN",
    "USER_GET",
    "USER_REVOKE_ROLE",
    "WATCH",
    "AlarmRequest",
    "AlarmResponse",
    "AuthRoleGetRequest",
    "AuthRoleGetResponse",
    "AuthUserGetRequest",
    "AuthUserGetResponse",
    "AuthUserRevokeRoleRequest",
    "AuthUserRevokeRoleResponse",
    "AuthenticateRequest",
    "AuthenticateResponse",
    "CompactionRequest",
    "CompactionResponse",
    "Compare",
    "DecodeError",
    "DeleteRangeRequest",
    "DeleteRangeResponse",
    "Event",
    "KeyValue",
    "LeaseGrantRequest",
    "LeaseGrantResponse",
    "LeaseKeepAliveRequest",
    "LeaseKeepAliveResponse",
    "LeaseLeasesRequest",
    "LeaseLeasesResponse",
    "LeaseRevokeRequest",
    "LeaseRevokeResponse",
    "LeaseStatus",
    "LeaseTimeToLiveRequest",
    "LeaseTimeToLiveResponse",
    "Member",
    "MemberListRequest",
    "MemberListResponse",
    "Message",
    "Method",
    "Permission",
    "PutRequest",
    "PutResponse",
    "RangeRequest",
    "RangeResponse",
    "RequestOp",
    "ResponseHeader",
    "ResponseOp",
    "StatusRequest",
    "StatusResponse",
    "TxnRequest",
    "TxnResponse",
    "WatchCancelRequest",
    "WatchCreateRequest",
    "WatchProgressRequest",
    "WatchRequest",
    "WatchResponse",
    "prefix_end",
]

Q = TypeVar("Q", bound=Message)
A = TypeVar("A", bound=Message)


@dataclass(frozen=True, slots=True)
class Method(Generic[Q, A]):
    """Describes one method of etcd's API: its request type, its response type, and whether the method uses
    bidirectional streaming.
    """

    service: str
    name: str
    request: type[Q]
    response: type[A]
    streaming: bool = False

    @property
    def path(self) -> str:
        return f"/{self.service}/{self.name}"

    @staticmethod
    def serialize(message: Message) -> bytes:
        return message.SerializeToString()


RANGE = Method("etcdserverpb.KV", "Range", RangeRequest, RangeResponse)
PUT = Method("etcdserverpb.KV", "Put", PutRequest, PutResponse)
DELETE_RANGE = Method("etcdserverpb.KV", "DeleteRange", DeleteRangeRequest, DeleteRangeResponse)
TXN = Method("etcdserverpb.KV", "Txn", TxnRequest, TxnResponse)
COMPACT = Method("etcdserverpb.KV", "Compact", CompactionRequest, CompactionResponse)
WATCH = Method("etcdserverpb.Watch", "Watch", WatchRequest, WatchResponse, streaming=True)
LEASE_GRANT = Method("etcdserverpb.Lease", "LeaseGrant", LeaseGrantRequest, LeaseGrantResponse)
LEASE_REVOKE = Method("etcdserverpb.Lease", "LeaseRevoke", LeaseRevokeRequest, LeaseRevokeResponse)
LEASE_KEEP_ALIVE = Method(
    "etcdserverpb.Lease", "LeaseKeepAlive", LeaseKeepAliveRequest, LeaseKeepAliveResponse, streaming=True
)
LEASE_TIME_TO_LIVE = Method("etcdserverpb.Lease", "LeaseTimeToLive", LeaseTimeToLiveRequest, LeaseTimeToLiveResponse)
LEASE_LEASES = Method("etcdserverpb.Lease", "LeaseLeases", LeaseLeasesRequest, LeaseLeasesResponse)
AUTHENTICATE = Method("etcdserverpb.Auth", "Authenticate", AuthenticateRequest, AuthenticateResponse)
USER_GET = Method("etcdserverpb.Auth", "UserGet", AuthUserGetRequest, AuthUserGetResponse)
USER_REVOKE_ROLE = Method("etcdserverpb.Auth", "UserRevokeRole", AuthUserRevokeRoleRequest, AuthUserRevokeRoleResponse)
ROLE_GET = Method("etcdserverpb.Auth", "RoleGet", AuthRoleGetRequest, AuthRoleGetResponse)
MEMBER_LIST = Method("etcdserverpb.Cluster", "MemberList", MemberListRequest, MemberListResponse)
STATUS = Method("etcdserverpb.Maintenance", "Status", StatusRequest, StatusResponse)
ALARM = Method("etcdserverpb.Maintenance", "Alarm", AlarmRequest, AlarmResponse)

METHODS: dict[str, Method[Message, Message]] = {
    method.path: method  # type: ignore[misc]  # mixed types; use the constants above for precise ones
    for method in (
        RANGE,
        PUT,
        DELETE_RANGE,
        TXN,
        COMPACT,
        WATCH,
        LEASE_GRANT,
        LEASE_REVOKE,
        LEASE_KEEP_ALIVE,
        LEASE_TIME_TO_LIVE,
        LEASE_LEASES,
        AUTHENTICATE,
        MEMBER_LIST,
        STATUS,
        ALARM,
    )
}


def prefix_end(prefix: bytes) -> bytes:
    r"""Return the smallest key above all keys with this prefix, or `b"\0"` (no upper bound) if there is none.

    >>> prefix_end(b"/palm/")
    b'/palm0'
    >>> prefix_end(b"a\xff")
    b'b'
    >>> prefix_end(b"")
    b'\x00'
    """
    stripped = prefix.rstrip(b"\xff")
    return stripped[:-1] + bytes([stripped[-1] + 1]) if stripped else b"\0"
