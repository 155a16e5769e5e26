"""Jobs of other clients, in the simulator: their progress, what holds them up, and cancelling them."""

from __future__ import annotations

import time
from functools import partial

import pytest

import palm
from palm import Client, ReduceServer, RegisteredServer
from palm.core.route import Stage, parse_route
from palm.errors import BadRequest, JobCancelled
from palm.runtime.client.cancelling import cancel_job
from palm.runtime.client.observer import observe
from palm.runtime.client.route_text import edges_in, route_text, stages_in
from palm.runtime.client.running_jobs import RunningJob
from palm.testing import simulate


class Naps(RegisteredServer):
    def nap(self, seconds: bytes) -> bytes:
        time.sleep(float(seconds))
        return seconds

    @palm.function(retries=100, backoff=2)
    def query(self, message: bytes) -> bytes:
        raise ConnectionError("the database is down")


def registry_revision(client: Client) -> int:
    return client.operate(lambda engine: engine.host.registry.get("/palm/")).revision


def test_stalled_jobs_are_listed_with_what_they_wait_for() -> None:
    """The longest stalled come first, and a job disappears when it ends."""
    with simulate(Naps, name="naps", seed=1) as sim:
        first, later, observer = sim.client(), sim.client(), sim.client()
        assert first.call("naps.nap", b"0") == b"0"
        sim.run(20)
        assert observer.running_jobs() == [], "a client that has finished its calls waits for nothing"
        results = first.submit(first.job([b"8", b"40"], "naps.nap"))
        sim.run(2)
        later.submit(lost := later.job([b"1"], ["naps.nap", "nobody.f"]))
        assert observer.running_jobs() == [], "jobs are listed after five seconds"
        sim.run(14)
        missing, slow = observer.running_jobs()
        assert missing.job.still_s > slow.job.still_s >= 5
        assert (missing.job.route, missing.cause) == ("naps.nap -> nobody.f", "no live instance of nobody")
        assert slow.cause == "" and "is busy in nap for" in slow.explanation
        assert slow.progress.startswith(f"1 of 2 messages ended, none for {slow.job.still_s} s")
        lost.cancel()
        assert list(results) == [b"8", b"40"]
        sim.run(2)
        assert observer.running_jobs() == []


def test_progress_is_measured_against_the_length_of_the_source() -> None:
    """The time remaining follows from the recent rate."""
    with simulate(Naps, name="naps", seed=1) as sim:
        client, observer = sim.client(), sim.client()
        job = client.job([b"0.5", b"not a number"] * 1000, "naps.nap", window=8, errors="skip")
        client.submit(job)
        sim.run(60)
        [running] = observer.running_jobs()
        ended, failed = running.job.ended, running.job.failed
        assert 220 < ended < 250 and abs(2 * failed - ended) <= 2
        assert running.progress == f"{ended} of 2,000 messages ended, {failed} failed, about 7 min left"
        assert 2000 - ended - 8 <= running.job.backlog <= 2000 - ended
        job.cancel()


def test_a_generator_has_no_total_and_no_estimate() -> None:
    with simulate(Naps, name="naps", seed=1) as sim:
        client, observer = sim.client(), sim.client()
        results = client.submit(client.job((b"1" for _ in range(30)), "naps.nap", window=5))
        for _ in range(8):
            next(results)
        [running] = observer.running_jobs()
        assert running.job.ended in (7, 8) and running.progress == f"{running.job.ended} messages ended so far"
        assert (running.job.total, running.remaining_s, running.explanation) == (None, None, "it is making progress")
        results.close()


def test_a_busy_client_writes_nothing_to_the_registry() -> None:
    with simulate(Naps, name="naps", seed=1) as sim:
        client, observer = sim.client(), sim.client()
        client.connect()
        sim.run(5)
        before = registry_revision(observer)
        job = client.job([b"1", b"1", b"7"] * 20, "naps.nap")
        client.submit(job)
        sim.run(120)
        [running] = observer.running_jobs()
        assert running.job.ended > 30 and registry_revision(observer) == before
        job.cancel()


def test_a_client_without_links_writes_its_job_once() -> None:
    """Its server has no instance, so it has to use the registry. Readers extrapolate the times."""
    with simulate(Naps, name="naps", seed=1) as sim:
        client, observer = sim.client(), sim.client()
        results = client.submit(client.job([b""], "nobody.f"))
        sim.run(10)
        before = registry_revision(observer)
        sim.run(120)
        [running] = observer.running_jobs()
        assert 128 <= running.job.still_s <= 132 and registry_revision(observer) == before
        results.close()


