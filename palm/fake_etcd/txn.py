"""Validates and executes etcd's requests: reads, puts, deletes and transactions.

As in etcd, a request is checked twice: `check_request` validates its form, and `run` validates it against the store's
current state. A request that passes both checks cannot fail, so a transaction never stops halfway. A single put, read
or delete runs as a transaction with one operation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import chain
from typing import assert_never

from msgspec.structs import replace

from palm.fake_etcd.lessor import Lessor
from palm.fake_etcd.store import KeySpace
from palm.fake_etcd.values import (
    Compare,
    CompareOperator,
    DeleteAnswer,
    DeleteRequest,
    EtcdRefused,
    KeyValue,
    Operation,
    OperationAnswer,
    PutAnswer,
    PutRequest,
    RangeAnswer,
    RangeRequest,
    Refusal,
    SortTarget,
    TxnAnswer,
    TxnRequest,
)

MAX_OPERATIONS = 128
MAX_REQUEST_BYTES = 1_572_864
_OPERATION_OVERHEAD_BYTES = 24  # approximate encoding overhead, which etcd counts too

_SORT_KEY: dict[SortTarget, Callable[[KeyValue], bytes | int]] = {
    "key": lambda kv: kv.key,
    "version": lambda kv: kv.version,
    "create": lambda kv: kv.create_revision,
    "mod": lambda kv: kv.mod_revision,
    "value": lambda kv: kv.value,
}


# -- static checks ----------------------------------------------------------------------------------------------------


def check_request(request: Operation, *, max_bytes: int, max_operations: int) -> None:
    """Raise `EtcdRefused` if the request is invalid regardless of the store's state."""
    _check_form(request, max_operations)
    if isinstance(request, TxnRequest):
        _check_overlap(request.success)
        _check_overlap(request.failure)
    if _size(request) > max_bytes:
        raise EtcdRefused(Refusal.TOO_LARGE)


def _check_form(request: Operation, operations_left: int) -> None:
    if isinstance(request, TxnRequest):
        operations = max(len(request.compare), len(request.success), len(request.failure))
        if operations > operations_left:
            raise EtcdRefused(Refusal.TOO_MANY_OPS)
        if any(not guard.key for guard in request.compare):
            raise EtcdRefused(Refusal.EMPTY_KEY)
        for operation in chain(request.success, request.failure):
            _check_form(operation, operations_left - operations)
        return
    if not request.key:
        raise EtcdRefused(Refusal.EMPTY_KEY)
    if isinstance(request, PutRequest):
        if request.ignore_value and request.value:
            raise EtcdRefused(Refusal.VALUE_PROVIDED)
        if request.ignore_lease and request.lease:
            raise EtcdRefused(Refusal.LEASE_PROVIDED)


_Span = tuple[bytes, bytes]


def _check_overlap(operations: Sequence[Operation]) -> tuple[set[bytes], list[_Span]]:
    """Reject a transaction branch that may put a key twice, or both put and delete a key. Return the keys that the
    branch may put and the ranges that it may delete.

    The two branches of a nested transaction may touch the same keys, because only one of them runs. Like etcd, this
    function allows a nested transaction to delete a key that an earlier nested transaction has put.
    """
    deletes = [(op.key, op.range_end) for op in operations if isinstance(op, DeleteRequest)]
    puts: set[bytes] = set()
    for nested in (op for op in operations if isinstance(op, TxnRequest)):
        puts_then, deletes_then = _check_overlap(nested.success)
        puts_else, deletes_else = _check_overlap(nested.failure)
        for key in chain(puts_then, puts_else):
            if key in puts or _is_in_spans(deletes, key):
                raise EtcdRefused(Refusal.DUPLICATE_KEY)
        puts |= puts_then | puts_else
        deletes += deletes_then + deletes_else
    for put in (op for op in operations if isinstance(op, PutRequest)):
        if put.key in puts or _is_in_spans(deletes, put.key):
            raise EtcdRefused(Refusal.DUPLICATE_KEY)
        puts.add(put.key)
    return puts, deletes


