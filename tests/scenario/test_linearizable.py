"""The linearizability checker, on handwritten histories and against a brute-force search."""

from __future__ import annotations

from itertools import permutations
from random import Random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from palm.sim.linearizable import Kind, Operation, linearizable, step


def make_operation(
    kind: Kind, value: bytes, result: bytes | int | None, called: int, returned: int | None
) -> Operation:
    return Operation("c", "k", kind, value, result, called, returned)


def test_stale_read_is_detected() -> None:
    """The new value was written before the read began."""
    old, new = make_operation("set", b"1", None, 0, 1), make_operation("set", b"2", None, 2, 3)
    assert linearizable([old, new, make_operation("get", b"", b"2", 4, 5)]).holds
    finding = linearizable([old, new, make_operation("get", b"", b"1", 4, 5)])
    assert finding.holds is False and finding.key == "k"
    assert linearizable([old, new, make_operation("get", b"", b"1", 2, 5)]).holds, (
        "a read that overlaps the second write may see either value"
    )


def test_readers_must_agree_on_the_order() -> None:
    """Once any reader has seen the new value, no later read may see the old one."""
    writes = [make_operation("set", b"1", None, 0, 1), make_operation("set", b"2", None, 2, 9)]
    new, old = make_operation("get", b"", b"2", 3, 4), make_operation("get", b"", b"1", 5, 6)
    assert linearizable([*writes, new, old]).holds is False
    assert linearizable([*writes, new._replace(result=b"1"), old._replace(result=b"2")]).holds


def test_indefinite_write_may_or_may_not_be_seen() -> None:
    """Once seen, it cannot disappear."""
    write = make_operation("append", b"x", None, 0, None)
    assert linearizable([write, make_operation("get", b"", None, 5, 6)]).holds
    assert linearizable([write, make_operation("get", b"", b"x", 5, 6)]).holds
    assert (
        linearizable([write, make_operation("get", b"", b"x", 5, 6), make_operation("get", b"", None, 7, 8)]).holds
        is False
    )


def test_duplicated_append_is_detected() -> None:
    append = make_operation("append", b"x", 1, 0, 1)
    assert linearizable([append, make_operation("get", b"", b"xx", 2, 3)]).holds is False


def test_lost_or_repeated_increment_is_detected() -> None:
    first = make_operation("increment", b"2", 2, 0, 5)
    assert [linearizable([first, make_operation("increment", b"3", total, 1, 4)]).holds for total in (5, 3, 8)] == [
        True,
        False,
        False,
    ]


def test_only_one_conditional_write_may_win() -> None:
    """Both expect a missing key at first, and then the same value."""
    one, two = make_operation("compare_and_set", b"a", 1, 1, 5), make_operation("compare_and_set", b"b", 1, 1, 5)
    assert linearizable([one, two]).holds is False
    assert linearizable([one, two._replace(result=0)]).holds
    assert linearizable([one, two._replace(expected=b"a")]).holds
    assert linearizable([one._replace(result=0)]).holds is False


def test_key_expires_neither_before_nor_after_its_ttl() -> None:
    """The write took effect between 0 and 10, so the key expires between 100 and 110."""
    write = make_operation("set", b"1", None, 0, 10)._replace(ttl=100)

    def allows(*reads: tuple[bytes | None, int], clock_error: int = 0) -> bool | None:
        history = [write, *(make_operation("get", b"", value, at, at + 1) for value, at in reads)]
        return linearizable(history, clock_error=clock_error).holds

    assert allows((b"1", 98), (b"1", 104), (None, 106), (None, 111))
    assert allows((None, 98)) is False and allows((b"1", 111)) is False
    assert allows((None, 102), (b"1", 106)) is False, "an expired key came back"
    assert allows((None, 98), clock_error=2) and allows((b"1", 111), clock_error=2)


