"""A generator with `live=True` waits for its reader, keeps no results, and never runs twice."""

from __future__ import annotations

import asyncio
import itertools
import logging
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from pathlib import Path

import pytest

import palm
from palm import FateUnknown, Files, HandlerFailed, RegisteredServer
from palm.core.client.node import ClientNode
from palm.core.control import LiveReport, LiveResults
from palm.core.event import ControlReceived
from palm.core.live.limits import FIRST_WINDOW_BYTES, FIRST_WINDOW_RESULTS, MAX_WINDOW_RESULTS
from palm.core.server.live_streams import MAX_IN_TRANSIT_BYTES
from palm.core.server.node import ServerNode
from palm.errors import BadRequest, DeadlineExpired, WaitTimeout
from palm.runtime.user_code.declarations.functions import functions_of
from palm.testing import Simulation, explore, simulate
from tests.support.examples import sampled, seeds

KINDS = ["count", "count_in_thread", "count_async"]
LEASE_S = 5


class Log:
    """Counts what the generators of a test have done."""

    def __init__(self) -> None:
        self.starts = self.yields = self.ends = 0


def feed_server(log: Log) -> type:
    class Feed(RegisteredServer):
        @palm.rpc(live=True)
        def count(self, to: int | None = None, size: int = 0, every: float = 0, then: str = "") -> Iterator[str]:
            log.starts += 1
            try:
                for number in itertools.islice(itertools.count(), to):
                    log.yields += 1
                    yield str(number).ljust(size)
                    if every:
                        time.sleep(every)
                end_with(then)
            finally:
                log.ends += 1

        @palm.rpc(live=True, concurrency=1)
        def count_in_thread(
            self, to: int | None = None, size: int = 0, every: float = 0, then: str = ""
        ) -> Iterator[str]:
            yield from self.count(to, size, every, then)

        @palm.rpc(live=True)
        async def count_async(
            self, to: int | None = None, size: int = 0, every: float = 0, then: str = ""
        ) -> AsyncIterator[str]:
            log.starts += 1
            try:
                for number in itertools.islice(itertools.count(), to):
                    log.yields += 1
                    yield str(number).ljust(size)
                    if every:
                        await asyncio.sleep(every)
                end_with(then)
            finally:
                log.ends += 1

        @palm.rpc(live=True, timeout=1, concurrency=2)
        def count_for_a_second(self) -> Iterator[str]:
            yield from self.count()

        def echo(self, text: str) -> str:
            return text

    return Feed


def end_with(kind: str) -> None:
    if kind == "exception":
        raise ValueError("the source has failed")
    if kind == "answer":
        raise palm.ApplicationError("no such symbol", status=404)


@pytest.fixture
def log() -> Log:
    return Log()


@pytest.fixture
def sim(log: Log):
    with simulate(feed_server(log), seed=1) as sim:
        yield sim


def numbers(results) -> list[int]:
    return list(map(int, results))


def read_until(error: type[Exception], results) -> list[int]:
    received = []
    with pytest.raises(error):
        received.extend(map(int, results))
    assert received == list(range(len(received)))
    return received


@pytest.mark.parametrize("kind", KINDS)
def test_results_arrive_in_order_and_count_as_one_message(sim, log: Log, kind: str) -> None:
    results = sim.client().stream(f"feed.{kind}", {"to": 3 * MAX_WINDOW_RESULTS})

    assert numbers(results) == list(range(3 * MAX_WINDOW_RESULTS))
    assert (results.job.ledger.sent, results.job.ledger.delivered, log.starts, log.ends) == (1, 1, 1, 1)
    assert (sim.count("handling"), sim.count("answered")) == (1, 1)


def test_async_client_reads_results_larger_than_the_window(sim) -> None:
    async def read() -> list[int]:
        return [len(result) async for result in client.stream("feed.count_async", {"to": 3, "size": 17 << 20})]

    client = sim.async_client()
    assert sim.complete(read()) == [17 << 20] * 3


