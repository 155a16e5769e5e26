"""Named jobs in the simulator: recording, resuming, fencing, retrying, and sources and sinks of the user's own."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

import pytest

import palm
from palm import (
    Batch,
    Connector,
    HandlerFailed,
    JobChanged,
    JobTakenOver,
    JournalError,
    NoSuchFunction,
    NoSuchJob,
    ReduceServer,
    RegisteredServer,
    ResultRejected,
    Unreadable,
    UnreadableRecord,
)
from palm.errors import BadRequest, ClientKilled
from palm.named_jobs import job_threads, queues, sender
from palm.testing import Simulation, explore

RAN: list[tuple[object, str]] = []
BROKEN: set[int] = set()


@dataclass
class Point:
    x: int


class Work(RegisteredServer):
    def square(self, n: int) -> int:
        RAN.append((n, self.message.id))
        if n in BROKEN:
            raise ValueError(n)
        return n * n

    def below(self, n: int) -> Iterator[int]:
        yield from range(n)

    def echo(self, payload: bytes) -> bytes:
        return payload

    def upper(self, text: str) -> str:
        return text.upper() + self.message.headers.get("suffix", "")

    async def wait(self, seconds: int) -> int:
        RAN.append((seconds, self.message.id))
        await asyncio.sleep(seconds)
        return seconds

    @palm.function(at_most_once=True)
    def once(self, n: int) -> int:
        return n


class Total(ReduceServer):
    def add(self, one: int, other: int) -> int:
        return one + other


class Pairs:
    """A source that reads two records at a time from a list that may still grow. A None in the list ends it."""

    def __init__(self, records: list) -> None:
        self.records = records
        self.acks: list[object] = []

    def read(self, position):
        start = 0 if position is None else int(position.removeprefix("r")) + 1
        found = [(f"r{index}", one) for index, one in enumerate(self.records)][start : start + 2]
        if found and isinstance(found[0][1], Exception):
            raise found[0][1]
        return None if found and found[0][1] is None else [pair for pair in found if pair[1] is not None]

    def ack(self, position) -> None:
        self.acks.append(position)


class Collect:
    """A sink outside the journal, which rejects the results in `rejected`."""

    def __init__(self) -> None:
        self.outputs: dict[str, list[tuple[str, bytes]]] = {}
        self.rejected: set[bytes] = set()

    def write(self, output) -> None:
        if self.rejected.intersection(output.payloads):
            raise ResultRejected("not wanted")
        assert self.outputs.setdefault(output.id, list(output)) == list(output), "a repeated output has changed"

    @property
    def results(self) -> list[int]:
        return sorted(int(payload) for output in self.outputs.values() for _, payload in output)


class Rows(Connector):
    """A table in the journal's database, which refuses 81."""

    def is_in(self, journal) -> bool:
        return True

    def write_in(self, tx, output) -> None:
        tx.execute("CREATE TABLE IF NOT EXISTS squares (n BIGINT CHECK (n <> 81))")
        tx.executemany("INSERT INTO squares VALUES (?)", [(int(payload),) for payload in output.payloads])


@pytest.fixture
def sim() -> Iterator[Simulation]:
    RAN.clear()
    BROKEN.clear()
    with Simulation(seed=1) as simulation:
        simulation.serve(Work, name="work", instances=2, service_s=0.01)
        yield simulation


def rows(sim: Simulation) -> list[int]:
    with sim.journal.transaction(read_only=True) as tx:
        return [n for (n,) in tx.execute("SELECT n FROM squares ORDER BY n")]


def results(run) -> list:
    return [result for outcome in run.outcomes() for result in outcome.results]


def squares(count: int) -> list[int]:
    return [n * n for n in range(count)]


# -- recording ---------------------------------------------------------------------------------------------------------