@pytest.mark.parametrize(
    ("second", "remains"),
    [
        (make_operation("set", b"2", None, 50, 51), b"2"),
        (make_operation("compare_and_set", b"2", 1, 50, 51)._replace(expected=b"1", ttl=500), b"2"),
        (make_operation("compare_and_set", b"2", 0, 50, 51)._replace(ttl=500), None),
        (make_operation("increment", b"1", 2, 50, 51)._replace(ttl=500), None),
        (make_operation("append", b"2", 2, 50, 51), None),
        (make_operation("increment", b"1", 1, 150, 151), b"1"),
    ],
)
def test_only_a_new_value_replaces_the_ttl(second: Operation, remains: bytes | None) -> None:
    history = [make_operation("set", b"1", None, 0, 1)._replace(ttl=100), second]
    values = (None, b"1", b"2", b"12")
    assert [one for one in values if linearizable([*history, make_operation("get", b"", one, 200, 201)]).holds] == [
        remains
    ]


def test_indefinite_write_may_start_its_ttl_at_any_later_time() -> None:
    write = make_operation("set", b"1", None, 0, None)._replace(ttl=100)
    assert linearizable(
        [write, make_operation("get", b"", b"1", 900, 901), make_operation("get", b"", None, 1_100, 1_101)]
    ).holds
    assert (
        linearizable([write, make_operation("get", b"", b"1", 10, 11), make_operation("get", b"", None, 20, 21)]).holds
        is False
    )


def test_search_gives_up_at_its_step_limit() -> None:
    """The result is then unknown, and not a guess."""
    many = [make_operation("set", b"%d" % n, None, 0, 100) for n in range(12)]
    assert linearizable([*many, make_operation("get", b"", b"none", 101, 102)], steps=1_000).holds is None


OPERATIONS = st.lists(
    st.builds(
        lambda kind, value, result, called, took: make_operation(
            kind, value, {"get": result, "append": len(result or b"") + 1, "delete": int(bool(result))}.get(kind),
            called, None if took == 0 else called + took,
        ),
        st.sampled_from(["get", "set", "append", "delete"]),
        st.sampled_from([b"a", b"b"]),
        st.sampled_from([None, b"a", b"b", b"ab"]),
        st.integers(0, 8),
        st.integers(0, 6),
    ),
    max_size=5,
)  # fmt: skip


@given(OPERATIONS)
def test_checker_agrees_with_brute_force(operations: list[Operation]) -> None:
    """The brute-force search tries every order of every choice of operations that may have happened."""
    assert linearizable(operations).holds == any(fits(order) for order in orders(operations))


def orders(operations: list[Operation]) -> list[list[Operation]]:
    known = [one for one in operations if one.returned is not None]
    unknown = [one for one in operations if one.returned is None]
    found: list[list[Operation]] = []
    for choice in range(1 << len(unknown)):
        chosen = known + [one for index, one in enumerate(unknown) if choice >> index & 1]
        found += [list(order) for order in permutations(chosen)]
    return found


def fits(order: list[Operation]) -> bool:
    """Return whether `order` respects real-time order and explains the result of every operation."""
    state: bytes | None = None
    for index, operation in enumerate(order):
        if any(later.returned is not None and later.returned < operation.called for later in order[index + 1 :]):
            return False
        ok, state = step(state, operation)
        if not ok:
            return False
    return True


@given(OPERATIONS, st.integers(0, 10))
def test_finding_is_true_only_if_the_history_holds(operations: list[Operation], steps: int) -> None:
    finding = linearizable(operations, steps)
    assert bool(finding) == (finding.holds is True)


def test_undecided_key_is_not_hidden_by_one_that_holds() -> None:
    many = [make_operation("set", b"%d" % n, None, 0, 100) for n in range(12)]
    other_key = many[0]._replace(key="z")
    assert linearizable([*many, make_operation("get", b"", b"none", 101, 102), other_key], 1_000)[:2] == (None, "k")


def test_long_valid_history_with_unanswered_operations_needs_few_steps() -> None:
    """Each operation overlaps its neighbours, and takes effect in the order of the calls."""
    random, value, history = Random(1), None, []
    for number in range(2_000):
        returned = None if random.random() < 0.05 else number + random.randint(1, 4)
        if random.random() < 0.5:
            value = b"%d" % random.randint(1, 5)
            history.append(make_operation("set", value, None, number, returned))
        else:
            history.append(make_operation("get", b"", value, number, returned))
    assert linearizable(history, steps=4_000)