def test_backlog_is_counted_for_a_server_without_instances_until_it_is_worked_off() -> None:
    with simulate(Naps, name="naps", seed=1) as sim:
        client, observer = sim.client(), sim.client()
        results = client.submit(client.job(iter([b"0"] * 3), "late.nap"))
        sim.run(4)
        assert observer.operate(observe).backlog() == {"late": 1}, "a generator of unknown length counts as one"
        more = client.submit(client.job([b"0"] * 100, ["late.nap", "naps.nap"]))
        sim.run(2)
        assert observer.operate(observe).backlog() == {"late": 101, "naps": 100}
        sim.serve(Naps, name="late")
        assert (len(list(results)), len(list(more))) == (3, 100)
        sim.run(2)
        assert observer.operate(observe).backlog() == {}


def test_a_job_with_a_reduction_is_listed_once() -> None:
    class Last(ReduceServer):
        def of(self, one: bytes, other: bytes) -> bytes:
            return max(one, other)

    with simulate(Naps, name="naps", seed=1) as sim:
        sim.serve(Last, name="last")
        client, observer = sim.client(), sim.client()
        results = client.submit(client.job([b"1", b"12"], ["naps.nap", "last.of", "naps.nap"]))
        sim.run(21)
        [running] = observer.running_jobs()
        assert running.job.route == "naps.nap -> last.of -> naps.nap"
        assert list(results) == [b"12"]


def test_only_unanswered_calls_are_listed() -> None:
    with simulate(Naps, name="naps", seed=1) as sim:
        client, observer = sim.client(), sim.client()
        engine, seen = observer.connect(), list[RunningJob]()
        for _ in range(3):
            client.call("naps.nap", b"0")
        sim.run(20)

        async def observe_calls() -> None:
            await engine.host.sleep(10_000_000_000)
            seen.extend((await observe(engine)).jobs())

        engine.host.spawn(observe_calls(), "look")
        assert client.call("naps.nap", b"15") == b"15"
        [running] = seen
        assert running.progress == "1 call unanswered" and 9 <= running.job.still_s <= 11


def test_a_function_that_keeps_retrying_is_named_with_its_error() -> None:
    with simulate(Naps, name="naps", seed=1) as sim:
        client, observer = sim.client(), sim.client()
        results = client.submit(client.job([b"0"], ["naps.nap", "naps.query"]))
        for pause_s in (8, 150):  # by then the pauses between tries last a minute
            sim.run(pause_s)
            [running] = observer.running_jobs()
            assert running.cause.startswith("naps.query keeps retrying (") and running.blocked_by == "naps.query"
            assert running.cause.endswith("ConnectionError: the database is down")
        results.close()


@pytest.mark.parametrize("route", ["naps.nap", "nobody.f"], ids=["over a link", "through the registry"])
def test_a_cancelled_job_ends_with_an_error(route: str) -> None:
    """Even with errors="skip" it does not look complete, and the client's other job continues."""
    with simulate(Naps, name="naps", seed=1) as sim:
        client, operator = sim.client(), sim.client()
        results = client.submit(client.job([b"1"] * 100, route, errors="skip"))
        sim.run(3)
        other = client.submit(client.job([b""], "absent.f"))
        sim.run(15)
        [target] = [one for one in operator.running_jobs() if one.job.route == route]
        operator.operate(partial(cancel_job, job_id=f"{target.client[:8]}/{target.job.number}"))
        with pytest.raises(JobCancelled, match=f"an operator cancelled the job to {route}"):
            list(results)
        assert [one.job.route for one in operator.running_jobs()] == ["absent.f"]
        assert not operator.operate(lambda engine: engine.host.registry.get("/palm/palm/operators/")).records
        with pytest.raises(BadRequest, match="no running job matches"):
            operator.operate(partial(cancel_job, job_id=target.id))
        other.close()


def test_route_text_keeps_branches() -> None:
    text = route_text(parse_route(["a.f", {"left": ["b.f", "c.f"], "right": ["d.f"]}, "e.f"]))
    assert text == "a.f -> [b.f -> c.f | d.f] -> e.f"
    assert stages_in(text) == [Stage(server, "f") for server in "abcde"]
    assert {sender.server + receiver.server for sender, receiver in edges_in(text)} == {"ab", "bc", "ad", "ce", "de"}