def test_middleware_runs_once_and_does_not_limit_the_results(log: Log) -> None:
    calls = Log()

    class Feed(feed_server(log)):
        @palm.middleware
        def around(self, call):
            calls.starts += 1
            yield
            calls.ends += 1

    with simulate(Feed, seed=1) as sim:
        assert sum(1 for _ in sim.client().stream("feed.count", {"to": 66_000})) == 66_000
    assert (calls.starts, calls.ends) == (1, 1)


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("size", "ahead"), [(0, FIRST_WINDOW_RESULTS), (1 << 16, FIRST_WINDOW_BYTES >> 16)])
def test_generator_waits_for_a_paused_reader(sim, log: Log, kind: str, size: int, ahead: int) -> None:
    results = sim.client().stream(f"feed.{kind}", {"size": size})
    next(results)

    sim.run(90)

    assert ahead <= log.yields <= 2 * ahead
    assert numbers(itertools.islice(results, 3 * ahead)) == list(range(1, 3 * ahead + 1))
    results.close()


@pytest.mark.parametrize("kind", ["count_in_thread", "count_async"])
def test_waiting_generator_leaves_its_instance_working(sim, kind: str) -> None:
    """The instance answers calls, and neither it nor the job is shown as stuck."""
    client = sim.client()
    results = client.stream(f"feed.{kind}", {})
    next(results)
    sim.run(40)

    [status], [running] = client.survey(), sim.client().running_jobs()
    assert (status.state, status.pong.in_flight) == ("working", 1)
    assert (running.job.still_s, running.progress) == (0, "0 of 1 messages ended")
    assert "live stream" in running.explanation
    assert client.call("feed.echo", "hello", timeout=1) == b"hello"
    results.close()


def test_concurrency_counts_a_stream_until_it_ends(sim, log: Log) -> None:
    client = sim.client()
    first, second = client.stream("feed.count_in_thread", {}), client.stream("feed.count_in_thread", {"to": 2})
    next(first)
    sim.run(60)
    assert log.starts == 1

    first.close()

    assert numbers(second) == [0, 1]


@pytest.mark.parametrize("clients", [1, 4])
def test_streams_find_the_instances_with_a_free_slot(log: Log, clients: int) -> None:
    with simulate(feed_server(log), instances=4, seed=2) as sim:
        readers = [sim.client(timeout=3) for _ in range(clients)]
        streams = []
        for index in range(4):
            streams.append(readers[index % clients].stream("feed.count_in_thread", {}))
            assert next(streams[-1]) == b"0"
            sim.run(2)
        for stream in streams:
            stream.close()


def test_only_the_users_timeout_limits_silence(sim) -> None:
    client = sim.client()

    assert numbers(client.stream("feed.count_async", {"to": 2, "every": 100})) == [0, 1]
    assert read_until(WaitTimeout, client.stream("feed.count_async", {"every": 100}, timeout=5)) == [0]


@pytest.mark.parametrize("seed", seeds(20))
def test_faulty_network_loses_nothing(log: Log, seed: int) -> None:
    with simulate(feed_server(log), seed=seed) as sim:
        client = sim.client()
        client.call("feed.echo", "")
        for fault in ("lose", "twice", "shuffle"):
            sim.inject(fault, link="client <-> feed[0]", chance=0.15, seconds=100)
        sim.inject("reset", link="client <-> feed[0]", at=sim.now + 0.3)
        sim.at(sim.now + 1, lambda: sim.cut("client <-> feed[0]", 8))
        paced = client.stream("feed.count_async", {"to": 200, "every": 0.01})
        large = client.stream("feed.count_in_thread", {"to": 100, "size": 200_000})
        fast = client.stream("feed.count_async", {"to": 12_000})

        assert [numbers(fast), numbers(large), numbers(paced)] == [list(range(to)) for to in (12_000, 100, 200)]
    assert log.starts == 3


