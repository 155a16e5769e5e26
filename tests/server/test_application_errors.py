"""An `ApplicationError` reaches the caller as an answer, and does not count as a fault."""

import json
import logging
import pickle
import traceback

import pytest

import palm
from palm.core.scheduling.outliers import Health
from palm.testing import Simulation, simulate
from tests.gateway.test_metrics_under_faults import scrape_repeatedly, total
from tests.test_otel import traces  # noqa: F401  # a fixture

DETAILS = {"isbn": [1, None, "é\0"]}


class NoSuchBook(palm.ApplicationError):
    status = 404


class Forbidden(palm.ApplicationError, palm.Forbidden):
    status = 403


def missing():
    return NoSuchBook("no such book", details=DETAILS)


class Library(palm.RegisteredServer):
    def echo(self, payload):
        return payload

    def plain(self, payload):
        raise missing()

    async def coroutine(self, payload):
        raise missing()

    def generator(self, payload):
        yield payload
        raise missing()

    async def async_generator(self, payload):
        yield payload
        raise missing()

    @palm.function(concurrency=2, timeout=5)
    def thread(self, payload):
        raise missing()

    @palm.function(process=True)
    def child(self, payload):
        raise missing()

    @palm.function(batch=4)
    def batch(self, payloads):
        return [missing() for _ in payloads]

    @palm.function(retries=2, backoff=0.01, retry_on=NoSuchBook)
    def retried(self, payload):
        raise missing()

    def bug(self, payload):
        return {}["shelf"]

    def invalid(self, payload):
        raise palm.ApplicationError("down", status=503)

    async def relay(self, route: str):
        try:
            await self.acall(route, b"")
        except NoSuchBook:
            raise

    async def pass_on(self, payload):
        try:
            await self.acall("library.plain", b"")
        except NoSuchBook as error:
            raise type(error)(error.text, details=error.details) from error


class Guarded(Library):
    @palm.middleware
    def translate(self, call):
        if call.function == "echo":
            raise Forbidden("members only")
        try:
            yield
        except KeyError as error:
            raise missing() from error


class Pool(palm.ButterflyServer):
    plain, retried = Library.plain, Library.retried


class Parts(palm.ScatterGatherServer):
    plain = Library.plain

    def scatter(self, payload):
        yield from [payload] * 3

    def gather(self, parts):
        return b""


KINDS = ["plain", "coroutine", "generator", "async_generator", "thread", "child", "batch", "retried", "pass_on"]


def error_of(function, *arguments):
    with pytest.raises(palm.HandlerFailed) as raised:
        function(*arguments)
    return raised.value


def assert_is_the_answer(error):
    assert isinstance(error, NoSuchBook) and isinstance(error, palm.HandlerFailed)
    assert (error.kind, error.text, error.status, error.details) == ("NoSuchBook", "no such book", 404, DETAILS)
    assert error.cause is None


@pytest.fixture
def client(tmp_path):
    with Simulation(seed=1) as sim:
        sim.serve(Library, name="library", allow_files=[tmp_path])
        yield sim.client()


@pytest.mark.parametrize(
    ("server", "function"),
    [
        *((Library, kind) for kind in KINDS),
        *((Guarded, kind) for kind in ("bug", "batch", "async_generator")),
        (Pool, "plain"),
        (Pool, "retried"),
        (Parts, "plain"),
    ],
)
def test_answer_arrives_however_the_message_was_sent_and_is_not_a_fault(server, function, monkeypatch, caplog):
    faults, record = [], Health.record

    def observe(health, succeeded, failed, now=0):
        faults.append(failed)
        record(health, succeeded, failed, now)

    monkeypatch.setattr(Health, "record", observe)
    caplog.set_level(logging.DEBUG, "palm.server")
    with Simulation(seed=1) as sim:
        sim.serve(server, name="library", instances=3)
        sim.serve(Library, name="desk")
        scrapes, client, route = scrape_repeatedly(sim), sim.client(), f"library.{function}"
        sim.run(3)
        job = client.job([b"x"] * 12, ["desk.echo", route, "desk.echo"], errors="yield")
        errors = [
            error_of(client.call, route, b"x"),
            error_of(list, client.stream(route, b"x")),
            error_of(client.enqueue(route, b"x").result),
            *client.submit(job),
        ]
        sim.run(10)
        assert json.loads(client.call("library._stats", b""))["counters"]["failed"] == 0
    for error in errors:
        assert_is_the_answer(error)
    assert errors[0].definite == (function != "retried" and server is not Parts)
    assert not errors[-1].definite and job.ledger.failed == 12
    assert faults and not any(faults)
    assert total(scrapes[-1], "palm_messages_failed_total") == total(scrapes[-1], "palm_messages_retried_total") == 0
    counted = total(scrapes[-1], "palm_application_errors_total", function=function)
    assert counted >= 15 if server is Parts else counted == 15
    assert {record.levelname for record in caplog.records if "NoSuchBook" in record.getMessage()} == {"DEBUG"}


