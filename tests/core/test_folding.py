"""The reducer's side of a reduction: partial results, keys, failures and parts."""

from __future__ import annotations

import operator
from functools import reduce

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.core.delivery.dedup import DedupTable
from palm.core.delivery.parts import divide
from palm.core.message import Batch, Header, JobId, Payload, PayloadForm, Peer, Status
from palm.core.reduction.fold_rounds import FAN_IN, ListFolds, TreeFold
from palm.core.reduction.folding import (
    Folding,
    PartsJoin,
    Span,
    UserCode,
    UserCodeError,
    collapse_spans,
    dispatched_ids,
    expand_spans,
    fold_tables,
)
from palm.core.reduction.tables import FoldEntry, Table
from palm.core.route import parse_route
from palm.wire.fold import decode_parts, decode_tables, encode_partial, encode_parts, encode_table
from tests.support.examples import scaled

HEADER = Header(JobId(Peer("client-000000000"), 7, 1), parse_route(["one.f", "two.g"]), 1)


def joined(one: bytes, other: bytes) -> bytes:
    if b"!" in other:
        raise ValueError(other)
    return one + other


def user_code(function, key=None, check_first=None) -> UserCode:
    return UserCode(function, key, check_first, bytes, bytes, 1 << 20)


def folding(every: int = 0, limit_bytes: int = 1 << 20) -> Folding:
    return Folding(user_code(joined, lambda payload: payload[:1]), every=every, limit_bytes=limit_bytes)


def table_of(partial) -> list[FoldEntry]:
    return list(decode_tables(encode_partial(partial)))


def spans(of: Folding) -> list[tuple[int, int]]:
    return [(run.first, run.count) for run in of.partials]


def test_consecutive_messages_form_one_partial_result() -> None:
    """A missing sequence number ends it."""
    made = folding()
    for sequence in (3, 4, 5, 7):
        made.add(sequence, [b"a%d" % sequence])
    assert spans(made) == [(3, 3), (7, 1)]
    assert table_of(made.partials[0]) == [FoldEntry(b"a", b"a3a4a5", 3)]


def test_group_boundary_or_a_full_table_ends_a_partial_result() -> None:
    made = folding(every=4)
    for sequence in range(10):
        made.add(sequence, [b"a"])
    assert spans(made) == [(0, 4), (4, 4), (8, 2)]
    made = folding(limit_bytes=40)
    for sequence in range(6):
        made.add(sequence, [b"%d" % sequence])
    assert [run.count for run in made.partials] == [3, 3]


def test_table_that_does_not_grow_accepts_any_number_of_messages(monkeypatch: pytest.MonkeyPatch) -> None:
    """The limits are the length of a span and the number of keys."""
    made = Folding(user_code(lambda _, latest: latest), every=0, limit_bytes=18)
    for sequence in range(9):
        made.add(sequence, [b"x"])
    assert spans(made) == [(0, 9)]
    for limit, keys in (("MAX_SPAN", b"aaaaaaaaa"), ("MAX_KEYS", b"abcdefghi")):
        with monkeypatch.context() as patch:
            patch.setattr(f"palm.core.reduction.folding.{limit}", 4)
            made = folding()
            for sequence in range(9):
                made.add(sequence, [keys[sequence : sequence + 1]])
        assert spans(made) == [(0, 4), (4, 4), (8, 1)]


def test_message_whose_own_parts_do_not_combine_contributes_nothing() -> None:
    """The failure names the key, and earlier results are unchanged."""
    made = folding()
    made.add(0, [b"a0"])
    with pytest.raises(UserCodeError) as caught:
        made.add(1, [b"a1", b"a!", b"b1", b"b!"])
    assert caught.value.key == b"b" and isinstance(caught.value.error, ValueError)
    made.add(2, [b"b2"])
    assert spans(made) == [(0, 1), (2, 1)]
    assert table_of(made.partials[0]) == [FoldEntry(b"a", b"a0", 0)] and table_of(made.partials[1]) == [
        FoldEntry(b"b", b"b2", 2)
    ]


def test_value_is_validated_before_it_is_first_folded() -> None:
    """It may stay the only value for its key."""

    def check(payload: bytes) -> None:
        int(payload)

    made = Folding(user_code(joined, None, check), every=0, limit_bytes=17)
    made.add(0, [b"1"])
    made.add(1, [b"x"])
    with pytest.raises(UserCodeError):
        made.add(2, [b"x"])
    assert spans(made) == [(0, 2)]


