"""`KeyedServer` in simulated named jobs."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import Iterator
from contextvars import ContextVar

import pytest

import palm
from palm import DeadLettered, HandlerFailed, KeyedServer, MessageFailed, ReduceServer, RegisteredServer, SourceServer
from palm.errors import BadRequest
from palm.named_jobs import runner
from palm.named_jobs.streams import partitions
from palm.named_jobs.streams.partitions import MIN_PARTITIONS, PartitionedSender
from palm.named_jobs.streams.sender import MIN_BATCH
from palm.testing import simulate

BROKEN: set[str] = set()


class Seen(KeyedServer):
    """Collects words by their first letter. Some words are commands."""

    def key(self, word: str) -> str:
        return word[0]

    def update(self, words: list[str] | None, word: str) -> tuple[list[str] | None, str | list[str] | None]:
        words = words or []
        if word.endswith("!"):
            return None, words
        words.append(word)
        if word in BROKEN:
            raise ValueError(f"not {word}")
        if word == "die":
            os._exit(1)
        return words, None if word.endswith("?") else "+".join(words)


class Text(RegisteredServer):
    def split(self, line: str) -> Iterator[str]:
        yield from line.split()

    def upper(self, word: str) -> str:
        if word in BROKEN:
            raise ValueError(f"not {word}")
        return word.upper()


@pytest.fixture(autouse=True)
def repaired() -> Iterator[None]:
    yield
    BROKEN.clear()


@pytest.fixture
def few_partitions(monkeypatch) -> None:
    """Make even a small batch put several events into each request."""
    monkeypatch.setattr(partitions, "MAX_PARTITIONS", 2)
    monkeypatch.setattr(partitions, "MIN_PARTITIONS", 2)


def results(run) -> list[list[str]]:
    return [outcome.results for outcome in run.outcomes()]


def test_update_gives_no_result_one_or_many_and_can_delete_its_state() -> None:
    with simulate(Seen, name="seen", instances=3) as sim:
        run = sim.client().run("words", ["a1", "b1", "a2?", "a3", "a!", "b2", "c!"], "seen.update", returns=str)
        assert results(run) == [["a1"], ["b1"], [], ["a1+a2?+a3"], ["a1", "a2?", "a3"], ["b1+b2"], []]
        assert list(run.stream.states(returns=list[str])) == [("b", ["b1", "b2"])]
        assert run.stream.state("b") == b'["b1","b2"]' and run.stream.state("a") is None
        assert run.ledger.delivered == 7


def test_keys_of_the_next_batch_are_fetched_ahead_and_only_once() -> None:
    calls = []

    class Logged(KeyedServer):
        def key(self, word: str) -> str:
            calls.append(("key", word))
            return word[0]

        def update(self, count: int | None, word: str) -> tuple[int, int]:
            calls.append(("update", word))
            time.sleep(0.001)
            return (count or 0) + 1, (count or 0) + 1

    words = [f"a{n}" for n in range(60)]
    with simulate(Logged, name="logged") as sim:
        run = sim.client().run("words", [*words[:20], "", *words[20:]], "logged.update", returns=int, max_failures=None)
        assert results(run) == [[n] for n in range(1, 21)] + [[]] + [[n] for n in range(21, 61)]
    assert [call for call in calls if call[1] in words and calls.count(call) > 1] == []
    assert calls.index(("key", words[MIN_BATCH])) < calls.index(("update", words[MIN_BATCH - 1]))


def test_fast_function_gets_few_requests_however_slow_the_round_trip(monkeypatch) -> None:
    """More partitions would only add to the time that the client waits."""
    counts, run = [], PartitionedSender._run
    monkeypatch.setattr(PartitionedSender, "_run", lambda self, *call: counts.append(len(call[1])) or run(self, *call))
    with simulate(Seen, name="seen", service_s=0.01) as sim:
        assert (
            sim.client().run("words", [f"{n}" for n in range(600)], "seen.update", max_failures=None).ledger.failed == 0
        )
    assert max(counts[-4:]) <= MIN_PARTITIONS < max(counts[:-4])


def test_commit_waits_until_the_next_batch_has_been_sent(monkeypatch) -> None:
    """A commit while the sender is preparing means that the commit did not wait, or that its wait timed out."""

    class Slow(Seen):
        def key(self, word: str) -> str:
            time.sleep(0.001)
            return word

    commit, was_preparing = runner._commit, []

    def logged_commit(shared, *arguments) -> None:
        was_preparing.append(shared.outcome_queue.is_preparing)
        commit(shared, *arguments)

    monkeypatch.setattr(runner, "_commit", logged_commit)
    with simulate(Slow, name="slow") as sim:
        assert sim.client().run("words", [f"a{n}" for n in range(100)], "slow.update").ledger.delivered == 100
    assert was_preparing and not any(was_preparing)


def test_failing_event_fails_alone_and_leaves_the_state_unchanged() -> None:
    """The function has already modified the state when it raises. An empty word fails in `key`."""
    BROKEN.update(["a0", "a50", "a51", "a99"])
    words = [f"a{n}" for n in range(100)]
    with simulate(Seen, name="seen", instances=2) as sim:
        run = sim.client().run("words", [*words, "", b"\xff"], "seen.update", max_failures=None)
        assert run.stream.state("a", returns=list[str]) == [word for word in words if word not in BROKEN]
        errors = {outcome.sequence: outcome.error for outcome in run.failures()}
    assert [(sequence, error.sequence) for sequence, error in errors.items()] == [
        (n, n) for n in (0, 50, 51, 99, 100, 101)
    ]
    assert isinstance(errors[50], HandlerFailed) and "seen.update raised ValueError: not a50" in str(errors[50])
    assert "in key" in errors[100].remote_traceback and "not UTF-8" in str(errors[101])


@pytest.mark.parametrize("function", ["plain", "coroutine"])
def test_context_variables_end_with_their_event(function) -> None:
    user = ContextVar("user", default=())

    class Users(KeyedServer):
        def key(self, number: int) -> int:
            user.set((*user.get(), number))
            return len(user.get())

        def plain(self, count: int | None, number: int) -> tuple[int, list[int]]:
            user.set((*user.get(), number))
            return (count or 0) + 1, list(user.get())

        async def coroutine(self, count: int | None, number: int) -> tuple[int, list[int]]:
            user.set((*user.get(), number))
            if number % 2:
                await asyncio.sleep(0.001)
            return (count or 0) + 1, list(user.get())

    with simulate(Users, name="users") as sim:
        run = sim.client().run("numbers", range(30), f"users.{function}", returns=int)
        assert results(run) == [[number] for number in range(30)]
        assert dict(run.stream.states(returns=int)) == {1: 30}


@pytest.mark.parametrize(
    ("options", "is_async"),
    [({}, False), ({"retries": 2}, True), ({"timeout": 1}, False), ({"retries": 1, "process": True}, False)],
    ids=str,
)
@pytest.mark.usefixtures("few_partitions")
def test_each_event_runs_as_often_as_a_message_of_its_own_would(options: dict, is_async: bool, caplog) -> None:
    """An event names what the function does on each try. Errors reach the log with their exception."""
    calls, errors = Counter(), {"raise": ValueError, "exit": SystemExit}

    def begin(self, event: str) -> str:
        calls[event, self.message.tries] += 1
        step = event.split()[1 + self.message.tries]
        if step in errors:
            raise errors[step](event)
        return step

    def plain(self, count: int | None, event: str) -> tuple[int, int]:
        time.sleep(1.5 * (begin(self, event) == "hang"))
        return (count or 0) + 1, (count or 0) + 1

    async def awaiting(self, count: int | None, event: str) -> tuple[int, int]:
        await asyncio.sleep(1.5 * (begin(self, event) == "hang"))
        return (count or 0) + 1, (count or 0) + 1

    def key(self, event: str) -> str:
        calls[event, "key"] += 1
        time.sleep(1.5 * (event[0] == "!"))
        return {"a": "a", "b": "b", "!": "a"}[event[0]]

    rng, steps = random.Random(1), ["ok"] * 4 + [*errors, "hang" if "timeout" in options else "raise"]
    names = "aaaabbbb?" + "!" * ("timeout" in options)  # `key` raises for "?", and hangs for "!"
    events = [" ".join([rng.choice(names), str(n), *rng.choices(steps, k=3)]) for n in range(50)]
    expected_calls, counts, expected = Counter((event, "key") for event in events), Counter(), []
    for event in events:
        name, _, *steps = event.split()
        ending = "TimeoutError" if name == "!" else "KeyError"
        for tries, step in enumerate(steps[: 1 + options.get("retries", 0)] if name in "ab" else [], 1):
            expected_calls[event, tries], counts[name] = 1, counts[name] + (step == "ok")
            ending = {"ok": [counts[name]], "raise": "ValueError", "exit": "SystemExit", "hang": "TimeoutError"}[step]
            if step != "raise":
                break
        if name == "?":
            expected_calls[event, "key"] += options.get("retries", 0)
        expected.append(ending)
    update = palm.function(**options)(awaiting if is_async else plain)
    with simulate(type("Counts", (KeyedServer,), {"key": key, "update": update}), name="counts", instances=2) as sim:
        outcomes = sim.client().run("events", events, "counts.update", returns=int, max_failures=None).outcomes()
        assert [outcome.error.kind if outcome.error else outcome.results for outcome in outcomes] == expected
    assert calls == expected_calls
    assert "process" in options or any(
        record.exc_info and record.exc_info[0] is ValueError for record in caplog.records
    )


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.usefixtures("few_partitions")
def test_outputs_of_any_number_and_size_equal_the_serial_computation(seed: int, monkeypatch) -> None:
    """Each function runs once for each event, even if a reply is larger than a payload may be. In the first seed, every
    event has exactly one result, which the client handles by column.
    """
    limit, rng, calls = 20_000, random.Random(seed), Counter()
    monkeypatch.setattr(partitions, "MAX_REQUEST_EVENTS", rng.choice([3, 40]))

    def step(state: str | None, event: list[int]) -> tuple[str | None, list[str] | str]:
        number, _, count, size = event
        if count < 0:
            raise ValueError
        results = [f"{state}>{number}".ljust(size)] * count
        return None if number % 7 == 0 else str(number), results[0] if count == 1 else results

    class Sized(KeyedServer):
        max_payload_bytes = limit

        def key(self, event: list[int]) -> int:
            calls["key", event[0]] += 1
            return 12 // event[1]

        @palm.function(process=seed == 3)
        def update(self, state: str | None, event: list[int]) -> tuple[str | None, list[str] | str]:
            calls["update", event[0]] += 1
            return step(state, event)

    keys, counts = (range(5), [-1, 0, 1, 1, 1, 2]) if seed else (range(1, 5), [1])
    sizes = [0, 0, limit // 3, limit - 10] + [limit + 1] * bool(seed)
    events = [[n, rng.choice(keys), rng.choice(counts), rng.choice(sizes)] for n in range(120)]
    states, expected = {}, []
    for event in events:
        _, key, count, size = event
        if not key or count < 0 or count * size > limit:
            expected.append("PayloadTooLarge" if key and count > 0 else "ValueError" if key else "ZeroDivisionError")
            continue
        states[12 // key], output = step(states.get(12 // key), event)
        expected.append([output] if count == 1 else output)
    with simulate(Sized, name="sized", instances=2) as sim:
        run = sim.client().run("events", events, "sized.update", returns=str, max_failures=None)
        assert [outcome.error.kind if outcome.error else outcome.results for outcome in run.outcomes()] == expected
        assert dict(run.stream.states(returns=str)) == {key: state for key, state in states.items() if state}
    assert calls == Counter([("key", event[0]) for event in events] + [("update", e[0]) for e in events if e[1]])


@pytest.mark.parametrize("seed", range(4))
def test_failed_event_runs_once_although_its_batch_runs_out_of_time(seed: int) -> None:
    choices, calls = random.Random(seed), Counter()
    words = [f"{choices.choice('abc')}{n}" for n in range(200)]
    failing = set(choices.sample(words[2 * MIN_BATCH :], 30))

    class FailsSlowly(Seen):
        def update(self, count: int | None, word: str) -> tuple[int, None]:
            calls[word] += 1
            if word in failing:
                time.sleep(0.3)
                raise ValueError(word)
            return (count or 0) + 1, None

    with simulate(FailsSlowly, name="slow", seed=seed) as sim:
        assert sim.client().run("words", words, "slow.update", max_failures=None).ledger.failed == len(failing)
    assert calls == Counter(words)


def test_event_that_misses_its_deadline_makes_no_other_run_again() -> None:
    calls = Counter[int]()

    class Late(Ids):
        def update(self, total: int | None, number: int) -> tuple[int, None]:
            calls[number] += 1
            time.sleep(1.5 * (number == 4))
            return (total or 0) + number, None

    with simulate(Late, name="late") as sim:
        run = sim.client().run("numbers", range(0, 12, 2), "late.update", deadline=1, max_failures=None)
        assert [failure.sequence for failure in run.failures()] == [2]
    assert calls == Counter(range(0, 12, 2))


def test_event_that_kills_its_instances_fails_alone() -> None:
    with simulate(Seen, name="seen", instances=7) as sim:
        run = sim.client().run("words", ["d1", "die", "d2"], "seen.update", max_failures=None)
        [failure] = run.failures()
        assert failure.sequence == 1 and isinstance(failure.error, DeadLettered)
        assert run.stream.state("d", returns=list[str]) == ["d1", "d2"]


def test_retry_resumes_each_event_at_the_stage_where_it_failed() -> None:
    """Events that have changed the state are not applied again, and their results are not lost."""
    BROKEN.update(["b1", "a1+a2"])
    route, lines = ["text.split", "seen.update", "text.upper"], ["a1 b1 c1", "a2"]
    with simulate(Seen, name="seen") as sim:
        sim.serve(Text, name="text")
        client = sim.client()
        run = client.run("lines", lines, route, returns=str, max_failures=None)
        assert results(run) == [[], [], ["A1"], ["C1"]] and run.ledger.failed == 2
        failed = [(event.sequence, event.stage, event.payload) for event in run.stream.failed_events()]
        assert failed == [(0, "seen.update", b"b1"), (1, "text.upper", b"a1+a2")]
        BROKEN.clear()
        assert client.named_jobs.retry("lines") == 2
        run = client.run("lines", lines, route, returns=str, max_failures=None)
        assert results(run) == [["B1"], ["A1+A2"], ["A1"], ["C1"]] and run.ledger.delivered == 2
        assert dict(run.stream.states(returns=list[str])) == {"a": ["a1", "a2"], "b": ["b1"], "c": ["c1"]}
        assert list(run.stream.failed_events()) == []


def test_keyed_stages_mix_with_branches_and_with_each_other() -> None:
    class Tee(SourceServer):
        def copy(self, line: str) -> str:
            return line

    route = ["tee.copy", [["text.split"], ["text.upper"]], "seen.update", "seen.update"]
    with simulate(Seen, name="seen") as sim:
        sim.serve(Text, name="text")
        sim.serve(Tee, name="tee")
        run = sim.client().run("lines", ["a b", "a"], route)
        assert run.stream.state("a", stage=3, returns=list[str]) == ["a", "a"]
        assert run.stream.state("A", stage=4, returns=list[str]) == ["A B", "A B+A"]
        with pytest.raises(BadRequest, match="several keyed stages"):
            run.stream.state("a")
        with pytest.raises(BadRequest, match="cannot be inside a branch"):
            sim.client().run("inside", ["a"], ["tee.copy", [["seen.update"], ["text.upper"]]])


class Ids(KeyedServer):
    def key(self, number: int) -> tuple[str, int]:
        return "mod", number % 2

    def update(self, total: int | None, number: int) -> tuple[int, str]:
        return (total or 0) + number, self.message.id


class AsyncIds(Ids):
    async def update(self, total: int | None, number: int) -> tuple[int, str]:
        await asyncio.sleep(0.02)
        return super().update(total, number)


class ChildIds(Ids):
    @palm.function(process=True)
    def update(self, total: int | None, number: int) -> tuple[int, str]:
        return super().update(total, number)


@pytest.mark.parametrize("kind", [Ids, AsyncIds, ChildIds])
def test_each_event_has_its_own_message_id(kind: type[Ids]) -> None:
    with simulate(kind, name="ids") as sim:
        run = sim.client().run("numbers", range(40), "ids.update", returns=str)
        assert results(run) == [[outcome.id] for outcome in run.outcomes()]
        assert dict(run.stream.states(returns=int)) == {("mod", 0): 380, ("mod", 1): 400}
        assert run.stream.state(("mod", 1), returns=int) == 400


def test_retries_and_timeout_apply_to_each_event() -> None:
    """The events of one key take much longer together than the timeout."""
    calls = Counter[int]()

    class Flaky(Ids):
        @palm.function(retries=3, timeout=2)
        def update(self, total: int | None, number: int) -> tuple[int, None]:
            calls[number] += 1
            time.sleep(3 if number == 8 else 1.5)
            if number == 4 and calls[number] < 4:
                raise ConnectionError
            return (total or 0) + number, None

    with simulate(Flaky, name="flaky") as sim:
        run = sim.client().run("numbers", range(0, 12, 2), "flaky.update", max_failures=None)
        assert [failure.sequence for failure in run.failures()] == [4]
        assert run.stream.state(("mod", 0), returns=int) == 22


def test_slow_function_runs_on_all_workers_and_commits_as_it_goes() -> None:
    class Slow(KeyedServer):
        def key(self, event):
            return event

        def update(self, state, event):
            time.sleep(20)
            return event, None

    with simulate(Slow, name="slow", instances=4) as sim:
        run = sim.client().run("slow", [b"%d" % n for n in range(24)], "slow.update")
        assert run.stream.state(b"23") == b"23" and sim.now < 24 * 20 / 2


@pytest.mark.parametrize(
    ("key", "returned", "expected_text"),
    [
        ("k", b"state", "must return a pair"),
        ("k", (1, None), "a state of type int: add type hints"),
        ("k" * 2000, (b"", None), "over the limit of 1024"),
        ({1, 2}, (b"", None), "no fixed order"),
        (object(), (b"", None), "key that cannot be stored"),
    ],
    ids=["pair", "state", "long", "set", "object"],
)
def test_unusable_key_or_return_value_names_the_cause(key: object, returned: object, expected_text: str) -> None:
    class Odd(KeyedServer):
        def key(self, event):
            return key

        def update(self, state, event):
            return returned

    with simulate(Odd, name="odd") as sim:
        [failure] = sim.client().run("odd", [b"x"], "odd.update", max_failures=None).failures()
    assert expected_text in str(failure.error)


def test_stateful_server_needs_a_named_job_without_a_reduction() -> None:
    class Join(ReduceServer):
        def add(self, one, other):
            return one + other

    with simulate(Seen, name="seen") as sim:
        sim.serve(Join, name="join")
        client = sim.client()
        with pytest.raises(MessageFailed, match=r"needs a named job: use client\.run"):
            client.call("seen.update", "a")
        with pytest.raises(MessageFailed, match="needs a named job"):
            list(client.map(["a"], "seen.update"))
        with pytest.raises(BadRequest, match="use a WindowedServer"):
            client.run("joined", ["a"], ["seen.update", "join.add"])


def test_invalid_class_is_rejected_at_startup() -> None:
    class NoKey(KeyedServer):
        def update(self, state, event): ...

    class OneArgument(KeyedServer):
        def key(self, event): ...
        def update(self, event): ...

    class Batched(Seen):
        @palm.function(batch=8)
        def update(self, state, event): ...

    class NoPair(Seen):
        def update(self, state: int | None, event: int) -> int: ...

    class Guarded(Seen):
        @palm.middleware
        def check(self, call): ...

    for kind, expected_text in (
        (NoKey, r"add def key\(self, event\)"),
        (OneArgument, r"def update\(self, state, event\)"),
        (Batched, "cannot use batch"),
        (NoPair, r"write tuple\[State, Result\]"),
        (Guarded, "put the middleware on an earlier stage"),
    ):
        with pytest.raises(BadRequest, match=expected_text), simulate(kind, name="wrong"):
            pass


@pytest.mark.parametrize("crash_s", [0.1, 1, 3])
@pytest.mark.parametrize("position", [3, MIN_BATCH + 3, 4 * MIN_BATCH])
def test_event_that_slowly_crashes_its_process_runs_six_times(position: int, crash_s: float) -> None:
    """It crashes three times in a shared request and three times alone, even if it is postponed in between."""
    runs = Counter[int]()

    class SlowCrash(KeyedServer):
        def key(self, number: int) -> str:
            return "ann"

        @palm.function(process=True)
        def add(self, total: int | None, number: int) -> tuple[int, None]:
            runs[number] += 1
            if number < 0:
                time.sleep(crash_s)
                os._exit(1)
            return (total or 0) + number, None

    with simulate(SlowCrash, name="sums") as sim:
        run = sim.client().run("sums", [*range(position), -1, position], "sums.add", max_failures=None)
        assert run.stream.state("ann", returns=int) == sum(range(position + 1))
    assert runs.pop(-1) == 6 and max(runs.values()) == 4