def test_class_that_is_named_like_a_palm_error_sets_no_cause():
    with simulate(Guarded, name="library") as sim:
        error = error_of(sim.client().call, "library.echo", b"")
    assert isinstance(error, Forbidden) and (error.status, error.cause, error.definite) == (403, None, True)


@pytest.mark.parametrize("process", [False, True])
@pytest.mark.parametrize(
    ("retry_on", "tries"),
    [(Exception, 1), (LookupError, 1), (Forbidden, 1), (NoSuchBook, 3), (palm.ApplicationError, 3)],
)
def test_answer_is_retried_only_if_an_application_error_class_is_listed(retry_on, tries, process):
    class Lent(NoSuchBook, LookupError):
        pass

    class Desk(palm.RegisteredServer):
        @palm.function(retries=2, retry_on=retry_on, process=process)
        def borrow(self, payload):
            raise Lent(details=self.message.tries)

    with simulate(Desk, name="desk") as sim:
        error = error_of(sim.client().call, "desk.borrow", b"")
    assert isinstance(error, Lent) and error.details == tries


def test_uncaught_answer_of_a_nested_call_is_an_ordinary_failure(client, caplog):
    error = error_of(client.call, "library.relay", "library.plain")
    assert type(error) is palm.HandlerFailed and (error.kind, error.cause) == ("HandlerFailed", None)
    assert [record.levelname for record in caplog.records if "library.relay" in record.getMessage()] == ["ERROR"]


def test_invalid_status_is_an_ordinary_failure_at_the_users_line(client):
    error = error_of(client.call, "library.invalid", b"")
    assert type(error) is palm.HandlerFailed and error.definite and error.cause is None
    assert "status is 503" in error.text and error.place.startswith(__file__)


def test_only_faults_fail_a_span(traces, client):  # noqa: F811  # the fixture
    error_of(client.call, "library.relay", "library.plain")
    error_of(client.call, "library.invalid", b"")
    spans = traces.exporter.get_finished_spans()
    assert {(span.name, span.status.is_ok) for span in spans} == {
        ("library/plain", True),
        ("library/relay", False),
        ("library/invalid", False),
    }


@pytest.mark.parametrize("direct", [False, True])
def test_failed_row_keeps_the_answer(client, tmp_path, direct):
    (tmp_path / "in.jsonl").write_text("1\n2\n")
    source, sink = palm.Files(tmp_path / "in.jsonl"), palm.Files(tmp_path / "out/{id}.jsonl")
    run = client.run("loans", source, "library.plain", into=sink, direct=direct, max_failures=None)
    first, second = run.failures()
    assert_is_the_answer(first.error)
    assert_is_the_answer(second.error)


class Sum(palm.ReduceServer):
    def add(self, left: int, right: int) -> int:
        raise missing()


class Pairs(palm.MapReduceServer):
    add = Sum.add

    def map(self, number: int) -> list[tuple[str, int]]:
        return [("all", number)]


@pytest.mark.parametrize("server", [Sum, Pairs])
def test_reduction_can_answer(server):
    with simulate(server, name="sum") as sim:
        error = error_of(list, sim.client().map(range(50), "sum.add"))
    assert isinstance(error, NoSuchBook) and error.details == DETAILS
    assert error.text == "no such book" if server is Sum else "all" in error.text


def test_failed_event_of_a_stream_keeps_the_answer():
    class Loans(palm.KeyedServer):
        def key(self, number: int) -> str:
            return "all"

        def update(self, state: int | None, number: int) -> tuple[int, int]:
            raise missing()

    with simulate(Loans, name="loans") as sim:
        [failure] = sim.client().run("loans", [1], "loans.update", max_failures=None).failures()
    assert_is_the_answer(failure.error)


def test_traceback_shows_the_servers_frames(client):
    direct, nested = error_of(client.call, "library.bug", b""), error_of(client.call, "library.relay", "library.bug")
    stored = error_of(client.enqueue("library.bug", b"").result)
    for error in (direct, stored, pickle.loads(pickle.dumps(direct))):
        assert 'return {}["shelf"]' in "".join(traceback.format_exception(error))
        assert str(error).endswith("attempt 1)") and not hasattr(error, "__notes__")
    own_frames = nested.remote_traceback
    assert "in relay" in own_frames and "in bug" not in own_frames


def test_unread_answers_are_logged_at_debug(client, caplog):
    caplog.set_level(logging.DEBUG, "palm.client")
    job = client.job([b""], "library.plain")
    client.submit()
    job.wait()
    assert [record.levelname for record in caplog.records if "the job to" in record.getMessage()] == ["DEBUG"]