def test_run_records_each_message_with_its_payload_results_error_and_id(sim: Simulation) -> None:
    BROKEN.add(1)
    run = sim.client().run("job", range(3), Work.square, max_failures=None)
    assert tuple(run.ledger) == (3, 2, 1, 0, 0, 0)
    assert [(outcome.sequence, outcome.payload, outcome.results) for outcome in run.outcomes()] == [
        (0, 0, [0]),
        (1, 1, []),
        (2, 2, [4]),
    ]
    assert [(outcome.payload, outcome.id) for outcome in run.outcomes()] == sorted(RAN)
    [failure] = run.failures()
    assert isinstance(failure.error, HandlerFailed) and (failure.error.kind, failure.error.sequence) == (
        "ValueError",
        1,
    )


def test_payloads_keep_their_kind_and_one_that_cannot_be_sent_fails_alone(sim: Simulation) -> None:
    run = sim.client().run(
        "job", [b"1", "1", 1, Point(1), None, Unreadable("line 6", b"?")], "work.echo", max_failures=None
    )
    assert [outcome.payload for outcome in run.outcomes()] == [b"1", "1", 1, {"x": 1}, b"", b"?"]
    assert [type(outcome.error) for outcome in run.failures()] == [UnreadableRecord] * 2
    assert tuple(run.ledger) == (6, 4, 2, 0, 0, 0) and sim.client().named_jobs.retry("job") == 0


def test_finished_job_returns_without_the_cluster(sim: Simulation) -> None:
    sim.client().run("job", range(3), "work.square")
    sim.registry_down(1000)
    before = sim.now
    assert results(sim.client().run("job", range(3), ["work.square"], returns=int)) == squares(3)
    assert sim.now == before and len(RAN) == 3


def test_empty_source_finishes(sim: Simulation) -> None:
    assert list(sim.client().run("job", [], "work.square", into=Collect()).outcomes()) == []


def test_middleware_runs_once_around_a_run_and_its_headers_reach_the_function(sim: Simulation) -> None:
    def middleware(call):
        call.headers["suffix"] += "!"
        yield
        ended.append(call.route)

    ended: list[object] = []
    client = sim.client()
    client._core.middleware = (middleware,)
    assert results(client.run("job", ["a"], "work.upper", returns=str, headers={"suffix": "?"})) == ["A?!"]
    assert ended == [("work.upper",)]


def test_reduction_is_committed_once_at_the_end_even_after_a_crash(sim: Simulation) -> None:
    sim.serve(Total, name="total")
    sim.when("handling", lambda _: sim.crash("client"), nth=20)
    BROKEN.add(3)
    run = sim.client().run(
        "job", range(30), ["work.square", "total.add"], returns=int, into=(sink := Collect()), max_failures=None
    )
    assert results(run) == sink.results == [sum(squares(30)) - 9]
    assert tuple(run.ledger) == (30, 29, 1, 0, 0, 0)


# -- resuming ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("source", [range(60), list(range(60)), (n for n in range(60)), Pairs([*range(60), None])])
def test_killed_client_continues_and_repeats_only_what_was_in_flight(sim: Simulation, source) -> None:
    for nth in (20, 45):
        sim.when("handling", lambda _: sim.crash("client"), nth=nth)
    run = sim.client().run("job", source, "work.square", returns=int, window=4, into=(sink := Collect()))
    assert results(run) == sink.results == squares(60)
    assert 60 < len(RAN) <= 60 + 2 * (4 + 6), "a window, and the results of one commit interval"
    assert len(set(RAN)) == len({id for _, id in RAN}) == 60, "each message has one id of its own"


def test_restart_repeats_no_slow_message_that_had_finished_behind_a_slower_one(sim: Simulation) -> None:
    sim.at(10, lambda: sim.crash("client"))
    sim.client().run("job", [15, 8, 8, 8], "work.wait")
    assert Counter(seconds for seconds, _ in RAN) == {15: 2, 8: 3}


