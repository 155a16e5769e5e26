"""A batch that raises runs again in parts: in halves with `bisect`, and one by one after an application error."""

from __future__ import annotations

import asyncio
import gc
import logging
import os
import time
from collections import Counter
from dataclasses import dataclass, field
from itertools import pairwise
from random import Random
from typing import NamedTuple
from weakref import WeakSet

import pytest

import palm
from palm.errors import HandlerFailed, PalmError
from palm.testing import Simulation
from tests.support.examples_from_seeds import random_examples
from tests.support.rare_states import reach

KINDS = ("def", "async", "process")


class Call(NamedTuple):
    texts: tuple[str, ...]
    tries: int
    at: float


@dataclass
class Model:
    """A model whose inputs say how it fails. It raises for the first bad input of a batch."""

    seconds: float = 0.01
    capacity: int = 1000
    calls: list[Call] = field(default_factory=list)

    def error_for(self, texts, tries):
        if len(texts) > self.capacity:
            return MemoryError("too large")
        for text in texts:
            match text.partition(" ")[0]:
                case "bug":
                    return ValueError(text)
                case "flaky" if tries == 1:
                    return ValueError(text)
                case "refused":
                    return palm.ApplicationError(text, status=422)
                case "later" if tries == 1:
                    return palm.Retry(delay=1)
        return None

    def results_for(self, texts, tries):
        if error := self.error_for(texts, tries):
            raise error
        return [palm.ApplicationError(text) if text.startswith("returned") else text.upper() for text in texts]

    def server(self, kind, *, middleware=False, **options):
        def begin(server, texts):
            self.calls.append(Call(tuple(texts), server.message.tries, time.monotonic()))
            if "crash" in texts:
                os._exit(1)
            if "snooze" in texts and len(self.calls) == 1:
                raise palm.Snooze(10)
            return 100 if "slow" in texts else self.seconds

        def plain(server, texts: list[str]) -> list[str]:
            time.sleep(begin(server, texts))
            return self.results_for(texts, server.message.tries)

        async def awaits(server, texts: list[str]) -> list[str]:
            await asyncio.sleep(begin(server, texts))
            return self.results_for(texts, server.message.tries)

        def around(server, call):
            if call.headers.get("intruder"):
                raise palm.Forbidden("not you")
            try:
                yield
            except KeyError as error:
                raise palm.ApplicationError(error.args[0], status=404) from error

        decorate = palm.function(process=kind == "process", **options)
        members = {"run": decorate(awaits if kind == "async" else plain)}
        if middleware:
            members["around"] = palm.middleware(around)
        return type("Served", (palm.RegisteredServer,), members)

    def batches(self):
        return [" ".join(call.texts) for call in self.calls]


def described(outcome):
    if isinstance(outcome, HandlerFailed):
        return f"{outcome.kind}: {outcome.text.partition(' (')[0]}"
    return type(outcome).__name__ if isinstance(outcome, PalmError) else outcome


async def as_calls(client, texts, **options):
    calls = [client.call("model.run", text, returns=str, **options) for text in texts]
    return await asyncio.gather(*calls, return_exceptions=True)


async def as_job(client, texts):
    return [outcome async for outcome in client.map(texts, "model.run", returns=str, errors="yield", ordered=True)]


async def as_tasks(client, texts):
    tasks = await client.enqueue_many("model.run", texts)
    return await asyncio.gather(*(task.result(returns=str) for task in tasks), return_exceptions=True)


def run(server, send, texts, *, seed=1, instances=1):
    """Serve the class, send the texts, and return a description of each one's outcome."""
    with Simulation(seed=seed) as sim:
        sim.serve(server, name="model", instances=instances, service_s=0)
        client = sim.async_client(timeout=600)
        sim.run(3)
        outcomes = sim.complete(send(client, texts))
        sim.run(5)  # a stray call would show in the model
    return list(map(described, outcomes))


# -- the model ---------------------------------------------------------------------------------------------------------


def expected_from(model, options, texts, tries, calls, outcomes):
    """Add the calls and outcomes that the manual promises for one new batch."""
    calls[texts, tries] += 1
    error = model.error_for(texts, tries)
    is_answer = isinstance(error, palm.ApplicationError)
    is_retried = isinstance(error, (palm.Retry, options["retry_on"])) and not is_answer
    parts = []
    if error is None:
        for text in texts:
            outcomes[text] = f"ApplicationError: {text}" if text.startswith("returned") else text.upper()
    elif len(texts) > 1 and options["bisect"] and not isinstance(error, palm.Retry):
        middle = (len(texts) + 1) // 2
        parts = [texts[:middle], texts[middle:]]
        reach(f"halves after {type(error).__name__}")
    elif len(texts) > 1 and is_answer and options["retries"] and options["retry_on"] is Exception:
        parts = [(text,) for text in texts]
        reach("alone after an application error")
    elif is_retried and tries <= options["retries"]:
        parts, tries = [(text,) for text in texts], tries + 1
        reach("retried")
    else:
        outcomes.update(dict.fromkeys(texts, f"{type(error).__name__}: {error}"))
        if len(texts) > 1:
            reach("the whole batch fails")
    for part in parts:
        expected_from(model, options, part, tries, calls, outcomes)


