"""Shorthands for etcd's transaction messages."""

from palm.wire.etcd import DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest

FIELDS = {
    RangeRequest: "request_range",
    PutRequest: "request_put",
    DeleteRangeRequest: "request_delete_range",
    TxnRequest: "request_txn",
}


def txn(compare=(), success=(), failure=()):
    """Build a `TxnRequest` from plain requests."""
    success, failure = ([RequestOp(**{FIELDS[type(one)]: one}) for one in branch] for branch in (success, failure))
    return TxnRequest(compare=compare, success=success, failure=failure)