def test_one_slow_message_does_not_stop_the_others(sim: Simulation, monkeypatch) -> None:
    """An ordinary job runs only `MAX_WINDOWS_AHEAD` windows ahead of its oldest message."""
    monkeypatch.setattr("palm.core.client.lifecycle.MAX_WINDOWS_AHEAD", 1)
    monkeypatch.setattr(sender, "ROTATE_AFTER_MESSAGES", 512)
    monkeypatch.setattr("palm.named_jobs.commit.CHUNK_MESSAGES", 256)
    client, seen = sim.client(), []
    sim.at(40, lambda: seen.append(client.named_jobs.info("job").ledger.delivered))
    run = client.run("job", [50] + [0] * 1499, "work.wait")
    assert seen == [1499]
    assert {(outcome.payload, outcome.id) for outcome in run.outcomes()} == set(RAN)


def test_read_ahead_is_bounded_while_the_servers_are_slow(sim: Simulation, monkeypatch) -> None:
    monkeypatch.setattr(queues, "MAX_BACKLOG", 10)
    client, seen = sim.client(), []
    sim.at(3, lambda: seen.append(client.named_jobs.info("job").ledger.sent))
    client.run("job", Pairs([5] * 2 + [0] * 60 + [None]), "work.wait", window=2)
    assert 10 <= seen[0] <= 24, "the backlog, and the one chunk that is being sent"


def test_async_run_resumes_after_a_kill_and_after_cancellation(sim: Simulation) -> None:
    async def main():
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(client.run("job", range(90), Work.square, window=2, max_failures=None), 0.2)
        stopped = client.named_jobs.info("job")
        assert (stopped.state, stopped.error) == ("stopped", "interrupted") and stopped.ledger.delivered > 0
        sim.when("handling", lambda _: sim.crash(client), nth=5)
        run = await client.run("job", range(90), Work.square, max_failures=None)
        return [outcome.results[0] async for outcome in run.outcomes()]

    client = sim.async_client()
    assert sim.complete(main()) == squares(90)


def test_killed_client_loses_its_calls_and_plain_jobs_and_can_be_used_again(sim: Simulation) -> None:
    client = sim.client()
    job = client.map([9], "work.wait")
    sim.at(1, lambda: sim.crash(client))
    with pytest.raises(ClientKilled):
        client.call("work.wait", 9)
    with pytest.raises(ClientKilled):
        next(job)
    assert client.call("work.square", 3) == b"9"


@explore(pairs=False, faults=["kill", "lose-reply"], budget_s=60)
def test_every_kill_and_lost_reply_around_a_commit_leaves_exact_results(sim: Simulation) -> None:
    sim.serve(Work, name="work", functions=["square"], service_s=0.01)
    source, sink = Pairs([1, 2, 3, None]), Collect()
    run = sim.client().run("job", source, "work.square", returns=int, into=[Rows(), sink])
    assert results(run) == rows(sim) == sink.results == [1, 4, 9]
    assert tuple(run.ledger) == (3, 3, 0, 0, 0, 0) and source.acks[-1] == "r2"


def test_explore_finds_a_sink_that_is_not_idempotent() -> None:
    @explore(faults=["kill"], pairs=False, budget_s=60)
    def test(sim: Simulation) -> None:
        class Append:
            def write(self, output) -> None:
                written.extend(output.payloads)

        written: list[bytes] = []
        sim.serve(Work, name="work", functions=["square"])
        sim.client().run("job", [2], "work.square", into=Append())
        assert written == [b"4"]

    with pytest.raises(AssertionError) as caught:
        test()
    assert "`client-0` was killed" in "".join(getattr(caught.value, "__notes__", [str(caught.value)]))


# -- one owner, and one definition -------------------------------------------------------------------------------------


def test_second_client_fences_the_first(sim: Simulation) -> None:
    async def run(client, delay_s: float):
        await asyncio.sleep(delay_s)
        return await client.run("job", range(9), "work.square", window=1, into=Rows())

    async def main():
        return await asyncio.gather(run(clients[0], 0), run(clients[1], 0.05), return_exceptions=True)

    clients = sim.async_client(), sim.async_client()
    first, second = sim.complete(main())
    assert isinstance(first, JobTakenOver) and second.ledger.delivered == 9 and rows(sim) == squares(9)


