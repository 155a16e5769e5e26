"""Checks for multiple results, branches, joins and reductions.

They need a cluster with two instances each of `work`, `split`, `butterfly`, `parts` and `folded`, and one each of
`skipping`, `showing`, `hanging`, `zipped`, `ended`, `ordered` and `tens`.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from palm import Client, HandlerFailed, MessageFailed
from palm.core.server.spread import CHUNK_RESULTS
from palm.errors import BadRequest

Check = Callable[[Client], None]
NUMBERS = [b"%d" % number for number in range(30)]


def multiple_results_arrive_in_path_order(client: Client) -> None:
    """The results come from a sync or async generator and pass through another stage."""
    for function in ("count", "count_async"):
        job = client.job(NUMBERS[:12], [f"work.{function}", "work.tag"], ordered=True)
        expected = [b"%d.%dt" % (number, index) for number in range(12) for index in range(number)]
        assert list(client.submit()) == expected
        assert tuple(job.ledger) == (12, 12, 0, 0, 0, 0)


def unordered_results_are_complete(client: Client) -> None:
    """Nested fan-out produces many times more results than the window holds."""
    route = ["work.count", "work.odd", "split.copy", [["work.tag"], ["work.tag"]]]
    job = client.job(NUMBERS[:10] * 3, route, window=16)
    odd = [b"%d.%dt" % (number, index) for number in range(10) for index in range(number) if index % 2]
    assert sorted(client.submit()) == sorted(odd * 6)
    assert tuple(job.ledger) == (30, 30, 0, 0, 0, 0)


def message_can_end_without_a_result(client: Client) -> None:
    """A message counts as delivered if a function returns None, a generator yields nothing, or a sink consumes it."""
    for route in (["work.none"], ["work.none", "work.tag"], ["work.tag", "ended.end"]):
        for ordered in (False, True):
            job = client.job(NUMBERS, route, ordered=ordered)
            assert list(client.submit()) == []
            assert tuple(job.ledger) == (30, 30, 0, 0, 0, 0)
    assert list(client.map([b"0", b"1"], "work.count", ordered=True)) == [b"1.0"]


def failed_part_fails_its_message(client: Client) -> None:
    """The message fails with that part's error once all its parts have ended. Other messages are delivered."""
    job = client.job([b"2", b"3", b"1"], ["work.count", "work.fails_on_two"], ordered=True, errors="yield")
    results = list(client.submit())
    assert results[:2] == [b"2.0", b"2.1"] and results[3:] == [b"1.0"]
    assert isinstance(results[2], HandlerFailed) and results[2].text == "two"
    assert tuple(job.ledger) == (3, 2, 1, 0, 0, 0)


def generator_exception_fails_its_message(client: Client) -> None:
    """Results yielded before the exception are not delivered."""
    with pytest.raises(HandlerFailed, match="in the middle"):
        client.call("work.breaks", b"x")


def call_requires_exactly_one_result(client: Client) -> None:
    """The error gives the number of results. If the function returned a list, it suggests yielding."""
    assert client.call("work.count", b"1") == b"1.0"
    with pytest.raises(MessageFailed, match="3 results"):
        client.call("work.count", b"3")
    with pytest.raises(MessageFailed, match="0 results .*return None"):
        client.call("work.none", b"3")
    with pytest.raises(HandlerFailed, match="returned list.*yield each"):
        client.call("work.listed", b"3")


def branches_get_copies_and_are_zipped(client: Client) -> None:
    """The sink is called once per message with the parts in branch order, and None for a part that was filtered out."""
    route = ["split.copy", [["work.tag"], ["work.odd", "work.count"]], "zipped.all"]
    expected = [b"1t|1.0", b"2t|-", b"3t|3.0|3.1|3.2"]
    assert list(client.map([b"1", b"2", b"3"], route, ordered=True)) == expected


def named_outputs_choose_their_branch(client: Client) -> None:
    """Names refer to the route's mapping, and an unknown name fails the message."""
    route = ["split.sort", {"odd": ["work.tag"], "even": ["work.count"]}]
    assert list(client.map([b"1", b"2", b"3"], route, ordered=True)) == [b"1t", b"2.0", b"2.1", b"3t"]
    with pytest.raises(HandlerFailed, match="named the output 'nowhere'; the route has 'odd', 'even'"):
        client.call(["split.wrong", {"odd": ["work.tag"], "even": ["work.count"]}], b"1")


def ordered_sink_sees_messages_in_order(client: Client) -> None:
    """The two instances of the previous stage overtake each other."""
    job = client.job(NUMBERS * 2, ["work.tag", "split.copy", [["work.tag"], ["work.odd"]], "ordered.each"])
    assert len(list(client.submit())) == 60
    assert tuple(job.ledger) == (60, 60, 0, 0, 0, 0)


