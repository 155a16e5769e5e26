"""Checks for function features. They need a cluster with one instance each of `front`, `options` and `hooked`, and two
of `back`.
"""

from __future__ import annotations

import json
import pickle
from collections.abc import Callable
from textwrap import indent

import pytest

from palm import Client, DeadlineExpired, HandlerFailed, MessageFailed, NoSuchFunction
from palm.wire import palm_pb2

Check = Callable[[Client], None]
TRACE = bytes(range(16))


def handler_can_call_other_servers(client: Client) -> None:
    """Plain functions and coroutines can make one or many calls along a route."""
    assert client.call("front.ask", b"x") == b"front(back(x))"
    assert client.call("front.aask", b"x") == b"front(back(x))"
    assert client.call("front.ask_along", b"x") == b"back(back(x))"
    assert client.call("front.gather", b"x") == b"x0x1x2x3x4"
    job = client.job([b"%d" % number for number in range(60)], ["front.ask", "back.answer"], ordered=True)
    assert list(client.submit()) == [b"back(front(back(%d)))" % number for number in range(60)]
    assert tuple(job.ledger) == (60, 60, 0, 0, 0, 0)
    assert sorted(client.map([b"a"] * 30, "front.aask")) == [b"front(back(a))"] * 30


def nested_call_error_is_raised_in_the_handler(client: Client) -> None:
    """The error names the failing stage and its source location, or the server that does not exist."""
    with pytest.raises(HandlerFailed, match="front.ask_what_fails raised HandlerFailed: back.fails raised ValueError"):
        client.call("front.ask_what_fails", b"x")
    with pytest.raises(HandlerFailed, match="NoSuchServer: no live instance of server 'nobody'"):
        client.call("front.ask_nobody", b"x")


def self_call_deadlock_is_explained(client: Client) -> None:
    """The error names the stage and the function that keeps it busy, and the server then recovers."""
    logged = "WaitTimeout: no answer from front.echo within 1 s: .*busy in ask_itself"
    with pytest.raises(HandlerFailed, match=logged):
        client.call("front.ask_itself", b"x")
    assert client.call("front.ask", b"x") == b"front(back(x))"


def blocking_call_in_a_coroutine_is_rejected(client: Client) -> None:
    """The call would block all other coroutines, so the error suggests `acall`."""
    with pytest.raises(HandlerFailed, match="use `await self.acall"):
        client.call("front.block", b"x")


def nested_call_inherits_deadline_and_trace(client: Client) -> None:
    for function in ("what_arrives", "awhat_arrives"):
        left, trace = client.call(f"front.{function}", b"x", deadline=20, trace=TRACE).split()
        assert 15 <= int(left) <= 20 and trace == TRACE.hex().encode()
        [result] = client.submit(client.job([b"x"], f"front.{function}", trace=TRACE))
        left, trace = result.split()
        assert int(left) >= 55 and trace == TRACE.hex().encode(), "the default timeout of a call is a minute"


def nested_call_ends_at_the_deadline_of_the_current_message(client: Client) -> None:
    """Both calls expire together, so on a busy machine the caller may see the inner failure first."""
    job = client.job([b"x"], "front.ask_slow", deadline=1, errors="yield")
    [error] = list(client.submit(job))
    assert isinstance(error, DeadlineExpired | HandlerFailed)
    assert "front.ask_slow" in str(error) and "its deadline passed" in str(error)
    with pytest.raises((DeadlineExpired, HandlerFailed), match="its deadline passed"):
        client.call("front.ask_slow", b"x", deadline=1)


def marks_do_not_affect_results(client: Client) -> None:
    """Marks are log lines on every host, and also events in the simulator."""
    assert client.call("front.marked", b"x") == b"x"


def errors_are_retried_as_configured(client: Client) -> None:
    """Only the listed exceptions are retried, with pauses. The final error gives the number of attempts."""
    assert client.call("options.third_time", b"x") == b"x at try 3"
    assert client.call("options.bare", b"x") == b"x"
    with pytest.raises(HandlerFailed, match=r"ConnectionError: never \(3 tries\)"):
        client.call("options.never", b"x")
    with pytest.raises(HandlerFailed, match=r"ValueError: another \(.+, line \d+; inst"):
        client.call("options.another", b"x")
    job = client.job([b"%d" % number for number in range(20)], "options.third_time", ordered=True)
    assert list(client.submit()) == [b"%d at try 3" % number for number in range(20)]
    assert tuple(job.ledger) == (20, 20, 0, 0, 0, 0)


