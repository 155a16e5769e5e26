"""`palm.testing.simulate`: a user's servers and the real client in a simulated cluster."""

from __future__ import annotations

import asyncio
import gc
import time
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from time import monotonic, sleep
from typing import Iterator

import pytest

from palm import HandlerFailed, NoSuchFunction, NoSuchServer, RegisteredServer
from palm.errors import BadRequest, HarnessError
from palm.testing import Simulation, simulate
from tests.support import orders


class Worker(RegisteredServer):
    def shout(self, message: bytes) -> bytes:
        return message.upper()

    def divide(self, message: bytes) -> bytes:
        return b"%d" % (10 // int(message))

    def text(self, message: bytes) -> bytes:
        return message.decode()  # type: ignore[return-value]  # the mistake that is tested

    def nap(self, message: bytes) -> bytes:
        time.sleep(float(message))
        return b"%.3f" % time.monotonic()

    async def soon(self, message: bytes) -> bytes:
        await asyncio.sleep(float(message))
        return message

    def spawn(self, message: bytes) -> bytes:
        import subprocess

        subprocess.run(["true"])
        return b""


def cluster(instances: int = 3, seed: int = 7, service_s: float = 0.0) -> Simulation:
    return simulate(Worker, name="worker", instances=instances, seed=seed, service_s=service_s)


PAYLOADS = [b"message %d" % n for n in range(100)]
EXPECTED = Counter(payload.upper() for payload in PAYLOADS)


def test_map_returns_the_results_of_the_function() -> None:
    with cluster() as sim:
        assert Counter(sim.client().map(PAYLOADS, "worker.shout")) == EXPECTED


def test_use_from_another_thread_is_rejected_with_a_fix() -> None:
    """A web framework's test client may call from such a thread. The simulation remains usable."""
    with cluster() as sim, ThreadPoolExecutor(1, "handlers") as other:
        client = sim.client()
        assert client.call("worker.shout", b"a") == b"A"
        with pytest.raises(HarnessError, match="in the thread that created it, not in 'handlers_0': .*sim.complete"):
            other.submit(client.call, "worker.shout", b"b").result()
        assert client.call("worker.shout", b"c") == b"C"


def test_drained_instance_finishes_its_work_and_stops() -> None:
    """Nothing is resent, the record is removed at once, and other instances do the rest."""
    with cluster(service_s=0.05) as sim:
        sim.run(0.1)  # let all instances start
        sim.at(0.5, lambda: sim.drain("worker[1]"))
        client = sim.client()
        job = client.job(PAYLOADS, "worker.shout")
        assert Counter(client.submit(job)) == EXPECTED
        kinds = [entry.kind.value for entry in sim.cluster.recorder.entries]
        assert "redelivered" not in kinds and "crashed" not in kinds
        assert kinds.index("deregistered") < kinds.index("stopped")
        assert not sim.instance("worker[1]").is_up


def test_largest_allowed_payload_is_delivered() -> None:
    """The simulator's frames may be as large as those of the real transport."""
    with cluster(instances=1) as sim:
        assert len(sim.client().call("worker.shout", b"x" * (32 << 20))) == 32 << 20


def test_source_can_sleep_and_call_the_cluster() -> None:
    """The source is user code in the client's process. Simulated time passes, and earlier results arrive meanwhile."""
    with cluster() as sim:
        client = sim.client()

        def source() -> Iterator[bytes]:
            for number in range(20):
                yield client.call("worker.shout", b"message %d" % number)
                time.sleep(0.25)

        began, arrived = sim.now, []
        for _ in client.map(source(), "worker.shout"):
            arrived.append(sim.now - began)
        assert sim.now - began >= 20 * 0.25
        assert len(arrived) == 20 and arrived[0] < 0.25 and arrived[10] < 11 * 0.25


def test_sleeping_source_is_not_read_after_its_job_is_cancelled() -> None:
    with cluster() as sim:
        moments = []

        def source() -> Iterator[bytes]:
            while True:
                moments.append(sim.now)
                yield b"x"
                time.sleep(0.25)

        client = sim.client()
        job = client.job(source(), "worker.shout", errors="skip")
        next(client.submit(job))
        cancelled = sim.now
        job.cancel()
        sim.run(2)
        assert [moment for moment in moments if moment > cancelled + 0.25] == []


CALLS: list[bytes] = []


class Writer(RegisteredServer):
    def write(self, message: bytes) -> bytes:
        CALLS.append(message)
        return message


def test_module_state_is_shared_by_all_instances_and_the_test(monkeypatch: pytest.MonkeyPatch) -> None:
    """A test can therefore see what ran, even on a dead instance, and can substitute one fake for an external
    system.
    """
    monkeypatch.setattr(f"{__name__}.CALLS", [])
    with simulate(Writer, name="writer", instances=2, service_s=0.01) as sim:
        client = sim.client()
        assert Counter(client.map(PAYLOADS[:50], "writer.write")) == Counter(PAYLOADS[:50])
        sim.crash("writer[0]")
        assert client.call("writer.write", b"last") == b"last"
    assert Counter(CALLS) == Counter([*PAYLOADS[:50], b"last"])


def test_ordered_results_come_in_the_order_sent() -> None:
    """Three instances of different speed do not disturb an ordered job."""
    with cluster(service_s=0.015) as sim:
        sim.at(0.05, lambda: sim.freeze("worker[1]", seconds=1.0))
        results = list(sim.client().map(PAYLOADS, "worker.shout", ordered=True))
    assert results == [payload.upper() for payload in PAYLOADS]


def test_a_crash_in_mid_job_loses_nothing() -> None:
    """The other instances take over the crashed instance's messages."""
    with cluster(service_s=0.05) as sim:
        sim.at(0.3, lambda: sim.crash("worker[1]"))
        client = sim.client()
        job = client.job(PAYLOADS, ["worker.shout"])
        assert Counter(client.submit()) == EXPECTED
        assert job.ledger.adds_up and job.ledger.delivered == len(PAYLOADS)
        assert not sim.instance("worker[1]").is_up


def test_suspended_instance_resumes_with_its_state() -> None:
    """The server object is the same, others have done its work meanwhile, and nothing is lost or duplicated."""
    created: list[Worker] = []

    def make() -> Worker:
        created.append(Worker())
        return created[-1]

    with simulate(make, name="worker", instances=2, seed=7, service_s=0.05) as sim:
        initial = len(created)
        sim.at(1.0, lambda: sim.suspend("worker[1]"))
        sim.at(1.5, lambda: sim.suspend("worker[1]"))  # suspending again is harmless
        sim.at(9.0, lambda: sim.restart("worker[1]"))
        assert Counter(sim.client().map(PAYLOADS, "worker.shout")) == EXPECTED
        sim.run(max(0.0, 12 - sim.now))
        assert len(created) == initial and sim.instance("worker[1]").is_up
        assert Counter(sim.client().map(PAYLOADS, "worker.shout")) == EXPECTED


class Napper(RegisteredServer):
    def nap(self, message: bytes) -> bytes:
        time.sleep(1)
        return message


def test_crash_is_not_logged_as_an_error_of_the_running_function(caplog: pytest.LogCaptureFixture) -> None:
    with simulate(Napper, name="napper", instances=2) as sim:
        sim.at(0.5, lambda: sim.crash("napper[0]"))
        assert Counter(sim.client().map([b"a", b"b"], "napper.nap")) == Counter([b"a", b"b"])
    assert "raised" not in caplog.text


def test_last_instance_can_crash_and_restart() -> None:
    """Messages wait until the new incarnation takes them."""
    with cluster(instances=1, service_s=0.05) as sim:
        sim.at(0.5, lambda: sim.crash("worker[0]"))
        sim.at(9.0, lambda: sim.restart("worker[0]"))
        assert Counter(sim.client().map(PAYLOADS, "worker.shout")) == EXPECTED
        assert sim.now > 9.0


def test_job_continues_while_the_registry_is_down() -> None:
    with cluster(service_s=0.05) as sim:
        client = sim.client()
        assert client.call("worker.shout", b"a") == b"A"
        sim.registry_down(seconds=60)
        assert Counter(client.map(PAYLOADS, "worker.shout")) == EXPECTED
        assert sim.now < 10


def test_overlapping_faults_each_last_their_own_time() -> None:
    """A short freeze or outage within a long one does not end the long one."""
    with cluster(instances=1) as sim:
        sim.freeze("worker[0]", seconds=4)
        sim.registry_down(seconds=4)
        sim.run(1)
        sim.freeze("worker[0]", seconds=1)
        sim.registry_down(seconds=1)
        for moment, lasts in ((3.9, True), (4.1, False)):
            sim.run(moment - sim.now)
            host = sim.instance("worker[0]").host
            assert host is not None and host.frozen is lasts and sim.cluster.registry.is_up is not lasts


def test_nothing_is_left_open_after_a_job_and_its_faults() -> None:
    """Servers forget a finished job, even if the notification was lost."""
    with cluster(service_s=0.05) as sim:
        sim.at(1.0, lambda: sim.cut("client <-> worker[2]", seconds=6.0))
        list(sim.client().map(PAYLOADS, "worker.shout"))
        sim.run(10)
        assert sim.left_open() == []


def test_exception_in_user_code_reaches_the_caller_and_the_job_continues() -> None:
    """`HandlerFailed` gives the error, location and attempt, and the other messages get their results."""
    with cluster() as sim:
        client = sim.client()
        job = client.job([b"1", b"0", b"5"], "worker.divide", ordered=True)
        results = client.submit()
        assert next(results) == b"10"
        with pytest.raises(HandlerFailed) as caught:
            next(results)
        assert list(results) == [b"2"]
        assert (caught.value.kind, caught.value.server, caught.value.function) == (
            "ZeroDivisionError",
            "worker",
            "divide",
        )
        assert "10 // int(message)" in caught.value.remote_traceback
        assert job.ledger.failed == 1 and job.ledger.delivered == 2 and job.ledger.adds_up


def test_result_that_is_not_bytes_is_reported() -> None:
    """The error names the function, the returned type and the fix."""
    with (
        cluster() as sim,
        pytest.raises(HandlerFailed, match=r"'text' of server 'worker' returned str, but bytes are needed"),
    ):
        sim.client().call("worker.text", b"x")


def test_blocking_user_code_takes_simulated_time_only() -> None:
    """`time.sleep` in a handler moves the simulated clock."""
    begin = time.monotonic()
    with cluster(instances=1) as sim:
        assert float(sim.client().call("worker.nap", b"120", timeout=1000)) >= 120
        assert sim.now >= 120
    assert time.monotonic() - begin < 120


def test_coroutines_of_one_instance_run_concurrently() -> None:
    """Fifty sleeps of a second take about one."""
    with cluster(instances=1) as sim:
        assert len(list(sim.client().map([b"1"] * 50, "worker.soon"))) == 50
        assert 1.0 <= sim.now < 2.0


def test_subprocess_in_user_code_is_rejected_with_a_fix() -> None:
    """An operation that cannot be simulated must not silently happen for real."""
    with cluster() as sim, pytest.raises((HandlerFailed, HarnessError), match="a process cannot be started"):
        sim.client().call("worker.spawn", b"")


def test_unknown_function_error_suggests_the_closest_name() -> None:
    with cluster() as sim, pytest.raises(NoSuchFunction, match=r"did you mean 'shout'"):
        sim.client().call("worker.shuot", b"x")


def test_unknown_server_error_lists_the_servers() -> None:
    """The error is raised after the timeout."""
    with cluster() as sim:
        with pytest.raises(
            NoSuchServer, match=r"'wroker' \(did you mean 'worker'\?\) after 3 s; registered servers: worker"
        ):
            sim.client().call("wroker.shout", b"x", timeout=3)
        assert 3.0 <= sim.now < 5.0


def test_unknown_instance_name_is_an_error() -> None:
    with cluster() as sim, pytest.raises(BadRequest, match=r"unknown instance 'worker\[9\]'; choose from worker\[0\]"):
        sim.crash("worker[9]")


def _hash(seed: int) -> str:
    with cluster(seed=seed, service_s=0.01) as sim:
        sim.at(0.1, lambda: sim.crash("worker[0]"))
        list(sim.client().map(PAYLOADS, "worker.shout"))
        return sim.trace_hash


def test_trace_depends_only_on_the_seed() -> None:
    assert _hash(1) == _hash(1) != _hash(2)


def test_finished_simulation_is_garbage_collected() -> None:
    """One test run may create thousands of them."""
    with cluster(service_s=0.001) as sim:
        list(sim.client().map(PAYLOADS, "worker.shout"))
        kernel = weakref.ref(sim.cluster)
    del sim
    gc.collect()
    assert kernel() is None


class Sleeper(RegisteredServer):
    def nap(self, payload: bytes) -> bytes:
        sleep(120)
        return payload


class Stamped(RegisteredServer):
    clock = monotonic

    def __init__(self) -> None:
        self.began = monotonic()

    def order(self, message: bytes) -> bytes:
        return repr([*orders.stamped(), self.began, self.clock()]).encode()


def test_clocks_and_randomness_imported_by_application_modules_are_simulated() -> None:
    """This includes other modules than the server's, defaults and class attributes. The real ones are restored
    afterwards.
    """
    stamps = []
    for _ in range(2):
        with simulate(Stamped, name="stamped", seed=7) as sim:
            stamps.append(sim.client().call("stamped.order", b""))
    assert stamps[0] == stamps[1] and stamps[0].count(b"datetime.datetime(2023, 11, 14, 22, 13, 20") == 3
    assert orders.Order().made.year > 2023


def test_names_imported_by_the_test_module_are_simulated() -> None:
    """With `from time import sleep`, two simulated minutes take no real time."""
    began = monotonic()
    with simulate(Sleeper, name="sleeper", seed=7) as sim:
        assert sim.client().call("sleeper.nap", b"x", timeout=1000) == b"x"
        assert sim.now > 120
    assert monotonic() - began < 120


@pytest.mark.parametrize(
    "use", [lambda sim: sim.count("handling", who="wokr"), lambda sim: sim.when("handling", sim.crash, who="wokr")]
)
def test_misspelt_source_of_events_gives_a_warning(use):
    warning = pytest.warns(RuntimeWarning, match="who='wokr' matched no server or instance.*did you mean.*work")
    with warning as caught, simulate(Worker, name="work") as sim:
        use(sim)
    assert [one.filename for one in caught] == [__file__]


@pytest.mark.filterwarnings("error")
def test_source_of_events_may_start_later():
    seen = []
    with Simulation() as sim:
        sim.when("handling", seen.append, who="work[0]")
        assert sim.count("handling", who="work[1]") == sim.count("handling") == 0
        sim.serve(Worker, name="work")
        sim.client().call("work.shout", b"a")
        sim.scale("work", 2)
        sim.run(1)
    assert seen == ["work[0]"]


@pytest.mark.parametrize(
    "inject",
    [
        lambda sim: sim.cut("work[0] <-> *", -1),
        lambda sim: sim.freeze("work[0]", -1),
        lambda sim: sim.freeze(sim.client(), -1),
        lambda sim: sim.registry_down(-1),
        lambda sim: sim.journal_down(-1),
    ],
)
def test_fault_with_a_negative_duration_is_refused(inject):
    with simulate(Worker, name="work") as sim, pytest.raises(BadRequest, match="-1"):
        inject(sim)