def ordered_sink_runs_coroutines_sequentially(client: Client) -> None:
    """Other servers run coroutines concurrently, so theirs can finish in any order."""
    job = client.job(NUMBERS * 2, ["work.tag", "ordered.each_async"])
    assert len(list(client.submit())) == 60
    assert tuple(job.ledger) == (60, 60, 0, 0, 0, 0)


def invalid_route_is_rejected_before_sending(client: Client) -> None:
    """Routes are invalid if branches follow a non-source, never join, contain an ordered sink, or differ from the
    declared outputs.
    """
    for route, text in (
        (
            ["work.tag", [["work.tag"], ["work.odd"]]],
            "branches cannot start after work.tag, which is a RegisteredServer",
        ),
        (["split.copy", [["work.tag"], ["work.odd"]], "work.tag"], "branches cannot join at work.tag"),
        (["split.copy", [["work.tag"], ["ordered.each", "work.tag"]]], "ordered.each joins in order, but is inside a"),
        (
            ["split.sort", {"odd": ["work.tag"], "evn": ["work.tag"]}],
            "the route has a branch 'evn' .did you mean 'even'",
        ),
        (["split.sort", {"odd": ["work.tag"], "x": ["work.tag"]}], "split.sort names its outputs odd, even"),
    ):
        job = client.job(NUMBERS, route)
        with pytest.raises(BadRequest, match=text):
            list(client.submit())
        assert job.ledger.sent == 0


def handler_can_inspect_its_message(client: Client) -> None:
    """Plain functions and coroutines see the index, part, stage, attempt, deadline and client."""
    for function in ("describe", "describe_async"):
        assert list(client.map([b"x", b"y"], f"work.{function}", ordered=True)) == [
            b"0 () 0 1 True True",
            b"1 () 0 1 True True",
        ]
        job = client.job([b"2"], ["work.count", f"work.{function}"], ordered=True, deadline=60)
        assert list(client.submit(job)) == [b"0 (0,) 1 1 False True", b"0 (1,) 1 1 False True"]


def butterfly_workers_can_return_any_number_of_results(client: Client) -> None:
    """Sync and async generators, None and named outputs all work through the leader."""
    expected = [b"%d.%dt" % (number, index) for number in range(12) for index in range(number)]
    for function in ("count", "count_async"):
        job = client.job(NUMBERS[:12], [f"butterfly.{function}", "work.tag"], ordered=True)
        assert list(client.submit()) == expected
        assert tuple(job.ledger) == (12, 12, 0, 0, 0, 0)
    assert list(client.map(NUMBERS[:4], ["butterfly.odd", "butterfly.count"], ordered=True)) == [
        b"1.0",
        b"3.0",
        b"3.1",
        b"3.2",
    ]
    route = ["butterfly.sort", {"odd": ["work.tag"], "even": ["butterfly.count"]}]
    assert list(client.map([b"1", b"2", b"3"], route, ordered=True)) == [b"1t", b"2.0", b"2.1", b"3t"]


def message_is_scattered_and_gathered_in_order(client: Client) -> None:
    """Parts run on any worker, and `gather` can produce one result, several or none."""
    messages = [b" ".join(b"%d" % part for part in range(number + 1)) for number in range(20)]
    job = client.job(messages, ["work.tag", "parts.tag", "work.tag"], ordered=True)
    assert list(client.submit()) == [b"t ".join((payload + b"t").split()) + b"tt" for payload in messages]
    assert tuple(job.ledger) == (20, 20, 0, 0, 0, 0)
    results = list(client.map([b"many a b", b"c d", b"many e"], "parts.tag", ordered=True))
    assert results == [b"at", b"bt", b"ct dt", b"et"]
    assert list(client.map([b"2", b"3 4 5"], "parts.odd", ordered=True)) == [b"3 - 5"]


def message_can_have_thousands_of_results_or_parts(client: Client) -> None:
    """There are more than one step can forward. All arrive in order while other messages are processed."""
    count = CHUNK_RESULTS + 50
    many = b"%d" % count
    expected = [b"%s.%d" % (many, index) for index in range(count)]
    assert list(client.map([many, b"1"], "work.count", ordered=True)) == [*expected, b"1.0"]
    words = b" ".join(b"%d" % index for index in range(count))
    assert client.call("parts.tag", words) == b" ".join(b"%dt" % index for index in range(count))