def call_fails_after_its_timeout(client: Client) -> None:
    """A coroutine is cancelled, and a plain function's late result is dropped. Both keep serving."""
    for function in ("slow", "slow_plain"):
        assert client.call(f"options.{function}", b"0.01") == b"0.01"
        with pytest.raises(HandlerFailed, match="TimeoutError: .*ran longer than its timeout of 0.3 s"):
            client.call(f"options.{function}", b"0.8")
        assert client.call(f"options.{function}", b"0.01") == b"0.01"


def concurrency_is_bounded(client: Client) -> None:
    """The limit applies to coroutines, and to the threads of plain functions."""
    assert max(client.map([b"x"] * 40, "options.three")) == b"3"
    assert sorted(client.map([b"%d" % number for number in range(8)], "options.threads")) == [
        b"%d" % number for number in range(8)
    ]


def batches_contain_the_ready_messages(client: Client) -> None:
    """A batch never exceeds its maximum size, and each result goes to the right message."""
    results = list(client.map([b"%d" % number for number in range(40)], "options.together", ordered=True))
    assert [int(result.split()[0]) for result in results] == list(range(40))
    assert 1 < max(int(result.split()[2]) for result in results) <= 8


def batch_results_are_assigned_per_message(client: Client) -> None:
    """Each message can get one result, none, several or an error. An exception or a wrong result count fails the whole
    batch.
    """
    job = client.job([b"a", b"error", b"none", b"two"], "options.mixed", ordered=True, errors="yield")
    first, error, *rest = list(client.submit(job))
    assert [first, *rest] == [b"a", b"1", b"2"] and isinstance(error, HandlerFailed) and error.text == "bad"
    with pytest.raises(HandlerFailed, match="returned 0 results for a batch of 1, but must return a list"):
        client.call("options.too_few", b"x")
    with pytest.raises(HandlerFailed, match="all of them"):
        client.call("options.raises", b"x")


def message_that_fails_a_batch_fails_alone_on_retry(client: Client) -> None:
    """The other messages of the batch get their results."""
    job = client.job([b"%d" % (number % 10) for number in range(20)], "options.picky", errors="skip")
    assert len(list(client.submit(job))) == 18
    assert (job.ledger.delivered, job.ledger.failed) == (18, 2)


def function_can_be_at_most_once(client: Client) -> None:
    """Without faults the function behaves like any other, and the registry records the option."""
    assert client.call("options.once", b"x") == b"x"
    [options] = [instance for instance in client.instances() if instance.server == "options"]
    assert options.once == ("once",)


def server_class_can_raise_the_payload_limit(client: Client) -> None:
    """Results can then exceed the default of 32 MiB. The error for a larger result says how to raise the limit."""
    assert client.call("options.zeros", b"%d" % (33 << 20)) == bytes(33 << 20)
    with pytest.raises(HandlerFailed, match="over the limit of 41943040 .*s max_payload_bytes = ..., up to 6606"):
        client.call("options.zeros", b"%d" % (41 << 20))


def type_hints_choose_the_codec(client: Client) -> None:
    """Text, JSON and protobuf are supported. None and generators behave as they do without hints."""
    assert client.call("options.shout", "grün".encode()) == "GRÜN".encode()
    assert client.call("options.total", b"[1, 2, 3]") == b"6"
    assert client.call("options.bill", b'{"item": "rope", "count": 2}') == b'{"rope":6}'
    for function in ("letters", "aletters"):
        assert list(client.map([b"abc"], f"options.{function}", ordered=True)) == [b"a", b"b", b"c"]
    assert list(client.map([b"no", b"yes!"], "options.maybe")) == [b"yes!"]
    wired = palm_pb2.Failure(text="loud")
    assert palm_pb2.Failure.FromString(client.call("options.wired", wired.SerializeToString())).text == "LOUD"
    assert pickle.loads(client.call("options.pickled", pickle.dumps({1, 2}))) == ({1, 2}, "set")
    assert list(client.map([b"[1,2]", b"[]", b"[5]"], "options.totals", ordered=True)) == [b"3", b"0", b"5"]


