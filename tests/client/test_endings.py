"""Client lifecycle on real processes: program exit, abandoned jobs, forks and a registry that is unavailable."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import threading
import time
import tracemalloc
from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import AsyncClient, Client, PalmError, RegistryUnavailable, WaitTimeout
from palm.errors import ClientClosed
from tests.support.aio import in_loop
from tests.support.cluster import Cluster, cluster, wait_until
from tests.support.etcd import free_ports

SYNC = """
import sys
from palm import Client
client = Client(sys.argv[-1])
client.job((b"%d" % number for number in range(300)), ["letters.{function}"], window=100)
client.submit()
"""

ASYNC = """
import asyncio, sys
from palm import AsyncClient
async def main():
    client = AsyncClient(sys.argv[-1])
    client.job((b"%d" % number for number in range(300)), ["letters.{function}"], window=100)
    client.submit()
asyncio.run(main())
"""

FORKS_IN_C = """
import ctypes, os, sys
from palm import Client

client = Client(sys.argv[-1], timeout=20)
client.connect()
if not ctypes.PyDLL(None).fork():
    for use in lambda: client.call("letters.echo", b"x"), lambda: list(client.map([b"x"], "letters.echo")):
        try:
            use()
        except Exception as error:
            print(error, flush=True)
    print(Client(sys.argv[-1], timeout=20).call("letters.echo", b"a new client works"), flush=True)
    os._exit(0)
os.wait()
"""

FORKS = """
import multiprocessing, os, sys
from palm import Client

client = Client(sys.argv[-1], timeout=20)

def ask(number):
    return client.call("letters.echo", b"%d" % number), len(list(client.map([b"x"] * 100, "letters.shout")))

results = client.submit(client.job((b"%d" % number for number in range(300)), "letters.echo", window=100))
assert next(results)
with multiprocessing.get_context("fork").Pool(2) as pool:
    assert pool.map(ask, range(4)) == [(b"%d" % number, 100) for number in range(4)]
child = os.fork()
if not child:
    try:
        next(results)
    except Exception as error:
        print("the child:", error, flush=True)
    client.job([b"0"] * 500, "letters.nap")
    client.submit()
    sys.exit(5)
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 5
assert len(list(results)) == 299
assert ask(7) == (b"7", 100)
"""


@pytest.fixture(scope="module")
def letters() -> Iterator[Cluster]:
    with cluster() as real_cluster:
        real_cluster.serve()
        yield real_cluster


@pytest.fixture
def client(letters: Cluster) -> Iterator[Client]:
    with Client(letters.endpoint, timeout=20) as client:
        client.call("letters.echo", b"warm")
        yield client


def handled(client: Client, function: str) -> int:
    """Return the number of messages that a function has processed."""
    count: int = json.loads(client.call("letters._stats", b""))["functions"].get(function, {"count": 0})["count"]
    return count


def numbers() -> Iterator[bytes]:
    return (b"%d" % number for number in range(10**9))


@pytest.mark.sample("plain")
@pytest.mark.parametrize("text", [SYNC, ASYNC], ids=["plain", "async"])
def test_program_that_exits_after_submit_sends_every_message(
    letters: Cluster, client: Client, tmp_path: Path, text: str
) -> None:
    """The program neither iterates nor closes its client. The job spans three windows, and its failures are logged."""
    script = tmp_path / "script.py"
    script.write_text(text.format(function="odd"))
    before = handled(client, "odd")
    program = letters.start(script=str(script), fresh=True)
    assert program.wait() == 0
    assert handled(client, "odd") - before == 300
    assert "is odd" in program.output and "sent 300  delivered 150  failed 150" in program.output


def test_interrupt_cancels_jobs_that_are_awaited_at_exit(letters: Cluster, client: Client, tmp_path: Path) -> None:
    """The program logs the job's counts, and exits with a failure status."""
    script = tmp_path / "script.py"
    script.write_text(SYNC.format(function="step").replace("300", "10**9"))
    before = handled(client, "step")
    program = letters.start(script=str(script), fresh=True)
    wait_until(lambda: handled(client, "step") > before, 30, lambda: program.output)
    program.process.send_signal(signal.SIGINT)
    assert program.wait() == -signal.SIGINT
    assert "the job to letters.step was stopped: sent" in program.output and "Traceback" not in program.output