def nested_parts_are_gathered_separately(client: Client) -> None:
    """This also covers the index seen by a single part, and branches after `gather`."""
    job = client.job([b"2", b"3"], ["work.count", "parts.where"], ordered=True)
    assert list(client.submit(job)) == [b"0"] * 5
    assert list(client.map([b"a b c"], "parts.where")) == [b"0 1 2"]
    assert sorted(client.map([b"a b"], ["parts.tag", [["work.tag"], ["work.none"]]])) == [b"at btt"]


def failed_part_follows_the_server_policy(client: Client) -> None:
    """A failed part fails the message (naming its index), is skipped, or is passed to `gather` as an error."""
    job = client.job([b"1 x 3", b"5"], "parts.odd", ordered=True, errors="yield")
    failed, delivered = list(client.submit(job))
    assert isinstance(failed, HandlerFailed) and failed.kind == "ValueError" and failed.text.startswith("part 1 of 3: ")
    assert (failed.function, delivered) == ("odd", b"5")
    assert list(client.map([b"1 x 3", b"2 x"], "skipping.odd", ordered=True)) == [b"1 3"]
    assert list(client.map([b"1 x 2", b"x"], "showing.odd", ordered=True)) == [b"1 <1 ValueError> -", b"<0 ValueError>"]
    with pytest.raises(HandlerFailed, match="part 0 of 2: "):
        client.call("skipping.odd", b"x y")


def hanging_parts_cost_only_their_timeout(client: Client) -> None:
    """`gather` proceeds without them, and they do not block other parts even if they outnumber the concurrency
    limit.
    """
    job = client.job([b"x hang"] * 30, "hanging.hang", window=30)
    assert set(client.submit(job)) <= {b"x <1 PartTimedOut>", b"<0 PartTimedOut> <1 PartTimedOut>"}
    assert tuple(job.ledger) == (30, 30, 0, 0, 0, 0)
    assert client.call("hanging.hang", b"a b") == b"a b"


def error_in_scatter_or_gather_fails_its_message(client: Client) -> None:
    """The error names the method, and other messages are delivered."""
    messages = [b"ok", b"raise", b"", b"boom!", b"ok"]
    ok, raised, none, gather, other = client.map(messages, "parts.tag", ordered=True, errors="yield")
    assert (ok, other) == (b"okt", b"okt")
    assert (raised.function, raised.kind, raised.text) == ("scatter", "ValueError", "in scatter")
    assert none.function == "scatter" and "returned no parts for message 2 of job" in none.text
    assert (gather.function, gather.kind, gather.text) == ("gather", "ValueError", "in gather")
    with pytest.raises(HandlerFailed, match="part 0 of 1: .*gave 2 results for one part"):
        client.call("parts.many", b"x")


def reduction_equals_the_serial_fold(client: Client) -> None:
    """A job yields one result over all its messages in order, and an empty job yields none."""
    job = client.job(NUMBERS * 4, ["work.tag", "folded.join"], window=32)
    assert list(client.submit()) == [b"".join(number + b"t" for number in NUMBERS * 4)]
    assert tuple(job.ledger) == (120, 120, 0, 0, 0, 0) and job.emitted == 1
    assert list(client.map([], "folded.join")) == []
    assert list(client.map([b"alone"], "folded.join")) == [b"alone"]


def reduction_has_one_result_per_key(client: Client) -> None:
    """Keys are ordered by first appearance, and the parts of one message can have different keys."""
    payloads = [b"%s=%d" % (b"cab"[n % 3 : n % 3 + 1], n) for n in range(90)]
    sums = [b"c=1305", b"a=1335", b"b=1365"]
    assert list(client.map(payloads, "folded.add", ordered=True)) == sums
    route = ["split.copy", [["work.tag"], ["work.tag"]], "zipped.all", "folded.join"]
    assert list(client.map([b"0", b"1"], route)) == [b"0t|0t1t|1t"]
    assert list(client.map([b"0", b"1", b"2"], [*route[:2], "folded.join"])) == [b"0t0t1t1t2t2t"]
    assert list(client.map([b"2", b"0", b"3"], ["work.count", "folded.join"])) == [b"2.02.13.03.13.2"]


def numeric_reduction_sums_its_messages(client: Client) -> None:
    """Type hints choose the codec, and a payload that is not a number fails alone."""
    assert list(client.map(NUMBERS * 20, "folded.total")) == [b"8700"]
    results = list(client.map([b"1", b"x", b"2"], "folded.total", errors="yield"))
    [error] = [result for result in results if not isinstance(result, bytes)]
    assert "function 'total' of server 'folded' cannot read its payload as int" in str(error)


