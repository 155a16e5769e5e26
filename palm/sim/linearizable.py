"""A linearizability checker for the operations that clients performed on a key-value store.

Keys are checked separately, because a history is linearizable if the history of each object is linearizable (Herlihy
and Wing, 1990).

If a key has a time to live, the recorded operations do not show exactly when the key expires; they give only an
earliest and a latest possible time. To allow for an uncertain expiry time, the search tracks the set of all states that
the key may be in.
"""

from __future__ import annotations

from functools import partial
from math import inf
from typing import Iterable, Literal, NamedTuple

from palm.core.store_data.protocol import parse_counter
from palm.sim.order_search import find_order

STEPS = 2_000_000

Kind = Literal["get", "set", "append", "delete", "compare_and_set", "increment"]


class Operation(NamedTuple):
    """One operation on a key-value store as a client observed it. It is the input of `linearizable`.

    Args:
        client: The client's name.
        key: The key.
        kind: `"get"`, `"set"`, `"append"`, `"delete"`, `"compare_and_set"` or `"increment"`.
        value: The value that was written or appended, or, for an increment, the amount to add, written as a decimal
            number.
        result: The operation's result, which depends on `kind`. A get returns the value or None, and an append returns
            the new length. A delete returns whether the key existed. A compare-and-set returns whether it wrote the
            value, and an increment returns the new number.
        called: The time at which the operation started.
        returned: The time at which the operation returned. None means that the outcome is unknown: the operation may
            have taken effect at any later time, or never.
        expected: The value that the key must have for a compare-and-set to succeed, or None if the key must not exist.
        ttl: The time to live of a set, compare-and-set or increment, in the unit of `called`, or None for no expiry.
    """

    client: str
    key: str
    kind: Kind
    value: bytes
    result: bytes | int | None
    called: int
    returned: int | None
    expected: bytes | None = None
    ttl: int | None = None


class Finding(NamedTuple):
    """The result of a linearizability check. `holds` is None if the search reached its step limit without an answer.

    If `holds` is not True, `key` is the store key that failed. In that case, `last` is the final operation in the
    longest valid sequence of operations that the search found. The finding itself is true only if `holds` is True.
    """

    holds: bool | None
    key: str = ""
    last: Operation | None = None

    def __bool__(self) -> bool:
        return self.holds is True


def linearizable(operations: Iterable[Operation], steps: int = STEPS, *, clock_error: int = 0) -> Finding:
    """Check that a history of operations on a key-value store is linearizable.

    A history is linearizable if each key's operations can be put in a sequential order that explains their results. In
    that order, each operation must take effect after it was called and before it returned. A key must exist until its
    time to live has passed, and not afterwards. The expiry of a session is not modelled.

    Args:
        operations: The operations, in any order.
        steps: The maximum number of search steps per key.
        clock_error: How much earlier or later than its ttl a key may expire, in the unit of the operations' times.

    Returns:
        An object that is true only if the history is linearizable, so you can assert it. Its attribute `holds` is True
        in that case, False if the history is not linearizable, and None if the search reached its step limit. If the
        check did not succeed, its `key` names the key that failed.
    """
    by_key: dict[str, list[Operation]] = {}
    for operation in operations:
        by_key.setdefault(operation.key, []).append(operation)
    apply = partial(_next_states, clock_error=clock_error)
    undecided = []
    for key, key_operations in sorted(by_key.items()):
        holds, last = find_order(key_operations, frozenset([_ABSENT]), apply, steps)
        if holds is False:
            return Finding(False, key, last)
        if holds is None:
            undecided.append(Finding(None, key, last))
    return undecided[0] if undecided else Finding(True)


def step(state: bytes | None, operation: Operation) -> tuple[bool, bytes | None]:
    """Apply an operation to a key's value, which is None if the key does not exist.

    Returns:
        A pair. The first item says whether the operation's recorded result is consistent with the key's old value. The
        second item is the key's new value.
    """
    is_known = operation.returned is not None
    match operation.kind:
        case "get":
            return not is_known or operation.result == state, state
        case "set":
            return True, operation.value
        case "append":
            value = (state or b"") + operation.value
            return not is_known or operation.result == len(value), value
        case "delete":
            return not is_known or bool(operation.result) == (state is not None), None
        case "compare_and_set":
            matches = state == operation.expected
            return not is_known or bool(operation.result) == matches, operation.value if matches else state
        case "increment":
            before = 0 if state is None else parse_counter(state)
            if before is None:
                return not is_known, state  # the store refuses it
            total = before + int(operation.value)
            return not is_known or operation.result == total, b"%d" % total


class _State(NamedTuple):
    """The state of one key in the store: the key's value (None if the key is absent), and the earliest and latest times
    at which the key may expire.
    """

    value: bytes | None = None
    expires_from: float = inf
    expires_by: float = inf


_ABSENT = _State()


def _next_states(states: frozenset[_State], operation: Operation, clock_error: int) -> frozenset[_State] | None:
    """Return the states that the key may be in after the operation, or None if none of `states` is consistent with the
    operation's recorded result.
    """
    returned = inf if operation.returned is None else operation.returned
    before = [state for state in states if operation.called <= state.expires_by]
    if any(state.expires_from != inf and state.expires_from <= returned for state in states):
        before.append(_ABSENT)
    after = []
    for state in before:
        is_consistent, value = step(state.value, operation)
        if not is_consistent:
            continue
        is_replaced = operation.kind == "set" or (
            operation.kind == "compare_and_set" and state.value == operation.expected
        )
        if value is not None and state.value is not None and not is_replaced:
            after.append(state._replace(value=value))
        elif value is None or operation.ttl is None:
            after.append(_State(value))
        else:
            ttl = operation.ttl
            after.append(_State(value, operation.called + ttl - clock_error, returned + ttl + clock_error))
    return frozenset(after) or None