@pytest.mark.reaches(
    *(f"halves after {kind}" for kind in ("ValueError", "ApplicationError", "MemoryError")),
    *("alone after an application error", "retried", "the whole batch fails"),
)
@random_examples(60)
def test_calls_and_outcomes_follow_from_the_first_batches(seed):
    rng = Random(seed)
    # The slowest calls outlast a task's lease, and make a client recall the messages that have not begun.
    model = Model(seconds=rng.choice([0, 0.01, 1, 6]), capacity=rng.choice([1000, 1000, 3]))
    options = {
        "batch": rng.choice([2, 7, 32]),
        "bisect": rng.random() < 0.6,
        "retries": rng.choice([0, 1, 1, 2]),
        "retry_on": rng.choice([Exception, Exception, ValueError]),
        "concurrency": rng.choice([None, None, 3]),
        "rate": rng.choice([None, None, "5/s"]),
        "timeout": rng.choice([None, model.seconds + 1]),  # for each call, however long all parts take
    }
    faults = rng.sample(["bug", "flaky", "refused", "refused", "returned", *["later"] * bool(options["retries"])], 2)
    texts = [f"{rng.choice(['good'] * 8 + faults)} {number}" for number in range(rng.randint(2, 24))]
    server = model.server(rng.choice(KINDS), middleware=rng.random() < 0.3, **options)
    send, instances = rng.choice([as_calls, as_job, as_tasks]), rng.choice([1, 2])

    outcomes = run(server, send, texts, seed=seed, instances=instances)

    expected_calls, expected = Counter(), {}
    for call in model.calls:
        if expected.keys().isdisjoint(call.texts):  # the scheduler chooses the first batches
            expected_from(model, options, call.texts, 1, expected_calls, expected)
    assert dict(zip(texts, outcomes, strict=True)) == expected
    assert Counter((call.texts, call.tries) for call in model.calls) == expected_calls


# -- limits ------------------------------------------------------------------------------------------------------------

EIGHT = ["a", "b", "c", "d", "e", "f", "g", "bug"]


@pytest.mark.parametrize(("kind", "send"), [("def", as_calls), ("async", as_tasks), ("process", as_job)])
@pytest.mark.parametrize("options", [{"bisect": True}, {"retries": 1}, {"bisect": True, "concurrency": 4}], ids=str)
def test_each_part_counts_against_the_rate(kind, send, options):
    model = Model()
    texts = [f"{'refused' if number % 5 == 4 else 'good'} {number}" for number in range(20)]

    run(model.server(kind, batch=8, rate="2/s", **options), send, texts)

    assert len(model.calls) > 10
    gaps = [later.at - earlier.at for earlier, later in pairwise(model.calls)]
    assert min(gaps) > 0.45


@pytest.mark.parametrize(("kind", "options"), [("def", {"retries": 1}), ("process", {"bisect": True})], ids=str)
def test_backlog_does_not_take_the_whole_rate_from_the_parts(kind, options):
    model = Model()
    texts = [f"{'refused' if number == 10 else 'good'} {number}" for number in range(100)]

    run(model.server(kind, batch=4, rate="5/s", concurrency=4, **options), as_calls, texts)

    with_bad_text = [position for position, call in enumerate(model.calls) if "refused 10" in call.texts]
    assert 0 < with_bad_text[-1] - with_bad_text[0] <= 6
    assert min(later.at - earlier.at for earlier, later in pairwise(model.calls)) > 0.18


@pytest.mark.parametrize("kind", ["def", "async"])
@pytest.mark.parametrize(("middleware", "error"), [(False, MemoryError), (True, MemoryError), (True, KeyError)])
def test_failed_batch_frees_its_memory_before_the_halves_run(kind, middleware, error):
    """Otherwise the halves of a batch that exhausts a GPU would fail too. The middleware replaces a KeyError."""
    tensors, held = WeakSet(), []

    class Tensor:
        pass

    class Large(Model):
        def results_for(self, texts, tries):
            held.append(len(tensors))
            tensor = Tensor()
            tensors.add(tensor)
            if len(texts) > 2:
                raise error("out of memory")
            return texts

    gc.disable()
    try:
        outcomes = run(Large().server(kind, middleware=middleware, batch=8, bisect=True), as_calls, EIGHT)
    finally:
        gc.enable()

    assert outcomes == EIGHT
    assert held == [0] * 7


def test_exception_that_is_a_frozen_dataclass_reaches_its_caller_through_middleware():
    @dataclass(frozen=True)
    class TooLong(Exception):
        text: str

    class Strict(Model):
        def error_for(self, texts, tries):
            return TooLong("long") if "long" in texts else None

    outcomes = run(Strict().server("def", middleware=True, batch=2, bisect=True), as_calls, ["short", "long"])

    assert outcomes == ["SHORT", "TooLong: long"]