def add_message(made: Folding, sequence: int, parts: list[bytes]) -> None:
    for key, error in (made.add(sequence, parts) or {}).items():
        made.partials[-1].failed[key] = failed(error, key)


@given(st.lists(st.tuples(st.sampled_from([1, 1, 1, "7", None]), st.booleans()), min_size=1, max_size=12))
@example([("7", False), (1, False), ("7", False)])
@example([(1, False), ("7", False), (1, False)])
@example([(1, False), (1, True), ("7", False), (1, True)])
def test_key_fails_exactly_if_a_local_reduce_would_raise(messages: list[tuple[object, bool]]) -> None:
    """Wherever the batches begin, no message fails, no call is repeated, and each call combines adjacent values."""

    def add(one: bytes, other: bytes) -> bytes:
        calls.append((one, other))
        reduce(operator.add, [messages[sequence][0] for sequence in one + other])
        return one + other

    calls: list[tuple[bytes, bytes]] = []
    batches: list[Folding] = []
    for sequence, (_, is_first) in enumerate(messages):
        if is_first or not batches:
            batches.append(Folding(user_code(add), every=0, limit_bytes=1 << 20))
        add_message(batches[-1], sequence, [bytes([sequence])])
    [entry] = fold_tables(decode_tables(b"".join(encode_partial(*batch.partials) for batch in batches)), add, failed)
    assert len(set(calls)) == len(calls) and all(one[-1] + 1 == other[0] for one, other in calls)
    try:
        reduce(operator.add, [amount for amount, _ in messages])
    except TypeError:
        assert entry.failed
    else:
        assert entry == FoldEntry(b"", bytes(range(len(messages))), 0)


@settings(max_examples=scaled(100))
@given(st.lists(st.lists(st.sampled_from([b"a", b"b", b"c"]), max_size=4), min_size=1, max_size=20), st.data())
def test_any_split_into_partial_results_equals_the_serial_fold(
    messages: list[list[bytes]], data: st.DataObject
) -> None:
    """This holds for each key, with tables encoded as bytes."""
    numbered = [[part + b"%d" % sequence for part in parts] for sequence, parts in enumerate(messages)]
    cuts = data.draw(st.sets(st.integers(1, len(messages))))
    tables: list[bytes] = []
    made = folding()
    for sequence, parts in enumerate(numbered):
        if sequence in cuts:
            tables += [encode_partial(run) for run in made.partials]
            made = folding()
        made.add(sequence, parts)
    tables += [encode_partial(run) for run in made.partials]
    while len(tables) > 1:
        at = data.draw(st.integers(0, len(tables) - 2))
        tables[at : at + 2] = [encode_table(fold_tables(decode_tables(tables[at] + tables[at + 1]), joined, failed))]
    serial = {key: [part for parts in numbered for part in parts if part[:1] == key] for key in (b"a", b"b", b"c")}
    expected = {
        FoldEntry(key, reduce(joined, parts), next(i for i, one in enumerate(numbered) if parts[0] in one))
        for key, parts in serial.items()
        if parts
    }
    assert set(decode_tables(tables[0])) == expected


def failed(user_error: object, key: bytes) -> bytes:
    return b"cannot fold " + key


def test_key_that_fails_in_a_round_stays_failed_without_affecting_others() -> None:
    """Later values for that key are ignored."""
    one = [FoldEntry(b"a", b"1", 4), FoldEntry(b"b", b"2", 1), FoldEntry(b"a", b"!", 3)]
    table = [*one, FoldEntry(b"a", b"5", 9), FoldEntry(b"b", b"6", 5)]
    merged = fold_tables(Table.of(table), joined, failed)
    assert list(merged) == [FoldEntry(b"a", b"cannot fold a", 3, True), FoldEntry(b"b", b"26", 1)]


def test_partial_result_is_sent_once_and_expanded_by_the_leader() -> None:
    """Only the first message of the run has an answer."""
    payloads: list[Payload] = [b"table", b"", b"", b"why"]
    sequences, statuses = [Span(5, 3), 6, 7, 8], [Status.FOLDED, Status.ABSORBED, Status.ABSORBED, Status.FAILED]
    travelled = collapse_spans(sequences, payloads, statuses)
    assert travelled == ([5, 8], [b"table", b"why"], [Status.FOLDED, Status.FAILED])
    again = expand_spans(Batch(HEADER, 0, travelled[0], travelled[1], statuses=travelled[2]))
    assert (again.sequences, again.payloads, again.statuses) == (sequences, payloads, statuses)