def callers_can_use_typed_values(client: Client) -> None:
    """An argument is encoded by its own type, and a result is decoded as the requested type."""
    assert client.call("options.total", [1, 2, 3], returns=int) == 6
    assert client.call("options.wired", palm_pb2.Failure(text="loud"), returns=palm_pb2.Failure).text == "LOUD"
    assert list(client.map(["abc"], "options.letters", returns=str, ordered=True)) == ["a", "b", "c"]


def undecodable_payload_fails_with_details(client: Client) -> None:
    """The error names the function, type and position. Nothing crashes, and the rest of a batch is unaffected."""
    for function, payload, logged in (
        ("total", b'[1, "2"]', r"'total' of server 'options' cannot read its payload as list\[int\]: .*\$\[1\]"),
        ("total", b"[1, 2", r"'total' .*list\[int\]: Input data was truncated"),
        ("bill", b'{"count": 2}', r"'bill' .* as Order: .*missing required field `item`"),
        ("shout", b"ab\xff", r"'shout' .* as str: byte 2 is not UTF-8"),
        ("wired", b"\xff", r"'wired' .* as Failure: the payload is not valid protobuf"),
        ("pickled", b"x", r"'pickled' .* as pickle: "),
    ):
        with pytest.raises(MessageFailed, match=logged):
            client.call(f"options.{function}", payload)
    with pytest.raises(HandlerFailed, match="'lies' .*returned a value that is not str: expected str, got int"):
        client.call("options.lies", b"x")
    job = client.job([b"[1]", b"oops", b"[2]"], "options.totals", ordered=True, errors="yield")
    results = list(client.submit(job))
    assert results[::2] == [b"1", b"2"] and isinstance(results[1], MessageFailed)


def on_start_runs_before_any_message(client: Client) -> None:
    assert client.call("hooked.steps_so_far", b"") == b"started"


def on_term_runs_on_one_instance(client: Client) -> None:
    """This also holds for a server that does not distribute work."""
    store = client.store("back")
    for _ in range(1000):
        if store.get("terms") is not None:
            break
    assert store.get("terms") == b"led "


def finished_results_do_not_wait_for_later_messages(client: Client) -> None:
    """The quick messages of a batch reach the caller while a slow one after them is still running."""
    for payloads in ([b"0", b"0", b"0", b"3"], [b"0", b"0.1", b"0", b"3"]):
        results = client.submit(client.job(payloads, "hooked.naps"))
        assert [next(results) for _ in range(3)] == payloads[:3]
        assert json.loads(client.call("hooked._stats", b""))["busy_in"] == "naps"
        assert list(results) == [b"3"]


def built_in_functions_answer_while_user_code_is_busy(client: Client) -> None:
    """The built-in functions also report which user function is running."""
    results = client.submit(client.job([b"1.5"], "hooked.naps"))
    for _ in range(1000):
        stats = json.loads(client.call("hooked._stats", b""))
        if stats["functions"]["naps"]["in_flight"]:
            break
    assert stats["functions"]["naps"]["in_flight"] == stats["in_flight"] - 1 == 1 and stats["busy_in"] == "naps"
    assert client.call("hooked._ping", b"are you there") == b"are you there"
    assert list(results) == [b"1.5"]


def stats_report_each_function(client: Client) -> None:
    """The stats contain counts, failures, quantiles and the instance's identity."""
    for _ in range(3):
        with pytest.raises(HandlerFailed):
            client.call("hooked.fails", b"x")
    assert list(client.map([b"0.01"] * 20, "hooked.naps")) == [b"0.01"] * 20
    stats = json.loads(client.call("hooked._stats", b""))
    fails, naps = stats["functions"]["fails"], stats["functions"]["naps"]
    assert fails["count"] == fails["failed"] >= 3 and naps["failed"] == 0 and naps["count"] >= 20
    assert 10 <= naps["latency_ms"]["p50"] <= naps["latency_ms"]["p99"] <= 1.125 * naps["latency_ms"]["max"]
    identity = json.loads(client.call("hooked._ping", b""))
    [hooked] = [instance for instance in client.instances() if instance.server == "hooked"]
    assert identity["instance"] == stats["instance"] == hooked.peer and "_stats" not in hooked.functions