def test_deleting_a_job_stops_its_idle_process(sim: Simulation) -> None:
    client = sim.client()
    sim.at(20, lambda: client.named_jobs.delete("job"))
    with pytest.raises(JobTakenOver, match="was deleted"):
        client.run("job", Pairs([1]), "work.square")
    assert client.named_jobs.list() == []


@pytest.mark.parametrize(
    ("source", "route", "into", "setting"),
    [
        ([1, 2, 4], "work.square", None, "source"),
        (Pairs([]), "work.square", None, "source"),
        ([1, 2, 3], "work.below", None, "route was work.square, but is now work.below"),
        ([1, 2, 3], "work.square", Collect(), "list of sinks"),
    ],
)
def test_changed_job_is_refused_until_it_is_deleted(sim: Simulation, source, route, into, setting: str) -> None:
    client = sim.client()
    [old, *_] = client.run("job", [1, 2, 3], "work.square").outcomes()
    with pytest.raises(JobChanged, match=f"its {setting}.*To start over, use another name, or delete"):
        client.run("job", source, route, into=into)
    client.named_jobs.delete("job")
    [new] = client.run("job", [5], route, into=into).outcomes()
    assert new.payload == 5 and new.id != old.id


@pytest.mark.parametrize("items", [[1, 2], [1, 2, 4], [1, 2, 3, 4]])
def test_changed_generator_is_refused(sim: Simulation, items: list[int]) -> None:
    client = sim.client()
    for _ in range(2):
        assert client.run("job", iter([1, 2, 3]), "work.square").ledger.delivered == 3
    with pytest.raises(JobChanged, match="items of the iterator differ"):
        client.run("job", iter(items), "work.square")


def test_misspelled_route_does_not_use_up_the_name(sim: Simulation) -> None:
    client = sim.client()
    with pytest.raises(NoSuchFunction, match="did you mean 'square'"):
        client.run("job", [2], "work.sqare")
    assert results(client.run("job", [2], "work.square")) == [b"4"]


@pytest.mark.parametrize(
    ("arguments", "into", "error", "text"),
    [
        (("", [1], "work.square"), None, BadRequest, "the name of a job"),
        (("job", "in.csv", "work.square"), None, TypeError, r"palm\.Files"),
        (("job", {1, 2}, "work.square"), None, TypeError, "sorted"),
        (("job", 5, "work.square"), None, TypeError, r"read\(position\)"),
        (("job", [1], "work.square"), "out.csv", TypeError, r"palm\.Files"),
        (("job", [1], "work.once"), None, BadRequest, "at_most_once"),
    ],
)
def test_unusable_arguments_are_explained(sim: Simulation, arguments, into, error, text: str) -> None:
    with pytest.raises(error, match=text):
        sim.client().run(*arguments, into=into)


def test_jobs_are_listed_and_a_missing_one_is_named(sim: Simulation) -> None:
    client, states = sim.client(), []
    client.run("it's/done ✓", [1], "work.square")
    sim.at(8, lambda: states.extend((job.name, job.state, job.ledger.in_flight) for job in client.named_jobs.list()))
    client.run("slow", [20], "work.wait")
    assert states == [("it's/done ✓", "finished", 0), ("slow", "running", 1)]
    with pytest.raises(NoSuchJob, match="did you mean 'slow'"):
        client.named_jobs.info("slwo")


# -- retries -----------------------------------------------------------------------------------------------------------


def test_retry_sends_only_the_failures_again_with_the_same_ids(sim: Simulation) -> None:
    BROKEN.update([2, 5])
    client, sink = sim.client(), Collect()
    client.run("job", range(8), "work.square", into=[Rows(), sink], max_failures=None)
    BROKEN.remove(2)
    assert client.named_jobs.retry("job") == 2
    assert tuple(client.named_jobs.info("job").ledger) == (8, 6, 0, 0, 0, 2)
    run = client.run("job", range(8), "work.square", returns=int, into=[Rows(), sink], max_failures=None)
    assert results(run) == rows(sim) == sink.results == [0, 1, 4, 9, 16, 36, 49]
    assert tuple(run.ledger) == (8, 7, 1, 0, 0, 0) and (len(RAN), len(set(RAN))) == (10, 8)


