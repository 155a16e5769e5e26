"""The invoker turns anything that user code does into outcomes."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import Any

import pytest

import palm
from palm.core.effect import Invoke
from palm.core.event import Finished
from palm.core.message import Batch, Failure, Header, JobId, Payload, Peer, Status, TaskKind
from palm.core.route import parse_route
from palm.runtime.logs.ring import LogRing
from palm.runtime.user_code.envelope import current
from palm.runtime.user_code.invoke import Invoker
from palm.runtime.user_code.queues.fold import ReductionSettings
from palm.sim.draws import Fixed
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code import sandbox
from palm.sim.world import World
from palm.testing.harness import Item
from palm.wire.fold import decode_tables

S = NANOSECONDS
JOB = JobId(Peer("client-000000000"), 7, 1)
PEER = Peer("server-000000000")


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError("not even that")


class Promise:
    def __await__(self) -> Any:
        raise AssertionError("nobody awaits it")


class Stop(BaseException):
    """User code may raise something that is not an `Exception`."""


class Scene:
    """An invoker with the functions of one server. `service_s` is how long each message takes."""

    def __init__(
        self, functions: Mapping[str, Callable[[bytes], Any]], *, service_s: float = 0.0, **options: Any
    ) -> None:
        self.world = World(7)
        self.kernel = self.world.kernel
        self.host = self.world.host("me", service=Fixed(round(service_s * S)))
        self.finished: list[tuple[int, Finished]] = []
        self.started: list[tuple[int, int]] = []
        self.tickets = 0
        self.invoker = Invoker(
            self.host,
            server="one",
            peer=PEER,
            functions=functions,
            post=lambda *events: self.finished.extend((self.kernel.now, event) for event in events),
            begins=lambda header, sequence, attempt: self.started.append((sequence, attempt)),
            **options,
        )

    def invoke(
        self,
        *payloads: bytes,
        function: str = "f",
        job: JobId = JOB,
        task: TaskKind = TaskKind.RUN,
        expires: int | None = None,
        attempts: Any = None,
        tries: int = 0,
    ) -> int:
        header = Header(job, parse_route(f"one.{function}"), 0, task=task)
        batch = Batch(header, 0, list(range(len(payloads))), list(payloads))
        batch.attempts, batch.tries = attempts, tries
        invoke_id, self.tickets = self.tickets, self.tickets + 1
        self.invoker.invoke(Invoke(invoke_id, batch, expires))
        return invoke_id

    def run(self, seconds: float) -> None:
        with sandbox.installed():
            self.kernel.run(self.kernel.now + round(seconds * S))

    def outcomes(self, invoke_id: int = 0) -> list[Item]:
        rows: list[Item] = []
        for _, event in self.finished:
            if event.invoke_id == invoke_id:
                rows += items_of(event)
        return rows


def items_of(event: Finished) -> list[Item]:
    statuses = event.statuses or [Status.OK] * len(event.sequences)
    return list(map(Item, event.sequences, event.payloads, statuses))


def outcome_of(function: Callable[[bytes], Any], **options: Any) -> Item:
    """Run one call and return its outcome."""
    scene = Scene({"f": function}, **options)
    scene.invoke(b"x", attempts=[3])
    scene.run(1)
    [item] = scene.outcomes()
    return item


def failure_of(function: Callable[[bytes], Any], **options: Any) -> Failure:
    item = outcome_of(function, **options)
    assert item.status == Status.FAILED and isinstance(item.payload, Failure)
    return item.payload


def raiser(error: BaseException) -> Callable[[bytes], bytes]:
    def handler(payload: bytes) -> bytes:
        raise error

    return handler


def async_raiser(error: BaseException) -> Callable[[bytes], Any]:
    async def handler(payload: bytes) -> bytes:
        await asyncio.sleep(0)
        raise error

    return handler


async def upper(payload: bytes) -> bytes:
    return payload.upper()


@palm.function(concurrency=8)
async def upper_with_options(payload: bytes) -> bytes:
    return payload.upper()


@pytest.mark.parametrize("function", [bytes.upper, upper, upper_with_options])
def test_results_come_in_the_order_of_the_messages(function: Callable[[bytes], Any]) -> None:
    """Results that are ready together form one `Finished` with its `invoke_id`, and statuses are omitted if all
    succeeded.
    """
    scene = Scene({"f": function})
    invoke_id = scene.invoke(b"a", b"b", b"c")
    scene.run(1)
    [(_, event)] = scene.finished
    assert event == Finished(invoke_id, [0, 1, 2], [b"A", b"B", b"C"], None)


def test_thousands_of_coroutines_start_a_few_at_a_time(monkeypatch: pytest.MonkeyPatch) -> None:
    """The host can do other work in between. Each coroutine runs once, and all run concurrently."""
    monkeypatch.setattr("palm.runtime.user_code.queues.function_queue.MAX_STARTS_AT_ONCE", 2)

    @palm.function(timeout=5)
    async def slow(payload: bytes) -> bytes:
        await asyncio.sleep(1)
        return payload

    scene, started = Scene({"f": slow}), [0]

    def count_started() -> None:
        started.append(len(scene.started))
        if started[-1] < 7:
            scene.host.call_soon(count_started)

    scene.invoke(*map(bytes, ([one] for one in range(7))))
    count_started()
    scene.run(1.5)
    assert all(after - before <= 2 for before, after in pairwise(started)) and started[-1] == 7
    assert [item.sequence for item in scene.outcomes()] == list(range(7))


def test_finished_results_do_not_wait_for_the_rest() -> None:
    scene = Scene({"f": bytes.upper}, service_s=1.0)
    scene.invoke(b"a", b"b")
    scene.run(1.5)
    assert scene.outcomes() == [Item(0, b"A")]
    scene.run(1)
    assert scene.outcomes() == [Item(0, b"A"), Item(1, b"B")]


def async_raiser_with_options(error: BaseException) -> Callable[[bytes], Any]:
    return palm.function(concurrency=2)(async_raiser(error))


@pytest.mark.parametrize("make", [raiser, async_raiser, async_raiser_with_options])
@pytest.mark.parametrize("kind", [ValueError, SystemExit, asyncio.CancelledError, GeneratorExit, Stop])
def test_any_exception_fails_only_its_message(make: Callable[[BaseException], Any], kind: type[BaseException]) -> None:
    """The failure has the type, text, traceback and location, and the instance keeps running."""
    failure = failure_of(make(kind("no such word")))
    assert (failure.reason, failure.kind, failure.text) == ("HANDLER_RAISED", kind.__name__, "no such word")
    assert (failure.server, failure.function, failure.instance, failure.attempt) == ("one", "f", PEER, 3)
    assert "in handler" in failure.remote_traceback and "palm/runtime" not in failure.remote_traceback


@pytest.mark.parametrize("make", [raiser, async_raiser])
def test_other_messages_run_when_one_raises(make: Callable[[BaseException], Any]) -> None:
    bad = make(KeyError("b"))

    def plain(payload: bytes) -> bytes:
        return bad(payload) if payload == b"b" else payload.upper()

    async def slow(payload: bytes) -> bytes:
        return await bad(payload) if payload == b"b" else payload.upper()

    scene = Scene({"f": plain if make is raiser else slow})
    scene.invoke(b"a", b"b", b"c")
    scene.run(1)
    found = {item.sequence: (item.payload, item.status) for item in scene.outcomes()}
    assert found[0] == (b"A", Status.OK) and found[2] == (b"C", Status.OK) and found[1][1] == Status.FAILED


def test_exception_whose_str_raises_is_described_by_its_type() -> None:
    assert failure_of(raiser(Unprintable())).text == "<Unprintable whose str() failed>"


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        ("text", "returned str, but bytes are needed: encode it"),
        (7, "returned int, but bytes are needed"),
        (bytearray(b"x"), "returned bytearray, but bytes are needed"),
        (memoryview(b"x"), "returned memoryview, but bytes are needed"),
        (Promise(), "returned Promise, but bytes are needed: await it, in an async def"),
        ([b"x"], "a list or tuple of bytes has no default encoding"),
        ([1], "for several results, yield each; for JSON, give the function the type hint -> list"),
    ],
)
def test_result_that_is_not_bytes_is_a_definite_failure(result: object, expected: str) -> None:
    """The error gives the function, the returned and expected types, and the line."""
    failure = failure_of(lambda payload: result)
    assert failure.reason == "BAD_RESULT" and expected in failure.text
    assert "function 'f' of server 'one'" in failure.text and "test_invoker.py, line" in failure.text


def test_subclass_of_bytes_is_not_a_valid_result() -> None:
    """The wire carries only bytes, so anything else about the object would be lost."""
    kind = type("Mine", (bytes,), {})
    assert "returned Mine" in failure_of(lambda payload: kind(b"x")).text


def test_builtin_function_fails_like_any_other() -> None:
    """It just has no source location."""
    assert failure_of(len).text.endswith("give the function the type hint -> int")


def test_result_over_the_limit_fails_with_both_sizes() -> None:
    """A result exactly at the limit passes."""
    failure = failure_of(lambda payload: b"x" * 11, max_payload_bytes=10)
    assert failure.reason == "TOO_LARGE" and "11 bytes, over the limit of 10" in failure.text
    assert outcome_of(lambda payload: b"x" * 10, max_payload_bytes=10).status == Status.OK


def test_none_result_ends_the_message_as_empty() -> None:
    assert outcome_of(lambda payload: None).status == Status.EMPTY


def test_generator_that_raises_midway_fails_its_message() -> None:
    """Results that it had already yielded are discarded."""

    def handler(payload: bytes) -> Any:
        yield b"first"
        raise ValueError("second")

    failure = failure_of(handler)
    assert (failure.reason, failure.text) == ("HANDLER_RAISED", "second")


@pytest.mark.parametrize("kind", ["plain", "batched", "async"])
def test_expired_message_is_not_run(kind: str) -> None:
    """Three one-second messages have 1.5 s in total, so the third has expired when its turn comes."""
    ran: list[bytes] = []

    def plain(payload: bytes) -> bytes:
        ran.append(payload)
        return payload

    @palm.function(batch=1)
    def batched(payloads: list[bytes]) -> list[bytes]:
        return [plain(payload) for payload in payloads]

    @palm.function(concurrency=1)
    async def slow(payload: bytes) -> bytes:
        await asyncio.sleep(1)
        return plain(payload)

    functions = {"plain": plain, "batched": batched, "async": slow}
    scene = Scene({"f": functions[kind]}, service_s=0.0 if kind == "async" else 1.0)
    scene.invoke(b"a", b"b", b"c", expires=scene.host.now() + round(1.5 * S))
    scene.run(5)
    assert ran == [b"a", b"b"]
    assert [(item.sequence, item.status) for item in scene.outcomes()] == [(0, 0), (1, 0), (2, Status.EXPIRED)]


def test_timed_out_coroutine_is_cancelled(caplog: pytest.LogCaptureFixture) -> None:
    """The log reports only the timeout, and not the cancellation."""
    reached = list[bytes]()

    @palm.function(timeout=1)
    async def slow(payload: bytes) -> bytes:
        await asyncio.sleep(2)
        reached.append(payload)
        return payload

    scene = Scene({"f": slow})
    scene.invoke(b"a")
    scene.run(5)
    [item] = scene.outcomes()
    assert isinstance(item.payload, Failure) and item.payload.kind == "TimeoutError" and reached == []
    assert [message.partition("\n")[0] for message in caplog.messages] == ["one.f raised TimeoutError"]


def test_timed_out_plain_function_fails_at_once_and_its_result_is_dropped() -> None:
    """The timeout starts when the call does, and excludes queue time."""

    @palm.function(timeout=1)
    def slow(payload: bytes) -> bytes:
        time.sleep(float(payload))
        return payload

    scene = Scene({"f": slow})
    scene.invoke(b"0.8", b"0.8", b"3")
    scene.run(2.7)
    assert [item.status for item in scene.outcomes()] == [Status.OK, Status.OK, Status.FAILED]
    scene.run(5)
    assert len(scene.outcomes()) == 3 and scene.invoker.stats()["f"]["late"] == 1


def test_retry_is_reported_with_its_backoff(caplog: pytest.LogCaptureFixture) -> None:
    """The log says which try it was."""
    tries = list[int]()

    @palm.function(retries=1, backoff=1.0)
    def flaky(payload: bytes) -> bytes:
        tries.append(len(tries))
        return payload if tries[-1] else raiser(ValueError())(payload)

    scene = Scene({"f": flaky})
    scene.invoke(b"a")
    scene.run(0.7)
    [(_, retry, status, _)] = scene.outcomes()
    assert (status, retry.tries) == (Status.BUSY, 1) and 0.75 * S <= retry.delay <= S and "in try 1 of 2" in caplog.text
    again = scene.invoke(b"a", tries=1)
    scene.run(0.1)
    assert scene.outcomes(again) == [Item(0, b"a")]
    assert not scene.invoker.queues["f"]._submitted, "finished calls are forgotten"  # type: ignore[union-attr]


def test_batch_takes_all_messages_that_are_ready_when_it_starts() -> None:
    sizes = list[int]()

    @palm.function(batch=8)
    def together(payloads: list[bytes]) -> list[bytes]:
        sizes.append(len(payloads))
        return payloads

    scene = Scene({"f": together}, service_s=1.0)
    for _ in range(4):
        scene.invoke(b"a")
        scene.run(0.1)
    scene.run(5)
    assert sizes == [1, 3]


@pytest.mark.parametrize(
    ("result", "kind", "expected"),
    [
        ([b"x"], "ValueError", "returned 1 results for a batch of 2"),
        ({}, "TypeError", "returned dict for a batch of 2"),
    ],
)
def test_batch_must_return_one_entry_per_message(result: object, kind: str, expected: str) -> None:
    """Otherwise results cannot be matched to messages, and all fail. An entry may hold several results."""
    answers = [result, [[b"1", b"2"], None]]

    @palm.function(batch=8)
    def together(payloads: list[bytes]) -> Any:
        return answers.pop(0)

    scene = Scene({"f": together})
    for invoke_id in range(2):
        scene.invoke(b"a", b"b")
        scene.run(1)
        if invoke_id:
            assert [item.status for item in scene.outcomes(invoke_id)] == [Status.MANY, Status.EMPTY]
            continue
        for item in scene.outcomes(invoke_id):
            assert isinstance(item.payload, Failure) and item.payload.kind == kind and expected in item.payload.text


@pytest.mark.parametrize("kind", ["plain", "retried", "batched", "async"])
def test_abandoned_messages_are_cancelled_without_running(kind: str) -> None:
    """Unstarted messages end as CANCELLED at once, even while others run. Another job is unaffected."""
    ran: list[bytes] = []

    def plain(payload: bytes) -> bytes:
        ran.append(payload)
        return payload

    async def slow(payload: bytes) -> bytes:
        return plain(payload)

    @palm.function(retries=1)
    def retried(payload: bytes) -> bytes:
        return plain(payload)

    @palm.function(batch=1)
    def batched(payloads: list[bytes]) -> list[bytes]:
        return [plain(payload) for payload in payloads]

    functions = {"plain": plain, "retried": retried, "batched": batched, "async": slow}
    scene = Scene({"f": functions[kind]}, service_s=1.0)
    scene.invoke(b"a", b"b", b"c")
    started = 0 if kind == "async" else 1
    if started:
        scene.run(0.5)
    scene.invoker.abandon(JOB, {1, 2} if started else None)
    mine = scene.invoke(b"x", job=JOB._replace(number=2))
    scene.run(0.1)
    cancelled = [Item(sequence, b"", Status.CANCELLED) for sequence in range(started, 3)]
    assert scene.outcomes() == cancelled
    scene.invoker.abandon(JOB)
    scene.run(10)
    assert ran == [b"a", b"x"][1 - started :]
    assert scene.outcomes() == cancelled + [Item(0, b"a")] * started
    assert [item.payload for item in scene.outcomes(mine)] == [b"x"]


@pytest.mark.parametrize(("abandoned", "remaining"), [({0}, [[b"b", b"c"]]), ({1}, [[b"a", b"c"]]), (None, [])])
def test_abandoned_messages_are_removed_from_an_unstarted_batch(
    abandoned: set[int] | None, remaining: list[list[bytes]]
) -> None:
    """The other messages run, and an empty batch is not called."""
    ran = list[list[bytes]]()

    @palm.function(batch=8)
    def together(payloads: list[bytes]) -> list[bytes]:
        ran.append(payloads)
        return payloads

    scene = Scene({"f": together, "before": bytes.upper}, service_s=1.0)
    scene.invoke(b"x", function="before")
    batch = scene.invoke(b"a", b"b", b"c")
    scene.run(0.5)
    scene.invoker.abandon(JOB, abandoned)
    scene.run(5)
    gone = range(3) if abandoned is None else abandoned
    ends = {item.sequence: item.status for item in scene.outcomes(batch)}
    assert ran == remaining and ends == {place: Status.CANCELLED if place in gone else Status.OK for place in range(3)}


def test_coroutine_is_not_called_for_an_abandoned_batch() -> None:
    """It would get an empty list."""
    ran = list[list[bytes]]()

    @palm.function(batch=8)
    async def together(payloads: list[bytes]) -> list[bytes]:
        ran.append(payloads)
        return payloads

    scene = Scene({"f": together})
    scene.invoke(b"a", b"b")
    scene.invoker.abandon(JOB)
    scene.run(1)
    assert ran == [] and [item.status for item in scene.outcomes()] == [Status.CANCELLED] * 2


@pytest.mark.parametrize("options", [{}, {"retries": 1}])
def test_running_message_is_cancelled_only_when_its_job_is_over(options: dict[str, int]) -> None:
    """A temporarily unreachable client may return for the results of calls that have started."""
    seen: list[bool] = []

    @palm.function(**options)
    def poll_cancelled(payload: bytes) -> bytes:
        for _ in range(3):
            time.sleep(1)
            seen.append(current().cancelled)
        return payload

    scene = Scene({"f": poll_cancelled})
    scene.invoke(b"a")
    for is_over in (None, False, True):
        if is_over is not None:
            scene.invoker.abandon(JOB, is_over=is_over)
        scene.run(1.01)
    assert seen == [False, False, True]


def test_returning_client_gets_its_messages_run_again() -> None:
    """New invocations are not abandoned, even while the old calls are still queued."""
    scene = Scene({"f": bytes.upper}, service_s=1.0)
    scene.invoke(b"a", b"b")
    scene.run(0.5)
    scene.invoker.abandon(JOB)
    again = scene.invoke(b"a", b"b")
    scene.run(10)
    assert [item.status for item in scene.outcomes(0)] == [Status.CANCELLED, Status.OK]
    assert scene.outcomes(again) == [Item(0, b"A"), Item(1, b"B")]


def test_coroutines_run_concurrently() -> None:
    """Each result is delivered as soon as its coroutine ends."""

    async def handler(payload: bytes) -> bytes:
        await asyncio.sleep(int(payload) / 10)
        return payload

    scene = Scene({"f": handler})
    scene.invoke(*[b"%d" % wait for wait in (10, 1, 5)])
    scene.run(1.05)
    assert [item.sequence for item in scene.outcomes()] == [1, 2, 0]
    assert [round(at / S, 1) for at, _ in scene.finished] == [0.1, 0.5, 1.0]


def test_coroutines_of_an_ordered_sink_run_sequentially() -> None:
    """Otherwise a later message could overtake a slower one."""

    async def handler(payload: bytes) -> bytes:
        await asyncio.sleep(int(payload) / 10)
        return payload

    scene = Scene({"f": handler}, in_order=True)
    scene.invoke(b"5", b"1")
    scene.run(1)
    assert [(item.sequence, round(at / S, 1)) for at, event in scene.finished for item in items_of(event)] == [
        (0, 0.5),
        (1, 0.6),
    ]


@pytest.mark.parametrize("options", [{}, {"concurrency": 2}])
def test_coroutine_for_a_part_is_cancelled_at_the_part_deadline(options: dict[str, Any]) -> None:
    """The part expires however the coroutine handles the cancellation."""
    reached = list[bytes]()

    async def slow(payload: bytes) -> bytes:
        try:
            await asyncio.sleep(10)
        except asyncio.CancelledError:
            raise ValueError("not now") from None
        reached.append(payload)
        return payload

    scene = Scene({"f": palm.function(**options)(slow)})
    scene.run(5)
    scene.invoke(b"a", task=TaskKind.PART, expires=scene.host.now() + S)
    scene.run(1.01)
    assert [item.status for item in scene.outcomes()] == [Status.EXPIRED]
    scene.run(20)
    assert reached == []


@pytest.mark.parametrize(
    "options", [{}, {"retries": 1}, {"batch": 2}, {"concurrency": 2}, {"reducing": ReductionSettings()}]
)
@pytest.mark.parametrize("awaits", [False, True])
def test_function_logs_reach_the_instance_log(options: dict[str, Any], awaits: bool) -> None:
    """The current message is the first of a batch, or the second operand of a reduction."""

    def plain(payload: Any, *more: bytes) -> Any:
        logging.getLogger("of a function").warning("message %d", current().sequence)
        return payload

    async def coroutine(payload: Any) -> Any:
        return plain(payload)

    ring = LogRing()
    if "reducing" in options:
        scene = Scene({"f": plain}, ring=ring, **options)
    else:
        scene = Scene({"f": palm.function(**options)(coroutine if awaits else plain)}, ring=ring)
    scene.invoke(b"a", b"b")
    scene.run(1)
    first, last = "message 0", "message 1"
    expected = [first] if "batch" in options else [last] if "reducing" in options else [first, last]
    assert [line.text for line in ring.query()] == expected


@pytest.mark.parametrize("kind", ["plain", "async", "async with options", "retried", "batched"])
def test_instruments_are_notified_when_a_message_starts(kind: str) -> None:
    """They get the attempt number, and nothing for skipped messages."""

    @palm.function(retries=1)
    def retried(payload: bytes) -> bytes:
        return payload

    @palm.function(batch=8)
    def batched(payloads: list[bytes]) -> list[bytes]:
        return payloads

    functions: dict[str, Callable[..., Any]] = {
        "plain": bytes.upper,
        "async": upper,
        "async with options": upper_with_options,
        "retried": retried,
        "batched": batched,
    }
    scene = Scene({"f": functions[kind]})
    scene.invoke(b"a", b"b", attempts=[1, 4])
    scene.invoke(b"c", expires=0)
    scene.run(1)
    assert scene.started == [(0, 1), (1, 4)]


def test_exception_in_batch_results_fails_its_message() -> None:
    """The effect is the same as if the function had raised it for that message."""

    @palm.function(batch=8)
    def together(payloads: list[bytes]) -> list[Any]:
        return [payloads[0], KeyError("gone"), payloads[2]]

    scene = Scene({"f": together})
    scene.invoke(b"a", b"b", b"c")
    scene.run(1)
    first, failed, last = scene.outcomes()
    assert (first.payload, last.payload) == (b"a", b"c")
    assert isinstance(failed.payload, Failure) and (failed.payload.kind, failed.payload.text) == ("KeyError", "'gone'")


def test_messages_of_a_failed_batch_are_retried_alone() -> None:
    """One bad message then does not permanently fail the others."""
    sizes = list[int]()

    @palm.function(batch=8, retries=1)
    def together(payloads: list[bytes]) -> list[bytes]:
        sizes.append(len(payloads))
        if b"bad" in payloads:
            raise ValueError("it is bad")
        return payloads

    scene = Scene({"f": together}, service_s=0.5)
    scene.invoke(b"a", b"bad", b"b")
    scene.run(0.6)
    assert [item.status for item in scene.outcomes()] == [Status.BUSY] * 3
    scene.invoke(b"c", b"d")
    again = scene.invoke(b"a", b"bad", b"b", tries=1)
    scene.run(5)
    assert sorted(sizes) == [1, 1, 1, 2, 3]
    assert [(item.sequence, item.status) for item in scene.outcomes(again) if item.status] == [(1, Status.FAILED)]


def test_async_generator_gives_several_results() -> None:
    """This holds with and without function options."""

    async def twice(payload: bytes) -> Any:
        yield payload
        yield payload

    for function in (twice, palm.function(concurrency=2)(twice)):
        assert outcome_of(function).status == Status.MANY


def test_current_message_is_unavailable_outside_a_function() -> None:
    with pytest.raises(LookupError, match="only available while a function is handling a message"):
        current()


def test_every_item_has_exactly_one_outcome() -> None:

    def handler(payload: bytes) -> Any:
        return {b"a": payload, b"b": None, b"c": "text"}.get(payload) if payload != b"d" else raiser(Stop())(payload)

    scene = Scene({"f": handler})
    scene.invoke(b"a", b"b", b"c", b"d", b"e")
    scene.run(1)
    assert not scene.invoker._reporter.open, "finished invocations are forgotten"
    found: list[Payload] = [item.payload for item in scene.outcomes()]
    assert [item.sequence for item in scene.outcomes()] == [0, 1, 2, 3, 4] and len(found) == 5
    assert [item.status for item in scene.outcomes()] == [
        Status.OK,
        Status.EMPTY,
        Status.FAILED,
        Status.FAILED,
        Status.EMPTY,
    ]


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        ("text", "returned str, but bytes are needed: encode it"),
        (b"x" * 101, "returned 101 bytes, over the limit of 100 (keep less for each key)"),
    ],
)
def test_reducer_runs_like_other_functions(result: Any, expected: str) -> None:
    """It can see its message, its result is validated, and expired messages are not folded."""
    at = list[int]()

    def fold(remaining: bytes, right: bytes) -> Any:
        at.append(current().sequence)
        return remaining + right if right == b"b" else result

    scene = Scene({"f": fold}, service_s=1.0, reducing=ReductionSettings(), max_payload_bytes=100)
    scene.invoke(b"a", b"b", b"c", b"b", b"d", expires=scene.host.now() + round(3.5 * S))
    scene.run(5)
    ends = {item.sequence: item for item in scene.outcomes()}
    assert at == [1, 2, 3] and scene.started == [(0, 1), (1, 1), (2, 1), (3, 1)]
    assert [ends[place].status for place in range(5)] == [Status.FOLDED, *[Status.ABSORBED] * 3, Status.EXPIRED]
    [entry] = decode_tables(ends[0].payload)
    assert entry.failed and expected.encode() in entry.value
