"""Servers under realistic load: fairness, scale-out, draining, rate limits, overload and failing instances."""

from __future__ import annotations

import asyncio
import statistics
import time
from collections import Counter
from contextlib import contextmanager

import pytest

import palm
from palm import ButterflyServer, DeadlineExpired, FateUnknown, Overloaded, RegisteredServer, WaitTimeout
from palm.errors import BadRequest
from palm.sim.draws import Fixed
from palm.sim.network import Link
from palm.testing import Simulation


class Cluster:
    """A server `work` with that many workers, behind a server `front` if `layout` is "later"."""

    def __init__(self, sim, layout, workers):
        self.sim, self.layout = sim, layout
        self.runs = runs = []
        """The start time, worker number and payload of each call of a function."""
        self.broken = broken = set()
        self.batches = batches = []
        self._leaders = int(layout == "parallel")
        numbers = iter(range(-self._leaders, 100))

        class Work(ButterflyServer if layout == "parallel" else RegisteredServer):
            def __init__(self):
                self.number = next(numbers)

            def nap(self, message):
                runs.append((sim.now, self.number, message))
                if self.number in broken or message == b"bad":
                    raise ConnectionError("the database is gone")
                time.sleep(float(message.split()[0]))
                return message

            @palm.function(retries=2)
            def retried(self, message):
                return self.nap(message)

            @palm.function(at_most_once=True)
            def once(self, message):
                return self.nap(message)

            @palm.function(rate="50/s")
            def limited(self, message):
                return self.nap(message)

            @palm.function(concurrency=8)
            def threaded(self, message):
                return self.nap(message)

            @palm.function(batch=256)
            def batched(self, messages):
                batches.append(len(messages))
                time.sleep(0.5)
                return messages

            async def wait(self, message):
                runs.append((sim.now, self.number, message))
                if self.number in broken:
                    raise ConnectionError("the database is gone")
                await asyncio.sleep(float(message))
                return message

            @palm.function(rate="50/s")
            async def limited_wait(self, message):
                return await self.wait(message)

        class Front(RegisteredServer):
            def on(self, message):
                return message

        sim.serve(Work, name="work", service_s=0)
        if layout == "later":
            sim.serve(Front, name="front", service_s=0)
        sim.run(1)
        self.scale(workers)
        sim.run(2)

    def scale(self, workers):
        self.sim.scale("work", workers + self._leaders)

    def worker(self, number):
        return f"work[{number + self._leaders}]"

    def route(self, function="nap"):
        return ["front.on", f"work.{function}"] if self.layout == "later" else f"work.{function}"

    def timed_call(self, client, payload, **options):
        begin = self.sim.now
        client.call(self.route(), payload, **options)
        return self.sim.now - begin

    def start_job(self, client, payloads, function="nap", **options):
        job = client.job(payloads, self.route(function), **options)
        return job, client.submit(job)

    def offer(self, per_second, seconds, clients=1, **limit):
        """Make calls at a fixed rate, and return the start, duration and outcome of each."""

        async def one(client):
            begin = self.sim.now
            try:
                outcome = await client.call(self.route(), b"0.02", **limit)
            except palm.PalmError as error:
                outcome = error
            return begin - start, self.sim.now - begin, outcome

        async def main():
            calls = []
            for number in range(int(per_second * seconds)):
                await asyncio.sleep(max(0, start + number / per_second - self.sim.now))
                calls.append(asyncio.create_task(one(callers[number % clients])))
            return await asyncio.gather(*calls)

        callers = [self.sim.async_client() for _ in range(clients)]
        start = self.sim.now
        return self.sim.complete(main())


@contextmanager
def cluster(layout, workers):
    with Simulation() as sim:
        sim.link("* <-> *", Link(delay=Fixed(200_000)))
        yield Cluster(sim, layout, workers)


def numbered(seconds, count):
    return [b"%g %d" % (seconds, number) for number in range(count)]


everywhere = pytest.mark.parametrize("layout", ["first", "later", "parallel"])
# For expensive tests. CI covers the other layouts with the smaller scenarios in scenarios/load.
everywhere_if_long = pytest.mark.parametrize(
    "layout", ["first", pytest.param("later", marks=pytest.mark.long), pytest.param("parallel", marks=pytest.mark.long)]
)


# -- fairness ---------------------------------------------------------------------------------------------------------