def _is_in_spans(spans: Sequence[_Span], key: bytes) -> bool:
    # In this check, etcd (3.4.23, 3.5.1) treats a range_end of NUL as an ordinary key, so an open-ended delete never
    # conflicts with a put.
    return any(first <= key < end if end else key == first for first, end in spans)


def _size(request: Operation) -> int:
    match request:
        case TxnRequest():
            guards = sum(len(guard.key) + len(guard.range_end) + _guard_size(guard.value) for guard in request.compare)
            operations = sum(map(_size, chain(request.success, request.failure)))
            return guards + operations + _OPERATION_OVERHEAD_BYTES
        case PutRequest():
            return len(request.key) + len(request.value) + _OPERATION_OVERHEAD_BYTES
        case RangeRequest() | DeleteRequest():
            return len(request.key) + len(request.range_end) + _OPERATION_OVERHEAD_BYTES
    assert_never(request)


def _guard_size(value: int | bytes) -> int:
    return len(value) if isinstance(value, bytes) else 8


# -- execution --------------------------------------------------------------------------------------------------------


def run(store: KeySpace, lessor: Lessor, request: Operation) -> OperationAnswer:
    """Execute a request that has passed `check_request`, creating at most one revision. If the request is rejected,
    raise `EtcdRefused` without changing anything.
    """
    path = _Path(store, request)
    emptied_from: list[bytes] = []
    for operation in path.operations():
        if isinstance(operation, DeleteRequest) and operation.range_end == b"\0":
            emptied_from.append(operation.key)
        if isinstance(operation, PutRequest):
            _check_put(store, lessor, operation, single=operation is request)
            if _needs_existing_key(operation) and any(first <= operation.key for first in emptied_from):
                raise EtcdRefused(Refusal.KEY_NOT_FOUND)  # a real etcd notices this halfway through, and panics
    for read in path.operations():
        if isinstance(read, RangeRequest):
            store.check_revision(read.revision)
    store.begin()
    answer = _Runner(store, lessor, path).run(request)
    store.end()
    if isinstance(answer, TxnAnswer):
        return replace(answer, revision=store.revision)
    return answer


class _Path:
    """Records which branch (success or failure) a transaction and each of its nested transactions takes. All conditions
    are evaluated before any key is changed.
    """

    def __init__(self, store: KeySpace, request: Operation) -> None:
        self._store = store
        self._request = request
        self._holds: dict[int, bool] = {}
        if isinstance(request, TxnRequest):
            self._decide(request)

    def _decide(self, txn: TxnRequest) -> None:
        # Keyed by identity: the same nested request may appear twice, and then takes the same branch.
        self._holds[id(txn)] = all(_holds(self._store, guard) for guard in txn.compare)
        for operation in self.branch(txn):
            if isinstance(operation, TxnRequest):
                self._decide(operation)

    def holds(self, txn: TxnRequest) -> bool:
        return self._holds[id(txn)]

    def branch(self, txn: TxnRequest) -> Sequence[Operation]:
        return txn.success if self.holds(txn) else txn.failure

    def operations(self) -> Iterator[Operation]:
        """Yield the reads, puts and deletes that will run, in order."""
        return self._walk(self._request)

    def _walk(self, operation: Operation) -> Iterator[Operation]:
        if isinstance(operation, TxnRequest):
            for inner in self.branch(operation):
                yield from self._walk(inner)
        else:
            yield operation


def _holds(store: KeySpace, guard: Compare) -> bool:
    matches = store.read(guard.key, guard.range_end)
    if not matches:
        return guard.target != "value" and _compare(guard, KeyValue(key=guard.key))
    return all(_compare(guard, kv) for kv in matches)


def _compare(guard: Compare, kv: KeyValue) -> bool:
    if guard.target == "value":
        assert isinstance(guard.value, bytes), "a value is compared with bytes"
        return _ordered(guard.operator, (kv.value > guard.value) - (kv.value < guard.value))
    assert isinstance(guard.value, int), f"{guard.target} is compared with a number"
    number = {
        "version": kv.version,
        "create": kv.create_revision,
        "mod": kv.mod_revision,
        "lease": kv.lease,
    }[guard.target]
    return _ordered(guard.operator, number - guard.value)


