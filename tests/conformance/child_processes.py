"""Checks for functions with `process=True`. They need a cluster with one `offloaded` instance and two of `parallel`."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator

import pytest

from palm import Client, DeadLettered, DeadlineExpired, FateUnknown, HandlerFailed

Check = Callable[[Client], None]


def function_runs_in_a_child_with_its_own_server_object(client: Client) -> None:
    """Parent and child keep separate state, and `on_start` runs in both."""
    in_parent = [client.call("offloaded.in_parent", b"x").split() for _ in range(2)]
    in_child = [client.call("offloaded.in_child", b"x").split() for _ in range(3)]
    assert in_parent[0][0] != in_child[0][0] == in_child[2][0]
    assert int(in_child[2][1]) == int(in_child[0][1]) + 2 and in_child[0][2] == b"started"


def child_results_and_errors_match_ordinary_functions(client: Client) -> None:
    """Generators, type hints, batches and retries all work, and tracebacks point to the user's code."""
    assert list(client.map([b"ab", b"", b"c"], "offloaded.each", ordered=True)) == [b"a", b"b", b"c"]
    assert client.call("offloaded.typed", b"[1, 2, 3]") == b"6"
    assert max(client.map([b"x"] * 40, "offloaded.batched")) == b"4"
    job = client.job([b"%d" % (number % 10) for number in range(20)], "offloaded.divide", errors="skip")
    assert len(list(client.submit(job))) == 18, "only the bad messages of a batch may fail on retry"
    assert client.call("offloaded.succeeds_on_third_try", b"x") == b"at try 3"
    with pytest.raises(HandlerFailed, match=r"not yet \(3 tries\)"):
        client.call("offloaded.succeeds_on_third_try", b"never")
    with pytest.raises(HandlerFailed, match="offloaded.raises raised ValueError: as asked") as caught:
        client.call("offloaded.raises", b"x")
    trace = caught.value.remote_traceback.splitlines()
    assert trace[0].startswith("Traceback") and "in raises" in trace[1] and "ValueError: as asked" in trace[-1]


def child_log_lines_reach_the_instance_log(client: Client) -> None:
    """Each line names the message that it was logged for."""
    assert list(client.map([b"one", b"two"], "offloaded.logs", ordered=True)) == [b"0 1", b"1 1"]
    lines = json.loads(client.call("offloaded._log_query", b'{"text": "it says"}'))
    assert [(line["level"], line["sequence"], line["text"][-3:]) for line in lines] == [
        ("WARNING", 0, "one"),
        ("WARNING", 1, "two"),
    ]


def child_can_call_servers_and_use_the_store(client: Client) -> None:
    assert (
        client.call("offloaded.calls_and_stores", b"x").split()[0]
        == client.call("offloaded.in_parent", b"x").split()[0]
    )


def child_is_killed_on_timeout(client: Client) -> None:
    """Unlike a plain function, the call does not block later messages."""
    job = client.job([b"0", b"3600", b"0"], "offloaded.overruns", ordered=True, errors="yield")
    first, error, last = list(client.submit(job))
    assert (first, last) == (b"0", b"0")
    assert isinstance(error, HandlerFailed) and "ran longer than its timeout of 0.3 s" in str(error)


def child_is_killed_when_its_job_is_cancelled(client: Client) -> None:
    """The next message does not wait for an hour, as it would behind a plain function."""
    with pytest.raises(DeadlineExpired):
        client.call("offloaded.sleeps", b"3600", deadline=0.5)
    assert client.call("offloaded.sleeps", b"0") == b"0"
    job = client.job([b"0", b"3600"], "offloaded.sleeps")
    assert next(client.submit(job)) == b"0"
    job.cancel()
    assert client.call("offloaded.sleeps", b"0") == b"0"


def concurrency_sets_the_number_of_children(client: Client) -> None:
    """Children start on demand, and starting one takes time."""
    pids: set[bytes] = set()

    def work() -> Iterator[bytes]:
        for _ in range(1000):
            if len(pids) > 1:
                return
            yield b"0.05"

    for pid in client.submit(client.job(work(), "offloaded.naps", window=12)):
        pids.add(pid)
    assert 1 < len(pids) <= 3


def slow_message_does_not_block_quick_ones(client: Client) -> None:
    """Messages handed to the same child as the slow one move to an idle child."""
    quick = [b"quick"] * 300
    assert list(client.map(quick, "offloaded.mostly_quick")) == quick
    results = list(client.map([*quick[:40], b"3", *quick], "offloaded.mostly_quick"))
    assert len(results) == 341 and results[-1] == b"3"


def message_that_kills_its_child_is_dead_lettered(client: Client) -> None:
    """This takes three crashes, which the error lists. The instance and the other messages are unaffected."""
    pid = client.call("offloaded.in_parent", b"x").split()[0]
    for function in ("offloaded.dies", "offloaded.batched", "parallel.dies"):
        payloads = [b"1", b"2", b"die", *[b"3"] * 20]
        job = client.job(payloads, function, ordered=True, errors="yield")
        results = list(client.submit(job))
        dead = results.pop(2)
        assert isinstance(dead, DeadLettered) and "3 child processes died while they had this message" in str(dead)
        assert all(type(result) is bytes for result in results) and len(results) == 22
        assert tuple(job.ledger) == (23, 22, 0, 0, 1, 0)
    assert client.call("offloaded.in_parent", b"x").split()[0] == pid


def at_most_once_message_has_unknown_fate_if_its_child_dies(client: Client) -> None:
    """The job's other messages are delivered."""
    job = client.job([b"1", b"die", b"2"], "offloaded.dies_once", ordered=True, errors="yield")
    first, error, last = list(client.submit(job))
    assert (first, last) == (b"1", b"2") and isinstance(error, FateUnknown)


CHECKS: list[Check] = [
    function_runs_in_a_child_with_its_own_server_object,
    child_results_and_errors_match_ordinary_functions,
    child_log_lines_reach_the_instance_log,
    child_can_call_servers_and_use_the_store,
    child_is_killed_on_timeout,
    child_is_killed_when_its_job_is_cancelled,
    concurrency_sets_the_number_of_children,
    slow_message_does_not_block_quick_ones,
    message_that_kills_its_child_is_dead_lettered,
    at_most_once_message_has_unknown_fate_if_its_child_dies,
]