def reduction_can_emit_every_n_messages(client: Client) -> None:
    """The results go to the next stage as messages, and can be reduced again."""
    job = client.job(NUMBERS + NUMBERS[:5], ["tens.join", "work.tag"], ordered=True)
    tens = [b"".join(NUMBERS[at : at + 10]) for at in (0, 10, 20)] + [b"01234"]
    assert list(client.submit()) == [ten + b"t" for ten in tens]
    assert tuple(job.ledger) == (35, 35, 0, 0, 0, 0)
    job = client.job(NUMBERS, ["tens.join", "work.tag", "folded.join", "work.tag"])
    assert list(client.submit()) == [b"".join(ten + b"t" for ten in tens[:3]) + b"t"]
    assert tuple(job.ledger) == (30, 30, 0, 0, 0, 0) and job.emitted == 4


def message_that_cannot_be_reduced_fails_alone(client: Client) -> None:
    """A message without a key fails. If the function raises, the key's result fails."""
    job = client.job([b"a", b"?", b"b"], ["folded.join"], errors="yield")
    first, second = sorted(client.submit(), key=lambda result: isinstance(result, bytes))
    assert isinstance(first, HandlerFailed) and (first.sequence, first.function) == (1, "key")
    assert "function 'key' of server 'folded' returned int, but bytes or str are needed" in str(first)
    assert second == b"ab" and tuple(job.ledger) == (3, 2, 1, 0, 0, 0)
    for bad, kind in ((b"x", "ValueError"), (b"y", "TypeError")):
        job = client.job([b"a", bad, b"k=a", b"k=b"], ["folded.picky"], errors="yield")
        results = list(client.submit())
        [error] = [error for error in results if isinstance(error, HandlerFailed)]
        assert error.kind == kind and error.sequence is None and "key b''" in str(error), error
        assert [result for result in results if result is not error] == [b"k=ak=b"]
        assert tuple(job.ledger) == (4, 3, 1, 0, 0, 0)


def result_that_fails_after_a_reduction_counts_as_a_failure(client: Client) -> None:
    """One message counts as failed for each such result, and the other results are delivered."""
    job = client.job(NUMBERS, ["tens.join", "work.fails_on_two"], errors="yield")
    assert len(list(client.submit())) == 3 and tuple(job.ledger) == (30, 30, 0, 0, 0, 0)
    job = client.job([b"a.2"], ["folded.join", "work.fails_on_two"], errors="yield")
    [error] = client.submit()
    assert isinstance(error, HandlerFailed) and error.text == "two (the result of a reduction for key b'')"
    assert error.function == "fails_on_two" and tuple(job.ledger) == (1, 0, 1, 0, 0, 0)


def misplaced_reduction_is_rejected(client: Client) -> None:
    """Reductions are not allowed in a branch, an at-most-once job or a single call."""
    for job, text in (
        (client.job(NUMBERS, ["split.copy", [["folded.join"], ["work.tag"]]]), "is inside a branch"),
        (client.job(NUMBERS, ["folded.join"], at_most_once=True), "remove at_most_once"),
    ):
        with pytest.raises(BadRequest, match=text):
            list(client.submit(job))
    with pytest.raises(BadRequest, match="use map or a job"):
        client.call("folded.join", b"x")


def servers_of_every_kind_have_a_store_and_answer_pings(client: Client) -> None:
    for server in ("work", "split", "butterfly", "parts", "folded", "zipped", "ended", "ordered"):
        client.store(server).set(server.encode(), "kind")
        assert client.store(server).get("kind") == server.encode()
        assert client.call(f"{server}._ping", b"x") == b"x"


CHECKS: list[Check] = [
    multiple_results_arrive_in_path_order,
    unordered_results_are_complete,
    message_can_end_without_a_result,
    failed_part_fails_its_message,
    generator_exception_fails_its_message,
    call_requires_exactly_one_result,
    branches_get_copies_and_are_zipped,
    named_outputs_choose_their_branch,
    ordered_sink_sees_messages_in_order,
    ordered_sink_runs_coroutines_sequentially,
    invalid_route_is_rejected_before_sending,
    handler_can_inspect_its_message,
    reduction_equals_the_serial_fold,
    reduction_has_one_result_per_key,
    numeric_reduction_sums_its_messages,
    reduction_can_emit_every_n_messages,
    message_that_cannot_be_reduced_fails_alone,
    result_that_fails_after_a_reduction_counts_as_a_failure,
    misplaced_reduction_is_rejected,
    butterfly_workers_can_return_any_number_of_results,
    message_is_scattered_and_gathered_in_order,
    message_can_have_thousands_of_results_or_parts,
    nested_parts_are_gathered_separately,
    failed_part_follows_the_server_policy,
    hanging_parts_cost_only_their_timeout,
    error_in_scatter_or_gather_fails_its_message,
    servers_of_every_kind_have_a_store_and_answer_pings,
]