def _ordered(operator: CompareOperator, difference: int) -> bool:
    return {"=": difference == 0, "!=": difference != 0, ">": difference > 0, "<": difference < 0}[operator]


def _check_put(store: KeySpace, lessor: Lessor, put: PutRequest, *, single: bool) -> None:
    no_key = _needs_existing_key(put) and store.get(put.key) is None
    no_lease = put.lease != 0 and lessor.find(put.lease) is None
    # If both the key and the lease are missing, etcd reports the key inside a transaction, and the lease otherwise.
    if no_lease and (single or not no_key):
        raise EtcdRefused(Refusal.LEASE_NOT_FOUND)
    if no_key:
        raise EtcdRefused(Refusal.KEY_NOT_FOUND)


def _needs_existing_key(put: PutRequest) -> bool:
    return put.ignore_value or put.ignore_lease


class _Runner:
    """Executes the operations of a validated request, between the store's `begin` and `end` calls."""

    def __init__(self, store: KeySpace, lessor: Lessor, path: _Path) -> None:
        self._store = store
        self._lessor = lessor
        self._path = path

    def run(self, operation: Operation) -> OperationAnswer:
        match operation:
            case RangeRequest():
                return self._range(operation)
            case PutRequest():
                return self._put(operation)
            case DeleteRequest():
                return self._delete(operation)
            case TxnRequest():
                responses = tuple(self.run(inner) for inner in self._path.branch(operation))
                return TxnAnswer(revision=0, succeeded=self._path.holds(operation), responses=responses)
        assert_never(operation)

    def _put(self, put: PutRequest) -> PutAnswer:
        old = self._store.get(put.key)
        value, lease = put.value, put.lease
        if put.ignore_value:
            assert old is not None, "checked before the transaction began"
            value = old.value
        if put.ignore_lease:
            assert old is not None, "checked before the transaction began"
            lease = old.lease
        if old is not None:
            self._lessor.detach(old.lease, put.key)
        self._store.put(put.key, value, lease)
        self._lessor.attach(lease, put.key)
        return PutAnswer(revision=self._store.visible_revision, prev_kv=old if put.prev_kv else None)

    def _delete(self, delete: DeleteRequest) -> DeleteAnswer:
        matches = self._store.read(delete.key, delete.range_end)
        for kv in matches:
            self._lessor.detach(kv.lease, kv.key)
            self._store.delete(kv.key)
        return DeleteAnswer(
            revision=self._store.visible_revision,
            deleted=len(matches),
            prev_kvs=tuple(matches) if delete.prev_kv else (),
        )

    def _range(self, request: RangeRequest) -> RangeAnswer:
        matches = self._store.read(request.key, request.range_end, request.revision)
        revision = self._store.visible_revision
        count = len(matches)
        if request.count_only:
            return RangeAnswer(revision=revision, count=count)
        if request.limit > 0 and request.sort_order == "none" and not _has_bounds(request):
            # Fetch one extra key to detect whether there are more. Like etcd, truncate before sorting if no sort order
            # is given, although that is rarely useful.
            matches = matches[: request.limit + 1]
        kvs = [kv for kv in matches if _is_within_bounds(request, kv)]
        if request.sort_order != "none" or request.sort_target != "key":
            kvs.sort(key=_SORT_KEY[request.sort_target], reverse=request.sort_order == "descend")
        more = 0 < request.limit < len(kvs)
        kvs = kvs[: request.limit] if more else kvs
        if request.keys_only:
            kvs = [replace(kv, value=b"") for kv in kvs]
        return RangeAnswer(revision=revision, kvs=tuple(kvs), more=more, count=count)


def _has_bounds(request: RangeRequest) -> bool:
    return any(
        (request.min_mod_revision, request.max_mod_revision, request.min_create_revision, request.max_create_revision)
    )


def _is_within_bounds(request: RangeRequest, kv: KeyValue) -> bool:
    return not (
        (request.max_mod_revision and kv.mod_revision > request.max_mod_revision)
        or (request.min_mod_revision and kv.mod_revision < request.min_mod_revision)
        or (request.max_create_revision and kv.create_revision > request.max_create_revision)
        or (request.min_create_revision and kv.create_revision < request.min_create_revision)
    )