def test_many_streams_share_a_slow_link_without_sending_anything_twice(sim, log: Log) -> None:
    sim.inject("throttle", link="feed[0] -> client", rate=2_000_000, seconds=100)
    client = sim.client()
    streams = [client.stream("feed.count_async", {"to": 6, "size": 1_000_000}) for _ in range(8)]
    began = sim.now

    assert [numbers(stream) for stream in streams] == [list(range(6))] * 8
    assert 24 <= sim.now - began < 26


def test_window_grows_only_for_a_reader_that_keeps_up(sim, log: Log) -> None:
    """The fast reader needs about one round trip for each 16 MiB, and the slow one has far less waiting for it."""
    sim.inject("slow", link="client <-> feed[0]", by=0.05, seconds=100)
    client = sim.client()
    client.call("feed.echo", "")
    began = sim.now
    assert sum(1 for _ in client.stream("feed.count", {"to": 84, "size": 1 << 20})) == 84
    assert sim.now - began < 9 * 0.1

    slow = client.stream("feed.count", {"size": 1 << 20})
    for _ in range(30):
        next(slow)
        sim.run(0.2)
    assert log.yields - 84 - 30 <= 8
    slow.close()


def test_lost_message_is_sent_again(sim, log: Log) -> None:
    client = sim.client()
    client.call("feed.echo", "")
    sim.inject("lose", link="client -> feed[0]", chance=1, seconds=0.2)
    sim.run(0.01)

    assert numbers(client.stream("feed.count", {"to": 2})) == [0, 1]
    assert log.starts == 1


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("ending", "error"), [("exception", HandlerFailed), ("answer", palm.ApplicationError)])
def test_error_arrives_after_the_results(sim, kind: str, ending: str, error: type[Exception]) -> None:
    assert len(read_until(error, sim.client().stream(f"feed.{kind}", {"to": 3_000, "then": ending}))) == 3_000


def test_timeout_of_the_function_closes_a_waiting_generator(sim, log: Log) -> None:
    results = sim.client().stream("feed.count_for_a_second", {})
    sim.run(20)

    assert log.ends == 1
    assert len(read_until(HandlerFailed, results)) == log.yields


@pytest.mark.parametrize(
    ("fault", "within_s"),
    [
        (lambda sim: sim.crash("feed[0]"), 1),
        (lambda sim: sim.freeze("feed[0]", 20), LEASE_S + 1),
        (lambda sim: sim.drain("feed[0]"), 30),
        (lambda sim: sim.cut("client <-> feed[0]", 40), 32),
    ],
    ids=["kill", "freeze", "drain", "partition"],
)
def test_lost_instance_ends_the_stream_and_nothing_runs_again(sim, log: Log, fault, within_s: float) -> None:
    results = sim.client().stream("feed.count_async", {"every": 0.5})
    assert next(results) == b"0"
    sim.scale("feed", 2)
    sim.run(2.2)
    began = sim.now

    fault(sim)

    received = []
    with pytest.raises(FateUnknown, match="live stream of feed.count_async was cut"):
        received.extend(map(int, results))
    assert received == list(range(1, len(received) + 1)) and len(received) >= 4
    assert sim.now - began < within_s
    sim.run(45)
    assert log.starts == 1


@pytest.mark.parametrize("kind", KINDS)
def test_drain_closes_a_waiting_generator_and_lets_a_short_stream_finish(sim, log: Log, kind: str) -> None:
    client = sim.client()
    paused, short = client.stream(f"feed.{kind}", {}), client.stream("feed.count_async", {"to": 10, "every": 1})
    sim.run(1)

    sim.drain("feed[0]")
    sim.run(29.5)

    assert log.ends == 2
    assert numbers(short) == list(range(10))
    assert len(read_until(FateUnknown, paused)) == FIRST_WINDOW_RESULTS