def log_can_be_queried(client: Client) -> None:
    """Queries filter by level, text and trace, and each line names its message."""
    list(client.submit(client.job([b"one", b"two"], "hooked.says", ordered=True, trace=TRACE)))
    client.call("hooked.asays", b"three")

    def lines(**query: object) -> list[dict[str, object]]:
        found: list[dict[str, object]] = json.loads(client.call("hooked._log_query", json.dumps(query).encode()))
        return found

    logged = lines(trace=TRACE.hex())[-2:]
    assert [(line["sequence"], line["level"], line["trace"]) for line in logged] == [
        (0, "WARNING", TRACE.hex()),
        (1, "WARNING", TRACE.hex()),
    ]
    text = str(logged[0]["text"])
    assert text.endswith(f":0 {TRACE.hex()}] it says one") and str(logged[0]["job"]) in text
    assert [line["level"] for line in lines(level="error", text="three")][-1:] == ["ERROR"]
    assert len(lines(last=1)) == 1 and lines(last=0) == [] == lines(text="never said")
    for query, error in (
        (b"[]", "not a JSON object"),
        (b"{", "not valid JSON"),
        (b'{"lines": 1}', "no key 'lines'"),
        (b'{"last": -1}', "last is -1"),
        (b'{"last": "5"}', "last is '5'; expected int"),
    ):
        with pytest.raises(MessageFailed, match=f"_log_query.*{error}"):
            client.call("hooked._log_query", query)
    with pytest.raises(MessageFailed, match="level is 'loud'"):
        lines(level="loud")


def function_exception_is_logged_by_the_server(client: Client) -> None:
    """The log has the traceback and trace id, and the caller's error names the user's file and line."""
    with pytest.raises(HandlerFailed, match=r"once \(.*functions\.py, line \d+; instance") as caught:
        client.call("hooked.stumbles", b"x", trace=TRACE)
    query = {"level": "ERROR", "text": "hooked.stumbles raised ValueError at message 0 of job ", "last": 1}
    [line] = json.loads(client.call("hooked._log_query", json.dumps(query).encode()))
    assert indent(caught.value.remote_traceback.rstrip(), "  ") in line["text"] and line["trace"] == TRACE.hex()


def underscore_names_are_reserved(client: Client) -> None:
    """Only built-in functions can have such names, and they can appear anywhere on a route."""
    with pytest.raises(NoSuchFunction, match="no function '_secret'"):
        client.call("hooked._secret", b"x")
    assert client.call(["hooked._ping", "back.answer", "hooked._ping"], b"x") == b"back(x)"


CHECKS: list[Check] = [
    handler_can_call_other_servers,
    nested_call_error_is_raised_in_the_handler,
    self_call_deadlock_is_explained,
    blocking_call_in_a_coroutine_is_rejected,
    nested_call_inherits_deadline_and_trace,
    nested_call_ends_at_the_deadline_of_the_current_message,
    marks_do_not_affect_results,
    errors_are_retried_as_configured,
    call_fails_after_its_timeout,
    concurrency_is_bounded,
    batches_contain_the_ready_messages,
    batch_results_are_assigned_per_message,
    message_that_fails_a_batch_fails_alone_on_retry,
    function_can_be_at_most_once,
    server_class_can_raise_the_payload_limit,
    type_hints_choose_the_codec,
    callers_can_use_typed_values,
    undecodable_payload_fails_with_details,
    on_start_runs_before_any_message,
    on_term_runs_on_one_instance,
    finished_results_do_not_wait_for_later_messages,
    built_in_functions_answer_while_user_code_is_busy,
    stats_report_each_function,
    log_can_be_queried,
    function_exception_is_logged_by_the_server,
    underscore_names_are_reserved,
]