@everywhere
@pytest.mark.parametrize("clients", [1, 10])
def test_call_waits_only_for_the_running_message(layout, clients):
    with cluster(layout, workers=2) as work:
        senders = [work.sim.client() for _ in range(clients)]
        jobs = [work.start_job(senders[n % clients], [b"0.02"] * 20) for n in range(10)]
        work.sim.run(0.2)
        waits = []
        for _ in range(12):
            waits.append(work.timed_call(senders[0], b"0.02"))
            work.sim.run(0.013)
        assert statistics.median(waits) > 0.02 and max(waits) < 0.045
        for job, _ in jobs:
            job.cancel()


def nap(self, message):
    time.sleep(0.02)
    return message


class ArrivalSink(palm.SinkServer):
    run = nap


class OrderedSink(palm.SinkServer):
    join = "order"
    run = nap


class Scattering(palm.ScatterGatherServer):
    run = nap

    def scatter(self, message):
        yield message

    def gather(self, results):
        return results[0]


class InChild(RegisteredServer):
    @palm.function(process=True)
    def run(self, message):
        return nap(self, message)


class Threaded(RegisteredServer):
    @palm.function(concurrency=2)
    def run(self, message):
        return nap(self, message)


class Coroutine(RegisteredServer):
    @palm.function(concurrency=1)
    async def run(self, message):
        await asyncio.sleep(0.02)
        return message


@pytest.mark.parametrize("kind", [ArrivalSink, OrderedSink, Scattering, InChild, Threaded, Coroutine])
def test_call_is_fast_beside_ten_jobs_on_every_kind_of_server(kind):
    with Simulation() as sim:
        sim.link("* <-> *", Link(delay=Fixed(200_000)))
        sim.serve(kind, name="work", instances=3 if kind is Scattering else 1, functions=["run"], service_s=0)
        sim.run(2)
        batch, caller = sim.client(), sim.client()
        jobs = [batch.submit(batch.job([b""] * 40, "work.run")) for _ in range(10)]
        sim.run(0.2)
        waits = []
        for _ in range(15):
            begin = sim.now
            caller.call("work.run", b"")
            waits.append(sim.now - begin)
        assert 0.02 < statistics.median(waits) <= 0.06 and max(waits) <= 0.2
        for results in jobs:
            results.job.cancel()


@everywhere_if_long
def test_call_goes_ahead_when_a_fast_job_turns_slow(layout):
    with cluster(layout, workers=1) as work:
        job, _ = work.start_job(work.sim.client(), [b"0"] * 3000 + [b"0.05"] * 3000)
        work.sim.run(1)
        assert work.timed_call(work.sim.client(), b"0") < 0.06
        assert (
            sum(status.pong.in_flight for status in work.sim.client().survey() if status.instance.server == "work") < 16
        )
        job.cancel()


@everywhere
def test_clients_get_equal_shares_however_many_jobs_they_have(layout):
    with cluster(layout, workers=1) as work:
        many, one = work.sim.client(), work.sim.client()
        jobs = [work.start_job(many, [b"0.02 many %d" % n] * 40) for n in range(4)]
        jobs.append(work.start_job(one, [b"0.02 one"] * 130))
        work.sim.run(3)
        counts = Counter(payload for at, _, payload in work.runs if at > work.sim.now - 2)
        assert counts.pop(b"0.02 one") == pytest.approx(50, abs=7)
        assert list(counts.values()) == pytest.approx([12.5] * 4, abs=4)
        for job, _ in jobs:
            job.cancel()


def test_clients_get_equal_time_however_long_their_messages_are():
    with cluster("first", workers=1) as work:
        jobs = [work.start_job(work.sim.client(), [payload] * 600) for payload in (b"0.02", b"0.2")]
        work.sim.run(11)
        counts = Counter(payload for at, _, payload in work.runs if at > work.sim.now - 10)
        assert counts[b"0.2"] == pytest.approx(25, abs=4)
        for job, _ in jobs:
            job.cancel()


@everywhere
def test_priority_goes_first_and_starves_nothing(layout):
    with cluster(layout, workers=1) as work:
        client = work.sim.client()
        low, _ = work.start_job(client, [b"0.02 low"] * 100)
        work.sim.run(0.3)
        begin = work.sim.now
        assert len(list(client.map([b"0.02 high"] * 90, work.route(), priority=1))) == 90
        assert 8 <= sum(at > begin and payload == b"0.02 low" for at, _, payload in work.runs) <= 12
        low.cancel()


