"""Checks of the server `odd` that run both in the simulator and on real processes, with `other` as a second server."""

from __future__ import annotations

import json
from contextlib import suppress
from itertools import islice

import pytest

from palm import Client, HandlerFailed, NoSuchServer, WaitTimeout

HEADERS = {"user": "añ\n", "empty": "", "__proto__": "x"}


def atomic_operations_write_only_if_their_condition_holds(client: Client) -> None:
    """An empty value is different from a missing key."""
    assert json.loads(client.call("odd.atomic", "table")) == [True, False, False, False, True, 1, -4]


def keys_and_sessions_expire(client: Client) -> None:
    store = client.store("odd")
    changes = store.watch("ttl", after=store.now(), timeout=60)
    assert client.call("odd.expires", b"x") is None
    removed = {change.key for change in islice(changes, 8) if change.kind != "set"}
    assert removed == {"ttl/put", "ttl/absent", "ttl/counter", "ttl-session/"}


def increments_count_once_when_messages_run_twice(client: Client) -> None:
    """Each message increments twice, fails, and does so again."""
    assert max(client.map(["visits"] * 10, "odd.counts", returns=int)) == 20
    assert client.store("odd").get("visits") == b"20"


def function_sees_its_headers_caller_and_id(client: Client) -> None:
    first, second = map(json.loads, client.map([b"", b""], "odd.identity", ordered=True, headers=HEADERS))
    assert first["headers"] == second["headers"] == HEADERS
    assert first["id"].endswith("/0") and second["id"] == first["id"][:-1] + "1"
    assert json.loads(client.call("odd.identity", b""))["headers"] == {}
    nested = json.loads(client.call("odd.relays", b"", headers=HEADERS))
    assert nested["headers"] == {**HEADERS, "hop": "2"} and nested["caller"] == "odd" != first["caller"]


def results_arrive_while_the_function_runs(client: Client) -> None:
    """The function continues only after the client has seen its first result."""
    results = client.stream("odd.tokens", "continue")
    assert next(results) == b"first"
    client.store("odd").put("continue", b"")
    assert list(results) == [b"second"]

    results = client.stream("odd.tokens", "fail")
    assert next(results) == b"first"
    client.store("odd").put("fail", b"fail")
    with pytest.raises(HandlerFailed, match="no second token"):
        next(results)


def closing_a_stream_closes_its_generator(client: Client) -> None:
    """The generator's cleanup runs, which it would not if the process were killed."""
    store = client.store("odd")
    results = client.stream("odd.endless", "closed")
    next(results)
    results.close()
    for _ in range(200):
        store.put("tick", b"")
        if store.get("closed") is not None:
            return
        with suppress(NoSuchServer, WaitTimeout):  # lets time pass, whether it is real or simulated
            client.call("nobody.waits", b"", timeout=0.05)
    pytest.fail("the generator was not closed")


def concurrent_calls_share_one_process(client: Client) -> None:
    """No call returns before four have started on one object. Each keeps its own message and increment."""
    arrivals, sequences, totals = zip(*map(json.loads, client.map([b""] * 12, "odd.meets", ordered=True)), strict=True)
    assert sorted(arrivals) == sorted(totals) == list(range(1, 13))
    assert sequences == tuple(range(12))


def concurrent_calls_can_hold_a_lock_during_a_request(client: Client) -> None:
    assert sorted(client.map([b""] * 8, "odd.locked", returns=int)) == list(range(1, 9))


def branch_gets_its_results_before_an_error(client: Client) -> None:
    """This check needs the server `fork` too."""
    results = client.stream(["fork.breaks", {"left": ["odd.echo"], "right": ["odd.words"]}], b"two boats")
    assert [next(results), next(results)] == [b"two", b"boats"]
    with pytest.raises(HandlerFailed, match="no more"):
        next(results)


IN_EVERY_LANGUAGE = (
    atomic_operations_write_only_if_their_condition_holds,
    keys_and_sessions_expire,
    increments_count_once_when_messages_run_twice,
    function_sees_its_headers_caller_and_id,
    results_arrive_while_the_function_runs,
    closing_a_stream_closes_its_generator,
)

WITH_CONCURRENT_CALLS = (concurrent_calls_share_one_process, concurrent_calls_can_hold_a_lock_during_a_request)
"""A Python child process makes one call at a time, so these apply only to Java and JavaScript."""