@pytest.mark.parametrize("kind", KINDS)
def test_halves_do_not_start_after_the_deadline(kind):
    model = Model(seconds=1)

    outcomes = run(model.server(kind, batch=8, bisect=True), lambda *args: as_calls(*args, deadline=2.5), EIGHT)

    assert outcomes == ["A", "B", "C", "D", *["DeadlineExpired"] * 4]
    assert model.batches() == ["a b c d e f g bug", "a b c d", "e f g bug"]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("rate", [None, "1/min"])
def test_cancelled_job_runs_no_further_half(kind, rate):
    async def cancel_soon(client, texts):
        job = client.job(texts, "model.run")
        client.submit(job)
        while len(model.calls) < 1:
            await asyncio.sleep(0.1)
        await asyncio.sleep(1.2)
        job.cancel()
        await asyncio.sleep(2)
        stats = await client.call("model._stats", b"", returns=dict)
        return [stats["in_flight"] - 1]  # without this call

    model = Model(seconds=1)

    assert run(model.server(kind, batch=8, bisect=True, rate=rate), cancel_soon, EIGHT) == [0]
    assert model.batches() == ["a b c d e f g bug", *(["a b c d"] if rate is None else [])]


@pytest.mark.parametrize("kind", KINDS)
def test_timeout_fails_the_whole_batch(kind):
    model = Model()

    outcomes = run(model.server(kind, batch=8, bisect=True, timeout=1), as_tasks, ["a", "bug", "slow"])

    assert [outcome.partition(":")[0] for outcome in outcomes] == ["TimeoutError"] * 3
    assert model.batches() == ["a bug slow"]


@pytest.mark.parametrize("kind", KINDS)
def test_snooze_applies_to_the_whole_batch(kind):
    model = Model()

    assert run(model.server(kind, batch=8, bisect=True), as_tasks, ["a", "snooze"]) == ["A", "SNOOZE"]
    assert model.calls[1].at - model.calls[0].at >= 10


def test_crash_is_handled_as_without_bisect():
    def batches(**options):
        model = Model()
        outcomes = run(model.server("process", batch=8, **options), as_tasks, ["a", "b", "c", "crash"])
        return outcomes, model.batches()

    assert batches(bisect=True) == batches()


@pytest.mark.parametrize("kind", KINDS)
def test_error_that_middleware_translates_stays_with_its_message(kind):
    class Lookup(Model):
        def error_for(self, texts, tries):
            return KeyError("secret") if "secret" in texts else None

    async def send(client, texts):
        headers = [{"intruder": "yes"} if text == "intruder" else {} for text in texts]
        calls = [
            client.call("model.run", text, returns=str, headers=own) for text, own in zip(texts, headers, strict=True)
        ]
        return await asyncio.gather(*calls, return_exceptions=True)

    model = Lookup()

    outcomes = run(model.server(kind, middleware=True, batch=8, retries=1), send, ["a", "intruder", "secret", "b"])

    assert outcomes == ["A", "Forbidden", "ApplicationError: secret", "B"]
    assert model.batches() == ["a secret b", "a", "secret", "b"]


def test_only_the_bad_message_is_logged_as_an_error(caplog):
    caplog.set_level(logging.INFO, "palm.server")

    run(Model().server("def", batch=8, bisect=True), as_tasks, EIGHT)

    records = [
        (record.levelname, record.getMessage()) for record in caplog.records if "ValueError" in record.getMessage()
    ]
    assert [level for level, _ in records] == ["INFO", "ERROR"]
    assert records[0][1] == "model.run raised ValueError for a batch of 8, which runs again in halves"


class Throttled(Model):
    """A model whose inputs name the status with which every call that has them is refused."""

    def error_for(self, texts, tries):
        statuses = [int(text) for text in texts if text.isdigit()]
        return palm.ApplicationError("refused", status=statuses[0]) if statuses else None


def advice_in(caplog):
    return [text for text in caplog.messages if "retry_on=ConnectionError" in text]


@pytest.mark.parametrize("send", [as_calls, as_job, as_tasks])
@pytest.mark.parametrize("kind", KINDS)
def test_advice_is_logged_once_if_all_messages_fail_alone_with_one_status(kind, send, caplog):
    run(Throttled().server(kind, batch=4, retries=1), send, ["429"] * 12)

    [advice] = advice_in(caplog)
    assert "model.run" in advice and "status 429" in advice


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    ("texts", "options"),
    [
        (["429", "429", "429", "good"] * 3, {"retries": 1}),
        (["429", "429", "404", "429"] * 3, {"retries": 1}),
        (["429"], {"retries": 1}),
        (["429"] * 4, {"retries": 1, "bisect": True}),
        (["429"] * 4, {}),
    ],
    ids=["one succeeds", "two statuses", "no batch", "bisect", "no retries"],
)
def test_no_advice_if_it_would_not_help(kind, texts, options, caplog):
    run(Throttled().server(kind, batch=4, **options), as_job, texts)

    assert advice_in(caplog) == []


@pytest.mark.parametrize("kind", KINDS)
def test_following_the_advice_avoids_the_single_calls(kind, caplog):
    model = Throttled()

    run(model.server(kind, batch=4, retries=1, retry_on=ConnectionError), as_job, ["429"] * 4)

    assert model.batches() == ["429 429 429 429"] and advice_in(caplog) == []