def test_client_works_in_parent_and_child_after_a_fork(letters: Cluster, client: Client, tmp_path: Path) -> None:
    """This is how process pools and preloading web servers use it. Jobs from before the fork stay with the parent."""
    script = tmp_path / "script.py"
    script.write_text(FORKS)
    before = handled(client, "nap")
    program = letters.start(script=str(script))
    assert program.wait() == 0, program.output
    assert "the child: the job to letters.echo belongs to the process that submitted it" in program.output
    assert handled(client, "nap") - before == 500


def test_abandoned_jobs_leak_nothing(client: Client) -> None:
    """After `break`, no thread or job remains, and later calls are not delayed."""
    before = threading.active_count()
    for _ in range(5):
        for _ in client.map(numbers(), "letters.echo"):
            break
    wait_until(lambda: threading.active_count() <= before, 60, lambda: str(threading.enumerate()))
    # The client's own thread ends a job, so that may happen after the job's thread has exited.
    wait_until(lambda: not client._core.jobs, 60, lambda: repr(client))


@in_loop
async def test_abandoned_async_jobs_leak_nothing(letters: Cluster) -> None:
    """Covers `break`, `aclose` and a cancelled task."""
    async with AsyncClient(letters.endpoint) as client:

        async def read() -> None:
            async for _ in client.map(numbers(), "letters.echo"):
                is_reading.set()
                await asyncio.sleep(0)

        is_reading = asyncio.Event()
        async for _ in client.map(numbers(), "letters.echo"):
            break
        results = client.map(numbers(), "letters.echo")
        await anext(results)
        await results.aclose()
        assert [result async for result in results] == []
        reading = asyncio.create_task(read())
        await asyncio.wait_for(is_reading.wait(), 60)
        reading.cancel()
        await asyncio.wait([reading])
        del reading
        async with asyncio.timeout(60):
            while client._core.jobs:
                await asyncio.sleep(0.01)


@in_loop
async def test_coroutine_can_wait_for_a_job_without_reading_results(letters: Cluster) -> None:
    """Covers `await job.wait()`, and `aclose` for jobs that nobody awaits."""
    async with AsyncClient(letters.endpoint) as client:
        job = client.job((b"%d" % number for number in range(300)), "letters.echo", window=100)
        client.submit()
        assert tuple(await job.wait()) == (300, 300, 0, 0, 0, 0)
        last = client.submit(client.job([b"x"] * 300, "letters.echo", window=100)).job
    assert last.ledger.delivered == 300


def test_discarded_client_finishes_its_job_and_leaks_nothing(letters: Cluster, client: Client) -> None:
    """The client is garbage-collected without `close`, but only after its job has run."""

    def forgetful() -> None:
        one = Client(letters.endpoint)
        assert one.call("letters.echo", b"x") == b"x"
        one.submit(one.job([b"0"] * 200, "letters.nap", window=100))

    before, ran = threading.active_count(), handled(client, "nap")
    for _ in range(2):
        forgetful()
    wait_until(lambda: threading.active_count() <= before, 20, lambda: str(threading.enumerate()))
    assert handled(client, "nap") - ran == 400


def test_each_thread_submits_its_own_job(client: Client) -> None:
    """Threads are switched between `client.job(...)` and `client.submit()`."""
    got: dict[bytes, list[bytes]] = {}
    both = threading.Barrier(2)

    def caller(name: bytes) -> None:
        client.job([name], "letters.shout")
        both.wait(20)
        got[name] = list(client.submit())

    threads = [threading.Thread(target=caller, args=(name,)) for name in (b"ann", b"bob")]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert got == {b"ann": [b"ANN"], b"bob": [b"BOB"]}