@pytest.mark.parametrize("is_stream", [False, True])
def test_running_job_picks_up_a_retry(sim: Simulation, is_stream: bool) -> None:
    BROKEN.add(1)
    client, source = sim.client(), Pairs([1, 2] if is_stream else [1, *[2] * 300, None])
    sim.at(0.5, lambda: (BROKEN.clear(), client.named_jobs.retry("job")))
    sim.at(20, lambda: source.records.extend([client.named_jobs.info("job").ledger.delivered, None]))
    run = client.run("job", source, "work.square", returns=int, max_failures=None)
    assert results(run)[:3] == [1, 4, 4] and run.ledger.delivered == run.ledger.sent


# -- sources -----------------------------------------------------------------------------------------------------------


def test_source_is_acknowledged_only_up_to_its_oldest_unfinished_message(sim: Simulation) -> None:
    source, seen = Pairs([0, 0]), []
    sim.at(1, lambda: source.records.extend([9, 0]))
    sim.at(2, lambda: source.records.extend([0, 0, None]))
    sim.at(8, lambda: seen.extend(source.acks))
    run = sim.client(timeout=3).run("job", source, "work.wait")
    assert seen[-1] == "r1" and source.acks[-1] == "r5"
    assert [one.id for one in run.outcomes()] == sorted(id for _, id in RAN) == [f"r{index}" for index in range(6)]


def test_records_that_a_broker_delivers_again_are_recognized_by_their_ids(sim: Simulation) -> None:
    class Broker:
        """Ignores the position, and delivers whatever has not been acknowledged."""

        done = -1

        def read(self, position):
            time.sleep(0.005)
            return [(n, n) for n in range(self.done + 1, min(20, self.done + 6))] or None

        def ack(self, position) -> None:
            self.done = max(self.done, position)

    sim.when("handling", lambda _: sim.crash("client"), nth=8)
    assert results(sim.client().run("job", Broker(), "work.square", returns=int)) == squares(20)


def test_position_of_a_batch_is_any_json_value(sim: Simulation) -> None:
    class Pages:
        def read(self, position):
            positions.append(position)
            return Batch([3], {"page": (1, "a")}) if position is None else None

        def ack(self, position) -> None:
            positions.append(position)

    positions: list[object] = []
    assert results(sim.client().run("job", Pages(), "work.square")) == [b"9"]
    assert positions == [None, {"page": [1, "a"]}, {"page": [1, "a"]}]


def test_exception_of_a_source_is_raised_after_the_earlier_records_and_the_job_can_continue(sim: Simulation) -> None:
    client, source = sim.client(), Pairs([1, 2, OSError("no disk"), None])
    with pytest.raises(OSError, match="no disk"):
        client.run("job", source, "work.square", max_failures=None)
    stopped = client.named_jobs.info("job")
    assert (stopped.state, stopped.error, stopped.ledger.delivered) == ("stopped", "OSError: no disk", 2)
    source.records[2] = 3
    assert (
        results(client.run("job", source, "work.square", returns=int, max_failures=None)) == [1, 4, 9] and len(RAN) == 3
    )


def test_old_outcomes_are_deleted_but_failures_and_counts_stay(sim: Simulation) -> None:
    BROKEN.add(2)
    source = Pairs([1])
    for seconds, records in ((1, [2]), (30, [3]), (33, [None])):
        sim.at(seconds, lambda records=records: source.records.extend(records))
    run = sim.client().run("job", source, "work.square", keep=10, max_failures=None)
    assert [outcome.payload for outcome in run.outcomes()] == [2, 3] and tuple(run.ledger) == (3, 2, 1, 0, 0, 0)


# -- sinks -------------------------------------------------------------------------------------------------------------