@pytest.mark.parametrize("priority", [101, -101, 1.5, "high", True, None])
def test_bad_priority_is_refused(priority):
    with cluster("first", workers=1) as work:
        client = work.sim.client()
        with pytest.raises(BadRequest, match="priority is .* -100 to 100"):
            client.call("work.nap", b"0", priority=priority)
        with pytest.raises(BadRequest, match="priority"):
            client.job([], "work.nap", priority=priority)


# -- spreading --------------------------------------------------------------------------------------------------------


@everywhere_if_long
@pytest.mark.parametrize("seconds", [0.2, 20])
def test_new_workers_take_their_share_of_a_running_job(layout, seconds):
    with cluster(layout, workers=1) as work:
        begin, count = work.sim.now, 100 if seconds < 1 else 17
        _, results = work.start_job(work.sim.client(), numbered(seconds, count))
        work.sim.run(3)
        work.scale(4)
        assert len(list(results)) == len(work.runs) == count
        first_run = {number: at for at, number, _ in reversed(work.runs)}
        assert len(first_run) == 4 and max(first_run.values()) < begin + 3 + 1
        assert work.sim.now - begin < max(1.1 * (3 + (count * seconds - 3) / 4), 5 * seconds + 1)


@everywhere_if_long
@pytest.mark.parametrize("function", ["nap", "once"])
@pytest.mark.parametrize("before", [0, 1000], ids=["cold", "after fast messages"])
def test_short_messages_do_not_wait_behind_a_long_one(layout, function, before):
    with cluster(layout, workers=2) as work:
        begin = work.sim.now
        payloads = [*numbered(0, before), b"20", *numbered(0.001, 50)]
        _, results = work.start_job(work.sim.client(), payloads, function)
        ended_at = {}
        for result in results:
            ended_at[result] = work.sim.now - begin
        assert ended_at.pop(b"20") > 20 and max(ended_at.values()) < 1.5
        assert len(work.runs) == len(payloads)


@everywhere
def test_call_does_not_wait_behind_the_long_message_of_another_client(layout):
    with cluster(layout, workers=2) as work:
        job, _ = work.start_job(work.sim.client(), [b"20"])
        work.sim.run(0.1)
        client = work.sim.client()
        assert max(work.timed_call(client, b"0.01") for _ in range(10)) < 0.5
        job.cancel()


@everywhere
def test_sequential_calls_rotate_over_the_workers(layout):
    with cluster(layout, workers=3) as work:
        client = work.sim.client()
        for _ in range(60):
            client.call(work.route(), b"0.002")
        # A stage learns that its messages have finished a little later than the client, and may skip a worker
        # meanwhile.
        tolerance = 4 if layout == "later" else 1
        assert list(Counter(number for _, number, _ in work.runs).values()) == pytest.approx([20] * 3, abs=tolerance)


# -- staying busy -----------------------------------------------------------------------------------------------------


@everywhere
def test_batches_are_full(layout):
    with cluster(layout, workers=1) as work:
        assert len(list(work.start_job(work.sim.client(), [b""] * 1500, "batched")[1])) == 1500
        assert work.batches.count(256) >= 5 and len(work.batches) <= 8


@everywhere_if_long
@pytest.mark.parametrize(("function", "count"), [("wait", 5000), ("threaded", 8)])
def test_concurrent_messages_all_run_at_once(layout, function, count):
    with cluster(layout, workers=2 if layout == "parallel" and count > 8 else 1) as work:
        begin = work.sim.now
        assert len(list(work.start_job(work.sim.client(), [b"1"] * count, function, window=count)[1])) == count
        assert work.sim.now - begin < 1.7


@everywhere_if_long
def test_link_with_50_ms_of_latency_stays_full(layout):
    with cluster(layout, workers=1) as work:
        work.sim.link("* <-> *", Link(delay=Fixed(50_000_000)))
        assert len(list(work.start_job(work.sim.client(), [b"0.005"] * 650)[1])) == 650
        starts = [at for at, _, _ in work.runs]
        assert starts[-1] - starts[-401] < 1.03 * 400 * 0.005