def test_all_parts_of_a_message_are_packed_into_one_payload() -> None:
    """Empty parts are left out, and a failed part fails the message."""
    whole, memory = PartsJoin(encode_parts), DedupTable(HEADER)
    header = HEADER.for_item(divide(4, 0, 9, 2)[0])
    parts = divide(4, 0, 9, 3)
    first = Batch(header, 0, parts[:1], [b"x"])
    rest = Batch(header, 0, parts[1:], [b"", b"z"], statuses=[Status.EMPTY, Status.OK])
    assert whole.add_batch(header, memory, first, 0).ready == []
    [ready] = whole.add_batch(header, memory, rest, 0).ready
    assert ready.sequences == [4] and ready.header == HEADER.with_form(PayloadForm.PARTS)
    assert isinstance(ready.payloads[0], bytes) and decode_parts(ready.payloads[0]) == [b"x", b"z"]
    bad = divide(5, 0, 9, 2)
    [ready] = whole.add_batch(
        header, memory, Batch(header, 0, bad, [b"x", b"why"], statuses=[0, Status.FAILED]), 0
    ).ready
    assert (ready.sequences, ready.payloads, ready.statuses) == ([5], [b"why"], [Status.FAILED])
    assert dispatched_ids(Batch(header, 0, parts, [b""] * 3), True) == (HEADER.with_form(PayloadForm.PARTS), [4])
    assert dispatched_ids(Batch(header, 0, parts, [b""] * 3), False) == (header, parts), (
        "other servers run the parts one by one"
    )


def tree_fold(messages: list[tuple[int, dict[bytes, bytes]]], limit_bytes: int, every: int = 0) -> TreeFold:
    return TreeFold(messages, every=every, limit_bytes=limit_bytes, failed=lambda _, key, error: failed(error, key))


def called(rows: list[tuple[bytes, ...]]) -> list[object]:
    """Return the outcomes of calling `joined` on each row."""
    results: list[object] = []
    for row in rows:
        try:
            results.append(reduce(joined, row))
        except ValueError as error:
            results.append(error)
    return results


@given(
    st.lists(st.one_of(st.none(), st.sampled_from([b"a", b"b", b"a!"])), min_size=1, max_size=80),
    st.sampled_from([0, 7]),
)
@example([b"a"] * FAN_IN + [b"a!", *[b"a"] * FAN_IN], 0)
@example([b"a"] * FAN_IN + [*[b"a"] * (FAN_IN - 1), b"a!", b"a"], 0)
def test_rounds_give_the_same_results_and_failures_as_a_serial_fold(messages: list[bytes | None], every: int) -> None:
    """This holds wherever the failures and gaps are."""
    numbered = {sequence: one for sequence, one in enumerate(messages) if one is not None}
    serial = folding(every)
    for sequence, payload in numbered.items():
        add_message(serial, sequence, [payload])
    rounds = tree_fold([(sequence, {one[:1]: one}) for sequence, one in numbered.items()], 1 << 20, every)
    while rows := rounds.rows():
        rounds.record_results(called(rows))
    assert [(run.span, run.count, table_of(run)) for run in rounds.partials] == [
        (run.span, run.count, table_of(run)) for run in serial.partials
    ]


def test_rounds_respect_the_size_limit_of_a_table() -> None:
    """This holds even if no two messages share a key."""
    rounds = tree_fold([(sequence, {b"%d" % sequence: bytes(100)}) for sequence in range(6)], 250)
    assert rounds.rows() == []
    assert [run.count for run in rounds.partials] == [2, 2, 2]


@pytest.mark.parametrize("limit", ["bytes", "MAX_KEYS", "MAX_SPAN"])
def test_rounds_merge_up_to_the_limit(limit: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Three messages of 117 bytes fit, and a fourth does not."""
    if limit != "bytes":
        monkeypatch.setattr(f"palm.core.reduction.fold_rounds.{limit}", 3)
    messages = [(sequence, {b"%d" % sequence: bytes(100)}) for sequence in range(7)]
    rounds = tree_fold(messages, 351 if limit == "bytes" else 1 << 20)
    assert rounds.rows() == []
    assert [run.count for run in rounds.partials] == [3, 3, 1]


def test_list_that_fails_to_fold_does_not_affect_others() -> None:
    lists = ListFolds({"good": [b"%d" % number for number in range(2_000)], "bad": [b"x", b"!"], "one": [b"!"]})
    rounds = 0
    while rows := lists.rows():
        lists.record_results(called(rows))
        rounds += 1
    assert lists.values == {"good": b"".join(b"%d" % number for number in range(2_000)), "one": b"!"}
    assert list(lists.failed) == ["bad"] and rounds == 3
