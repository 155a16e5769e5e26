"""Converts between the value types of `palm.ports.registry` and etcd's protobuf messages.

These functions raise `TypeError` for arguments of the wrong type. Without the type checks, protobuf would treat None as
"unset" and send an empty key.
"""

from __future__ import annotations

from collections.abc import Sequence

from palm.ports.registry import (
    ChangeKind,
    Committed,
    Compare,
    Delete,
    Get,
    LeaseId,
    Operation,
    Put,
    Record,
    Revision,
    WatchEvent,
)
from palm.wire import etcd as wire

_TARGETS = {
    "version": wire.Compare.VERSION,
    "create": wire.Compare.CREATE,
    "mod": wire.Compare.MOD,
    "lease": wire.Compare.LEASE,
    "value": wire.Compare.VALUE,
}
_OPERATORS = {
    "=": wire.Compare.EQUAL,
    "!=": wire.Compare.NOT_EQUAL,
    ">": wire.Compare.GREATER,
    "<": wire.Compare.LESS,
}


def key_bytes(key: str, label: str = "key") -> bytes:
    """Encode an etcd key as UTF-8. Surrogate escapes are converted back to their original bytes, because other programs
    may have written keys that are not valid UTF-8.
    """
    if not isinstance(key, str) or not key:
        raise TypeError(f"{label} must be a non-empty str, not {key!r}")
    try:
        return key.encode("utf-8", "surrogateescape")
    except UnicodeEncodeError as error:
        raise TypeError(f"{label} {key!r} cannot be encoded as UTF-8") from error


def int64(number: object, label: str) -> int:
    if not isinstance(number, int) or isinstance(number, bool) or not -(2**63) <= number < 2**63:
        raise TypeError(f"{label} must be a 64-bit int, not {number!r}")
    return number


def prefix_range(prefix: str) -> tuple[bytes, bytes]:
    """Return the start and the exclusive end of the range of keys that begin with `prefix`."""
    first = key_bytes(prefix, "prefix")
    return first, wire.prefix_end(first)


def put_request(put: Put) -> wire.PutRequest:
    if not isinstance(put.value, bytes):
        raise TypeError(f"value must be bytes, not {type(put.value).__name__}")
    return wire.PutRequest(key=key_bytes(put.key), value=put.value, lease=int64(put.lease, "lease"))


def txn_request(
    compare: Sequence[Compare], then: Sequence[Operation], otherwise: Sequence[Operation]
) -> wire.TxnRequest:
    return wire.TxnRequest(
        compare=[_compare(guard) for guard in compare],
        success=[_request_op(operation) for operation in then],
        failure=[_request_op(operation) for operation in otherwise],
    )


def record(kv: wire.KeyValue) -> Record:
    return Record(
        key=kv.key.decode("utf-8", "surrogateescape"),
        value=kv.value,
        create_revision=Revision(kv.create_revision),
        mod_revision=Revision(kv.mod_revision),
        version=kv.version,
        lease=LeaseId(kv.lease),
    )


def watch_event(event: wire.Event) -> WatchEvent:
    kind = ChangeKind.DELETE if event.type == wire.Event.DELETE else ChangeKind.PUT
    return WatchEvent(kind=kind, record=record(event.kv))


def committed(response: wire.TxnResponse) -> Committed:
    return Committed(
        succeeded=response.succeeded,
        revision=Revision(response.header.revision),
        responses=tuple(_response(operation) for operation in response.responses),
    )


def _compare(guard: Compare) -> wire.Compare:
    if not isinstance(guard, Compare) or guard.target not in _TARGETS or guard.operator not in _OPERATORS:
        raise TypeError(f"a guard must be a Compare of {', '.join(_TARGETS)} by {', '.join(_OPERATORS)}, not {guard!r}")
    message = wire.Compare(key=key_bytes(guard.key), target=_TARGETS[guard.target], result=_OPERATORS[guard.operator])
    if guard.target == "value":
        if not isinstance(guard.value, bytes):
            raise TypeError(f"a Compare of a key's value needs bytes to compare with, not {guard.value!r}")
        message.value = guard.value
    else:
        field = f"{guard.target}_revision" if guard.target in ("create", "mod") else guard.target
        setattr(message, field, int64(guard.value, f"the operand of a {guard.target} comparison"))
    return message


def _request_op(operation: Operation) -> wire.RequestOp:
    match operation:
        case Put():
            return wire.RequestOp(request_put=put_request(operation))
        case Delete(key=key):
            return wire.RequestOp(request_delete_range=wire.DeleteRangeRequest(key=key_bytes(key)))
        case Get(key=key, prefix=False):
            return wire.RequestOp(request_range=wire.RangeRequest(key=key_bytes(key)))
        case Get(key=key):
            first, end = prefix_range(key)
            return wire.RequestOp(request_range=wire.RangeRequest(key=first, range_end=end))
    raise TypeError(f"an operation must be Put, Delete or Get, not {operation!r}")


def _response(response: wire.ResponseOp) -> tuple[Record, ...] | int | None:
    match response.WhichOneof("response"):
        case "response_range":
            return tuple(record(kv) for kv in response.response_range.kvs)
        case "response_delete_range":
            return response.response_delete_range.deleted
        case _:
            return None