def test_each_result_has_an_id_of_its_own(sim: Simulation) -> None:
    sim.client().run("job", Pairs([0, 1, 2, None]), "work.below", into=(sink := Collect()))
    assert sorted(id for output in sink.outputs.values() for id, _ in output) == ["r1", "r2/0", "r2/1"]


@pytest.mark.parametrize(
    ("source", "has_sink", "warns"),
    [([0, 0], True, True), ([1, 0], True, False), ([], True, False), ([0], False, False)],
)
def test_job_without_any_result_for_its_sinks_warns(sim: Simulation, monkeypatch, source, has_sink, warns) -> None:
    warnings: list[str] = []
    monkeypatch.setattr(job_threads.JobThreads, "warn", lambda _, text: warnings.append(text))
    sim.client().run("job", source, "work.below", into=Collect() if has_sink else None)
    assert ["none of its 2 messages had a result" in text for text in warnings] == [True] * warns


def test_table_as_a_source_is_refused_with_a_pointer_to_query(sim: Simulation) -> None:
    with pytest.raises(TypeError, match=r"cannot be Table\('sales'\).*palm.Query"):
        sim.client().run("job", palm.Table("sales"), "work.square")


def test_result_that_a_table_rejects_fails_alone_and_reaches_no_sink(sim: Simulation) -> None:
    sim.journal_down(0.3)  # so that many results share a commit
    sim.when("handling", lambda _: sim.journal_down(1))
    run = sim.client().run("job", range(12), "work.square", into=[Rows(), sink := Collect()], max_failures=None)
    [failure] = run.failures()
    assert failure.payload == 9 and isinstance(failure.error, ResultRejected) and "Rows rejected" in str(failure.error)
    assert rows(sim) == sink.results == [n for n in squares(12) if n != 81]


def test_result_that_an_outside_sink_rejects_can_be_retried_without_repeating_the_tables_row(sim: Simulation) -> None:
    client, sink = sim.client(), Collect()
    sink.rejected.add(b"4")
    run = client.run("job", range(5), "work.square", into=[Rows(), sink], max_failures=None)
    assert tuple(run.ledger) == (5, 4, 1, 0, 0, 0) and [one.payload for one in run.failures()] == [2]
    sink.rejected.clear()
    client.named_jobs.retry("job")
    run = client.run("job", range(5), "work.square", returns=int, into=[Rows(), sink], max_failures=None)
    assert results(run) == rows(sim) == sink.results == squares(5) and run.ledger.failed == 0


def test_results_wait_in_the_outbox_while_a_sink_fails(sim: Simulation) -> None:
    class Flaky(Collect):
        is_down = True

        def write(self, output) -> None:
            super().write(output)
            if self.is_down:
                time.sleep(1)
                raise ConnectionError("no reply")

    client, sink = sim.client(), Flaky()
    with pytest.raises(ConnectionError):
        client.run("job", range(9), "work.square", into=sink)
    sink.is_down = False
    client.run("job", range(9), "work.square", into=sink)
    assert sink.results == squares(9) and len(RAN) == 9


# -- the journal fails -------------------------------------------------------------------------------------------------


def test_job_waits_for_a_journal_that_restarts(sim: Simulation) -> None:
    sim.when("handling", lambda _: sim.journal_down(20), nth=5)
    assert results(sim.client().run("job", range(30), "work.square", returns=int)) == squares(30)
    assert len(RAN) == 30


@pytest.mark.parametrize(("fault", "text"), [("journal_down", "is unavailable"), ("journal_full", "the disk is full")])
def test_persistent_journal_failure_is_reported_and_loses_nothing(sim: Simulation, fault: str, text: str) -> None:
    client, source = sim.client(), Pairs([*range(9), None])
    sim.when("handling", lambda _: getattr(sim, fault)(60), nth=5)
    with pytest.raises(JournalError, match=text):
        client.run("job", source, "work.square", window=1, into=Rows())
    sim.run(60)
    assert client.named_jobs.info("job").state == "stopped" and "r8" not in source.acks
    assert client.run("job", source, "work.square", into=Rows()).ledger.delivered == 9 and rows(sim) == squares(9)