@pytest.mark.parametrize(
    ("kind", "every"), [("count", 0), ("count_in_thread", 0), ("count_async", 0), ("count_async", 1_000)]
)
@pytest.mark.parametrize("leaving", ["close", "close the client", "kill", "deadline"])
def test_generator_is_closed_when_its_reader_leaves(sim, log: Log, kind: str, every: float, leaving: str) -> None:
    client = sim.client()
    results = client.stream(f"feed.{kind}", {"every": every}, deadline=2 if leaving == "deadline" else None)
    assert next(results) == b"0"
    sim.run(1.5)
    assert log.ends == 0

    if leaving == "close":
        results.close()
    elif leaving == "close the client":
        client.close()
    elif leaving == "kill":
        sim.crash(client)
    sim.run(LEASE_S + 2 if leaving == "kill" else 1)

    assert log.ends == 1
    if leaving == "deadline":
        with pytest.raises(DeadlineExpired):
            list(results)


def test_reader_that_was_taken_for_dead_learns_that_its_stream_is_over(sim, log: Log) -> None:
    client = sim.client()
    results = client.stream("feed.count_async", {"every": 1_000})
    assert next(results) == b"0"

    sim.freeze(client, 15)
    sim.run(17)

    assert (log.starts, log.ends, results.job.ledger.failed) == (1, 1, 1)
    assert read_until(FateUnknown, results) == []


def test_reader_whose_connection_returns_learns_that_its_quiet_stream_is_over(sim, log: Log) -> None:
    """No frame of the stream is due in either direction, so only the client's check can reveal the loss."""
    client = sim.client()
    results = client.stream("feed.count_async", {"every": 1_000}, timeout=30)
    assert next(results) == b"0"
    sim.run(2)

    sim.cut("client <-> feed[0]", 15)
    sim.cut("client <-> registry", 15)
    sim.run(14)
    assert log.ends == 1

    assert read_until(FateUnknown, results) == []