@pytest.mark.parametrize("layout", ["first", "parallel"])
def test_route_that_visits_a_server_three_times_keeps_it_busy(layout):
    with cluster(layout, workers=2) as work:
        begin = work.sim.now
        assert len(list(work.sim.client().map(numbered(0.05, 40), ["work.nap"] * 3))) == 40
        assert len(work.runs) == 120 and work.sim.now - begin < 1.1 * 3


# -- stopping ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seconds", [0.1, 8])
@pytest.mark.parametrize(
    ("layout", "instance"),
    [
        ("first", "work[0]"),
        ("later", "work[0]"),
        ("later", "front[0]"),
        ("parallel", "work[0]"),
        ("parallel", "work[1]"),
    ],
)
def test_drain_fails_no_at_most_once_message(layout, instance, seconds):
    with cluster(layout, workers=2) as work:
        if layout == "later":
            work.sim.scale("front", 2)
        payloads = numbered(seconds, 24 if seconds < 1 else 6)
        _, results = work.start_job(work.sim.client(), payloads, "once")
        work.sim.run(0.55)
        work.sim.drain(instance)
        drained_at = work.sim.now
        assert sorted(results) == sorted(payload for _, _, payload in work.runs) == sorted(payloads)
        if instance == work.worker(0):
            assert [at for at, number, _ in work.runs if number == 0 and at > drained_at] == []


@pytest.mark.parametrize(
    ("layout", "instance"),
    [
        ("first", "work[0]"),
        ("later", "work[0]"),
        ("later", "front[0]"),
        ("parallel", "work[0]"),
        ("parallel", "work[1]"),
    ],
)
def test_crash_leaves_only_a_few_messages_in_doubt(layout, instance):
    with cluster(layout, workers=2) as work:
        if layout == "later":
            work.sim.scale("front", 2)
        _, results = work.start_job(work.sim.client(), numbered(0.1, 50), "once", errors="yield")
        work.sim.run(1.05)
        work.sim.crash(instance)
        assert 1 <= sum(isinstance(result, FateUnknown) for result in results) <= (12 if "front" in instance else 6)


# -- rate limits ------------------------------------------------------------------------------------------------------


@everywhere_if_long
@pytest.mark.parametrize(("function", "payload"), [("limited", b"0.001"), ("limited_wait", b"2")])
def test_rate_holds_for_the_whole_server_as_workers_come_and_go(layout, function, payload):
    with cluster(layout, workers=2) as work:
        job, _ = work.start_job(work.sim.client(), [payload] * 1000, function, window=1000)
        for workers in (2, 4, 1):
            work.scale(workers)
            work.sim.run(4)
            assert sum(at > work.sim.now - 2 for at, _, _ in work.runs) == pytest.approx(100, abs=3)
        assert max(Counter(int(at) for at, _, _ in work.runs).values()) <= 55
        assert work.timed_call(work.sim.client(), b"0") < 0.02
        job.cancel()


@pytest.mark.parametrize("rate", ["50", "0/s", "-1/s", "5/day", "fast", 50])
def test_bad_rate_is_refused(rate):
    with pytest.raises(BadRequest, match="rate is .*50/s"):
        palm.function(rate=rate)(lambda self, message: message)


# -- overload ---------------------------------------------------------------------------------------------------------


@everywhere_if_long
@pytest.mark.parametrize(
    ("per_second", "clients", "limit", "error"),
    [
        (100, 1, {"deadline": 1}, DeadlineExpired),
        (500, 1, {"timeout": 1}, WaitTimeout),
        (100, 1, {"deadline": 0.1}, DeadlineExpired),
        (100, 30, {"deadline": 0.5}, DeadlineExpired),
    ],
)
def test_overloaded_server_answers_its_capacity_and_rejects_the_rest_at_once(layout, per_second, clients, limit, error):
    with cluster(layout, workers=1) as work:
        calls = [call for call in work.offer(per_second, 2.5, clients, **limit) if call[0] >= 1.5]
        errors = [(took, outcome) for _, took, outcome in calls if not isinstance(outcome, bytes)]
        assert len(calls) - len(errors) >= 0.9 * 50
        assert all(isinstance(outcome, error) for _, outcome in errors)
        rejected = [outcome for took, outcome in errors if isinstance(outcome, Overloaded) and took < 0.1]
        assert len(rejected) >= (0.9 if clients == 1 else 0.7) * len(errors)
        assert "server 'work' is overloaded" in str(rejected[-1]) and 0 < rejected[-1].retry_after < 2


