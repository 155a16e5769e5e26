"""A linearizability checker for the operations that clients performed on a key-value store.

The checker uses the search algorithm of Wing and Gong (1993) with the memoization of Lowe (2017), as the Porcupine
checker does. Keys are checked separately, because a history is linearizable if the history of each object is
linearizable (Herlihy and Wing, 1990). The search is limited by a number of steps and not by time, which keeps its
result deterministic.

If a key has a time to live, the recorded operations do not show exactly when the key expires; they give only an
earliest and a latest possible time. To allow for an uncertain expiry time, the search tracks the set of all states that
the key may be in.
"""

from __future__ import annotations

from dataclasses import dataclass
from math import inf
from typing import Iterable, Literal, NamedTuple

from palm.core.store_data.protocol import parse_counter

STEPS = 2_000_000

Kind = Literal["get", "set", "append", "delete", "compare_and_set", "increment"]


class Operation(NamedTuple):
    """One operation on a key-value store as a client observed it. The function `linearizable` takes a collection of
    these operations as its input.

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
    longest valid sequence of operations that the search found.
    """

    holds: bool | None
    key: str = ""
    last: Operation | None = None


def linearizable(operations: Iterable[Operation], steps: int = STEPS, *, clock_error: int = 0) -> Finding:
    """Check that a history of operations on a key-value store is linearizable.

    A history is linearizable if each key's operations can be put in a sequential order that explains their results. In
    that order, each operation must take effect after it was called and before it returned. A key must exist until its
    time to live has passed, and not afterwards. The checker only models the expiry of single keys, and not the expiry
    of a session (a group of keys with a common prefix).

    Args:
        operations: The operations, in any order.
        steps: The maximum number of search steps per key.
        clock_error: How much earlier or later than its ttl a key may expire, in the unit of the operations' times.

    Returns:
        An object with the attribute `holds`. That attribute is True if the history is linearizable, False if it is not,
        and None if the search reached its step limit. If the check did not succeed, the object's `key` names the key
        that failed.
    """
    by_key: dict[str, list[Operation]] = {}
    for operation in operations:
        by_key.setdefault(operation.key, []).append(operation)
    undecided: Finding | None = None
    for key, key_operations in sorted(by_key.items()):
        finding = _search(key, key_operations, steps, clock_error)
        if finding.holds is False:
            return finding
        if finding.holds is None:
            undecided = undecided or finding
    return undecided or Finding(True)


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


def _next_states(states: frozenset[_State], operation: Operation, clock_error: int) -> frozenset[_State]:
    """Return the states that the key may be in after the operation. The set is empty if none of `states` is consistent
    with the operation's recorded result.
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
    return frozenset(after)


@dataclass(eq=False, slots=True)
class _Event:
    """A node of a doubly linked list that represents either the start (call) or the end (return) of a store operation.

    When the linearizability search tries an operation, the operation's two nodes are removed from the list. The nodes
    are restored when the search backtracks.
    """

    index: int
    match: _Event | None = None
    """The matching return event if this event is the call of an operation, or None if this event is itself a
    return.
    """
    before: _Event | None = None
    after: _Event | None = None


def _search(key: str, operations: list[Operation], steps: int, clock_error: int) -> Finding:
    """Search, with backtracking, for an order of one key's operations in which each returns its recorded result."""
    head = _link_events(operations)
    states = frozenset([_ABSENT])
    done = 0
    tried: set[tuple[int, frozenset[_State]]] = set()
    applied: list[tuple[_Event, frozenset[_State]]] = []
    furthest: tuple[int, Operation | None] = (0, None)
    event = head.after
    while head.after is not None:
        steps -= 1
        if steps < 0:
            return Finding(None, key, furthest[1])
        assert event is not None, "every remaining call has its return in the list"
        if event.match is not None:
            new = _next_states(states, operations[event.index], clock_error)
            visit = (done | 1 << event.index, new)
            if new and visit not in tried:
                tried.add(visit)
                applied.append((event, states))
                done, states = visit
                if len(applied) > furthest[0]:
                    furthest = (len(applied), operations[event.index])
                _unlink(event)
                event = head.after
            else:
                event = event.after
        else:
            if not applied:
                return Finding(False, key, furthest[1])
            return_event, states = applied.pop()
            done &= ~(1 << return_event.index)
            _relink(return_event)
            event = return_event.after
    return Finding(True)


def _link_events(operations: list[Operation]) -> _Event:
    """Return the head of a list of the operations' calls and returns, in the order of time."""
    order: list[tuple[float, int, _Event]] = []
    for index, operation in enumerate(operations):
        call, return_event = _Event(index), _Event(index)
        call.match = return_event
        order.append((operation.called, 0, call))
        order.append((inf if operation.returned is None else operation.returned, 1, return_event))
    last = head = _Event(-1)
    for _, _, event in sorted(order, key=lambda entry: (entry[0], entry[1], entry[2].index)):
        last.after, event.before = event, last
        last = event
    return head


def _unlink(call: _Event) -> None:
    for event in (call, call.match):
        assert event is not None and event.before is not None, "the event is in the list"
        event.before.after = event.after
        if event.after is not None:
            event.after.before = event.before


def _relink(call: _Event) -> None:
    for event in (call.match, call):
        assert event is not None and event.before is not None, "the event was in the list"
        event.before.after = event
        if event.after is not None:
            event.after.before = event