def test_client_recovers_after_its_first_connection_fails(monkeypatch: pytest.MonkeyPatch) -> None:
    """A coroutine that gives up waiting does so on time, and leaves the client usable for others."""

    async def impatient(client: AsyncClient) -> None:
        started_at = time.monotonic()
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(0.2):
                await client.call("letters.echo", b"x")
        assert time.monotonic() - started_at < 30, "the wait lasted as long as the registry's timeout"

    async def patient(client: AsyncClient) -> None:
        await impatient(client)
        real_cluster.start_registry()
        real_cluster.serve()
        assert await client.call("letters.echo", b"x") == b"x"
        await client.aclose()

    monkeypatch.setattr("palm.client.connection.REGISTRY_S", 60.0)
    with cluster() as real_cluster:
        assert real_cluster.registry is not None
        real_cluster.registry.kill()
        client = Client(real_cluster.endpoint, timeout=1)
        job = client.job([b"x"], "letters.echo")
        with pytest.raises(RegistryUnavailable):
            client.submit(job)
        with pytest.raises(ValueError, match="submit the job first"):
            job.wait()
        with pytest.raises(RegistryUnavailable):
            client.call("letters.echo", b"x")
        asyncio.run(patient(AsyncClient(real_cluster.endpoint, timeout=60)))
        assert client.call("letters.echo", b"x", timeout=20) == b"x"
        assert list(client.submit(job, timeout=60)) == [b"x"]
        client.close()


@in_loop
async def test_job_that_cannot_start_reports_why(caplog: pytest.LogCaptureFixture) -> None:
    """The error is raised to a caller that waits or iterates, and is logged otherwise."""
    client = AsyncClient(f"127.0.0.1:{free_ports(1)[0]}", timeout=0.5)
    job = client.job([b"x"], "letters.echo")
    results = client.submit()
    with pytest.raises(RegistryUnavailable):
        await job.wait()
    del results
    with pytest.raises(RegistryUnavailable):
        await anext(client.map([b"x"], "letters.echo"))
    assert not caplog.messages
    client.map([b"x"], "letters.echo")
    await client.aclose()
    assert "the job to letters.echo did not complete: no etcd endpoint served" in caplog.text


def test_call_timeout_applies_while_the_registry_is_down() -> None:
    """Closing the client does not wait for the registry's five-second timeout either."""
    client = Client(f"127.0.0.1:{free_ports(1)[0]}")
    with pytest.raises(WaitTimeout, match=r"no answer from the registry within 0\.2 s"):
        client.call("letters.echo", b"x", timeout=0.2)
    errors: list[PalmError | None] = []
    client._core.when_connected(lambda engine, error: errors.append(error))
    client.close()
    assert [type(error) for error in errors] == [ClientClosed]


def test_discarded_results_use_no_memory(letters: Cluster) -> None:
    """The job carries 20 MB, of which the client holds one 400 kB window."""
    with Client(letters.endpoint) as client:
        assert client.call("letters.echo", b"x") == b"x"  # keep first-use imports out of the measurement
        tracemalloc.start()
        try:
            job = client.job((b"%d" % number + bytes(50_000) for number in range(400)), ["letters.echo"], window=8)
            client.submit()
            assert job.wait().delivered == 400
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert peak < 5_000_000


@pytest.mark.parametrize("configured_by", ["nothing", "argument", "variable"])
def test_error_says_that_no_server_runs_only_without_an_address(configured_by: str, monkeypatch) -> None:
    with socket.socket() as reserved:  # bound but not listening, so it refuses connections
        reserved.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{reserved.getsockname()[1]}"
        monkeypatch.setattr("palm.client.connection.DEFAULT_ETCD", address)
        monkeypatch.setenv("PALM_ETCD", address if configured_by == "variable" else "")
        client = Client(address if configured_by == "argument" else None, timeout=0.2)
        with pytest.raises(RegistryUnavailable) as caught, client:
            list(client.map([b"x"], "letters.echo"))
    advice = "no PALM server is running on this machine: start one with `palm run"
    assert str(caught.value).startswith(advice if configured_by == "nothing" else "no etcd endpoint served")


def test_fork_without_pythons_hooks_names_the_option_of_uwsgi(letters: Cluster, tmp_path: Path) -> None:
    script = tmp_path / "script.py"
    script.write_text(FORKS_IN_C)
    program = letters.start(script=str(script))
    assert program.wait() == 0, program.output
    assert program.output.count("with uWSGI, set lazy-apps") == 2, program.output
    assert "a new client works" in program.output