@everywhere
def test_burst_that_fits_its_deadline_is_not_rejected(layout):
    with cluster(layout, workers=1) as work:
        assert all(outcome == b"0.02" for _, _, outcome in work.offer(140, 1, deadline=2))


def test_slow_start_of_a_function_rejects_no_call():
    """A few slow messages, as when a cache is cold, say little about the next minute."""
    with cluster("first", workers=1) as work:
        client = work.sim.async_client()

        async def main():
            return await asyncio.gather(*(client.call("work.nap", one) for one in [b"1"] * 3 + [b"0.001"] * 200))

        assert len(work.sim.complete(main())) == 203


# -- failing instances ------------------------------------------------------------------------------------------------


@everywhere_if_long
@pytest.mark.parametrize(
    ("function", "payload", "count", "max_failed"),
    [("nap", b"0.02", 300, 10), ("nap", b"20", 16, 6), ("wait", b"0.02", 1200, 40), ("retried", b"0.02", 200, 0)],
)
def test_broken_worker_fails_few_messages(layout, function, payload, count, max_failed):
    with cluster(layout, workers=3) as work:
        work.broken.add(1)
        job, results = work.start_job(work.sim.client(), [payload] * count, function, errors="skip")
        failed = count - len(list(results))
        assert failed == job.ledger.failed <= max_failed
        assert len(work.runs) == count if max_failed else len(work.runs) > count


@everywhere_if_long
def test_repaired_worker_gets_its_share_again(layout):
    with cluster(layout, workers=3) as work:
        work.broken.add(1)
        job, _ = work.start_job(work.sim.client(), [b"0.2"] * 500, errors="skip")
        work.sim.run(15)
        work.broken.clear()
        work.sim.run(15)
        assert sum(at > work.sim.now - 3.1 and number == 1 for at, number, _ in work.runs) >= 15
        job.cancel()


@everywhere_if_long
def test_input_that_fails_everywhere_ejects_nobody(layout):
    with cluster(layout, workers=3) as work:
        client = work.sim.client()
        assert list(client.map([b"bad"] * 100, work.route(), errors="skip")) == []
        begin = work.sim.now
        assert len(list(client.map([b"bad", b"0.02"] * 150, work.route(), errors="skip"))) == 150
        assert work.sim.now - begin < 1.15


@everywhere
@pytest.mark.parametrize("workers", [1, 3])
def test_retries_count_across_workers(layout, workers):
    with cluster(layout, workers) as work:
        with pytest.raises(palm.HandlerFailed, match="3 tries"):
            work.sim.client().call(work.route("retried"), b"bad")
        (first_at, first, _), (second_at, second, _), (third_at, third, _) = work.runs
        assert second_at - first_at >= 0.075 and third_at - second_at >= 0.15
        assert workers == 1 or first != second != third


@everywhere
def test_messages_in_backoff_do_not_hold_up_others(layout):
    with cluster(layout, workers=1) as work:
        begin = work.sim.now
        _, results = work.start_job(work.sim.client(), [b"bad", b"0.02"] * 30, "retried", errors="skip")
        assert len(list(results)) == 30 and work.sim.now - begin < 30 * 0.02 + 0.6


# -- paused clients ---------------------------------------------------------------------------------------------------


@everywhere_if_long
@pytest.mark.parametrize("timeout", [None, 10])
def test_client_that_was_paused_for_minutes_continues_its_job(layout, timeout):
    with cluster(layout, workers=1) as work:

        async def count(client):
            return len([result async for result in client.map([b"0.02"] * 100, work.route())])

        assert with_pause(work.sim, work.sim.async_client(timeout=timeout), count) == 100


def test_client_that_was_paused_during_a_call_gets_its_result():
    with cluster("first", workers=1) as work:
        assert with_pause(work.sim, work.sim.async_client(), lambda client: client.call("work.nap", b"1")) == b"1"


def with_pause(sim, client, use):
    """Run `use(client)`, and stop the client's whole process for two minutes after half a second."""

    async def main():
        await client.instances()
        for host in {sim._program, client._core.engine.host}:
            sim.at(sim.now + 0.5, host.freeze)
            sim.at(sim.now + 120, host.thaw)
        return await use(client)

    result = sim.complete(main())
    assert sim.now > 120
    return result