def test_abandoned_streams_give_back_their_share_of_the_connection(sim) -> None:
    """Each is closed with a whole window in transit. Together, that is more than a client may have unconfirmed."""
    client = sim.client(timeout=10)
    sim.inject("slow", link="client <-> feed[0]", by=0.05, seconds=100)
    lasting = client.stream("feed.count_async", {"to": 30, "every": 1})  # keeps the instance's record of this client
    assert next(lasting) == b"0"

    for _ in range(2 + MAX_IN_TRANSIT_BYTES // FIRST_WINDOW_BYTES):
        abandoned = client.stream("feed.count_async", {"size": FIRST_WINDOW_BYTES})
        sim.run(0.01)
        abandoned.close()
        sim.run(1)

    assert numbers(lasting) == list(range(1, 30))


@pytest.mark.parametrize("secure_at", [0, 12])
def test_stream_works_in_secure_mode_and_through_the_switch(log: Log, secure_at: float) -> None:
    """A break of the connection must not be taken for the death of a client whose record has another key."""
    with Simulation(seed=1, can_be_secure=True) as sim:
        sim.serve(feed_server(log))
        sim.inject("secure", at=secure_at)
        sim.run(10)
        sim.at(20, lambda: sim.cut("client <-> feed[0]", 6))
        results = sim.client().stream("feed.count_async", {"to": 40, "every": 0.5, "size": 50_000})

        assert numbers(results) == list(range(40))


class Relay(RegisteredServer):
    @palm.rpc(live=True, concurrency=2)
    def relay(self, every: float) -> Iterator[str]:
        for result in self.remote(Source.count_async, server="feed")(every=every):
            yield self.call("feed.echo", result, returns=str) if every else result

    @palm.rpc(live=True)
    async def relay_async(self, every: float) -> AsyncIterator[str]:
        async for result in self.aremote(Source.count_async, server="feed")(every=every):
            yield await self.acall("feed.echo", result, returns=str) if every else result


class Source(RegisteredServer):
    @palm.rpc(live=True)
    async def count_async(self, every: float) -> AsyncIterator[str]:
        yield "only its signature is used"


@pytest.mark.parametrize("relay", ["relay", "relay_async"])
@pytest.mark.parametrize("every", sampled([0, 32], in_ci=[0]))
def test_function_reads_another_servers_live_stream(sim, log: Log, relay: str, every: float) -> None:
    """Backpressure and the reader's departure reach the source, and nested calls work for as long as it stays."""
    sim.serve(Relay)
    results = sim.client().stream(f"relay.{relay}", {"every": every})
    assert numbers(itertools.islice(results, 3)) == [0, 1, 2]
    sim.run(5)
    assert log.yields <= 3 * MAX_WINDOW_RESULTS

    results.close()
    sim.run(1)

    assert (log.starts, log.ends) == (1, 1)


@pytest.mark.parametrize("relay", ["relay", "relay_async"])
def test_function_stops_reading_a_blocked_generator_when_its_own_reader_leaves(log: Log, relay: str) -> None:
    """A `def` generator cannot answer a request to stop before its next `yield`."""

    class Feed(feed_server(log)):
        @palm.rpc(live=True, concurrency=1)
        def count_async(self, every: float) -> Iterator[str]:
            yield from self.count(every=every)

    with simulate(Feed, seed=1) as sim:
        sim.serve(Relay)
        client = sim.client()
        results = client.stream(f"relay.{relay}", {"every": 20})
        assert next(results) == b"0"

        results.close()
        sim.run(3)

        in_flight = {status.instance.server: status.pong.in_flight for status in client.survey()}
        assert in_flight == {"relay": 0, "feed": 1}


def test_everything_but_a_stream_of_one_stage_is_refused(sim, log: Log) -> None:
    client = sim.client()
    attempts = {
        "call": lambda: client.call("feed.count", {}),
        "job": lambda: list(client.map([{}], "feed.count")),
        "task": lambda: client.enqueue("feed.count", {}).result(timeout=10),
        "only stage": lambda: list(client.stream(["feed.echo", "feed.count"], "{}")),
    }
    for word, attempt in attempts.items():
        with pytest.raises(palm.PalmError, match=f"feed.count has live=True.*{word}.*read it with `stream`"):
            attempt()
    assert log.starts == 0


@pytest.mark.parametrize("direct", [False, True])
def test_named_job_is_refused(log: Log, tmp_path: Path, direct: bool) -> None:
    (tmp_path / "in.jsonl").write_text("{}\n")
    with Simulation(seed=1) as sim:
        sim.serve(feed_server(log), allow_files=[tmp_path])
        with pytest.raises(BadRequest, match="feed.count has live=True.*a job.*read it with `stream`"):
            sim.client().run("export", Files(tmp_path / "in.jsonl"), "feed.count", direct=direct)
    assert log.starts == 0


@pytest.mark.parametrize("live", [False, True])
def test_only_a_program_with_the_option_gets_live_frames(live: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    class Feed(RegisteredServer):
        @palm.rpc(live=live)
        async def count(self, to: int) -> AsyncIterator[int]:
            for number in range(to):
                yield number
                await asyncio.sleep(0.1)

    received: set[type] = set()

    def recording(handle):
        def record(node, event, now):
            if isinstance(event, ControlReceived):
                received.add(type(event.control))
            return handle(node, event, now)

        return record

    for node in (ClientNode, ServerNode):
        monkeypatch.setattr(node, "handle", recording(node.handle))
    with simulate(Feed, instances=2, seed=1) as sim:
        client = sim.client()
        sim.inject("lose", link="client <-> feed[0]", chance=0.2, seconds=30)
        streams = [client.stream("feed.count", {"to": 50}) for _ in range(4)]
        sim.run(2)
        streams.pop().close()
        sim.scale("feed", 3)
        sim.crash("feed[1]")
        sim.drain("feed[0]")
        for stream in streams:
            with suppress(FateUnknown):
                list(stream)

    assert (LiveResults in received) == live
    assert LiveReport in received  # without the option, it reports a gap in the previews


def test_deploy_that_adds_the_option_serves_streams_from_both_versions(log: Log) -> None:
    class Earlier(RegisteredServer):
        @palm.rpc
        def count(self, to: int) -> Iterator[str]:
            yield from map(str, range(to))

    with simulate(Earlier, name="feed", instances=2, seed=1) as sim:
        client = sim.client()
        sim.upgrade("feed", feed_server(log))
        for _ in range(30):
            assert numbers(client.stream("feed.count", {"to": 3})) == [0, 1, 2]
            sim.run(0.5)
    assert 0 < log.starts < 30


@pytest.mark.parametrize("is_rolling", [False, True])
def test_deploy_that_adds_the_option_repeats_no_result_of_a_running_stream(log: Log, is_rolling: bool) -> None:
    class Earlier(RegisteredServer):
        @palm.rpc
        async def count_async(self, to: int, every: float) -> AsyncIterator[str]:
            for number in range(to):
                yield str(number)
                await asyncio.sleep(every)

    with simulate(Earlier, name="feed", seed=1) as sim:
        results = sim.client().stream("feed.count_async", {"to": 50, "every": 1})
        sim.run(3)
        if is_rolling:
            sim.upgrade("feed", feed_server(log))
        else:
            sim.crash("feed[0]")
            sim.run(2)
            sim.serve(feed_server(log))

        assert len(read_until(FateUnknown, results)) >= 3
        sim.run(1)
        assert log.starts == log.ends


@pytest.mark.parametrize("to", [1, 20])
def test_deploy_that_adds_the_option_ignores_the_late_reply_of_the_first_run(log: Log, to: int) -> None:
    class Earlier(RegisteredServer):
        @palm.rpc
        async def count_async(self, to: int, every: float) -> AsyncIterator[str]:
            await asyncio.sleep(14)
            for number in range(to):
                yield str(number)

    version = Earlier
    with simulate(lambda: version(), name="feed", seed=1) as sim:
        results = sim.client().stream("feed.count_async", {"to": to, "every": 20 / to})
        sim.run(2)
        sim.cut("client <-> feed[0]", 8)
        sim.run(4)
        version = feed_server(log)
        sim.scale("feed", 2)

        assert numbers(results) == list(range(to))
        assert log.starts == 1


@pytest.mark.parametrize("option", [{"process": True}, {"batch": 2}, {"retries": 1}], ids=lambda option: [*option][0])
def test_conflicting_option_is_refused(option: dict) -> None:
    def prices(self, symbol):
        yield symbol

    with pytest.raises(BadRequest, match=f"has live=True and {[*option][0]}=.*remove"):
        palm.function(live=True, **option)(prices)


@pytest.mark.parametrize("kind", [palm.ButterflyServer, palm.SourceServer, palm.SinkServer, palm.ReduceServer])
def test_other_kind_of_server_is_refused(kind: type) -> None:
    class Feed(kind):
        @palm.function(live=True)
        def prices(self, symbol):
            yield symbol

    with pytest.raises(BadRequest, match=f"a {kind.__name__} does not support: move it to a RegisteredServer"):
        functions_of(object.__new__(Feed), ["prices"])


def test_function_that_does_not_yield_is_refused() -> None:
    class Feed(RegisteredServer):
        @palm.function(live=True)
        def price(self, symbol):
            return symbol

    with pytest.raises(BadRequest, match="not a generator: yield its results"):
        functions_of(object.__new__(Feed), ["price"])


def test_start_warns_only_of_a_generator_on_the_main_thread(log: Log, caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.WARNING), simulate(feed_server(log), seed=1) as sim:
        sim._let_servers_start()

    [warning] = [record.getMessage() for record in caplog.records if "main thread" in record.getMessage()]
    assert warning.startswith("function 'count' has live=True and no concurrency")


class Ledger(RegisteredServer):
    @palm.rpc(live=True)
    async def entries(self, start: int) -> AsyncIterator[int]:
        for position in range(start, 4):
            yield position
            await asyncio.sleep(0.1)


@explore(budget_s=3)
def test_reader_that_subscribes_again_gets_every_entry_once(sim) -> None:
    sim.serve(Ledger, instances=2)
    client, received = sim.client(), []
    for _ in range(5):
        try:
            received.extend(client.remote(Ledger.entries)(start=len(received)))
            break
        except FateUnknown:
            continue
    assert received == [0, 1, 2, 3]
