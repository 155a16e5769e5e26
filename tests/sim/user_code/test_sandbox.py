"""User code gets simulated time and randomness, and cannot reach the real machine."""

from __future__ import annotations

import _thread
import asyncio
import copy
import cProfile
import datetime
import multiprocessing
import os
import pickle
import queue
import random
import secrets
import select
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import types
import uuid
from collections.abc import Callable
from concurrent.futures import Future
from pathlib import Path
from typing import Any, Iterable, get_args

import grpc
import numpy as np
import pytest
import zmq

from palm.errors import HarnessError, StartFailed
from palm.scenario.run.simulation import run
from palm.scenario.scenario import parse
from palm.sim.host import EPOCH_NS
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code import sandbox
from palm.sim.user_code.patching.patches import set_environment_variables
from palm.sim.world import World
from palm.testing import simulate

S = NANOSECONDS
ROOT = Path(__file__).parents[3]


def run_simulated(body: Callable[[], Any], seed: int = 7, name: str = "one") -> Any:
    """Run `body` as the handler of a simulated process, three seconds into the run, and return its result."""
    world = World(seed)
    host = world.host(name)
    outcomes: list[Any] = []
    with sandbox.installed():
        world.kernel.run(3 * S)
        host.executor("e").execute("f", lambda _: body(), [None], outcomes.extend)
        world.kernel.run(1000 * S)
    (outcome,) = outcomes
    return outcome


def raised(body: Callable[[], Any]) -> BaseException:
    """Return the exception that `body` raises in the simulator."""

    def run() -> BaseException | None:
        try:
            body()
        except Exception as error:  # the test inspects it
            return error
        return None

    error = run_simulated(run)
    assert error is not None, "nothing was raised"
    return error  # type: ignore[no-any-return]  # an exception, as asserted


def test_every_clock_shows_simulated_time() -> None:
    """Wall clocks show the run's epoch plus three seconds, and the others count from its start."""
    wall = (EPOCH_NS + 3 * S) / S
    clocks = run_simulated(
        lambda: [time.time(), time.time_ns() / S, datetime.datetime.now(datetime.UTC).timestamp(),
                 time.monotonic(), time.perf_counter(), time.monotonic_ns() / S, time.perf_counter_ns() / S]
    )  # fmt: skip
    assert clocks == [wall] * 3 + [3.0] * 4


def test_dates_are_the_simulated_day_in_utc() -> None:
    """datetime, date, localtime and strftime agree, and return instances of the real classes."""
    moment = datetime.datetime.fromtimestamp(EPOCH_NS // S + 3, datetime.UTC)
    now, day, local, text, same = run_simulated(
        lambda: (
            datetime.datetime.now(),
            datetime.date.today(),
            time.localtime(),
            time.strftime("%Y-%m-%d %H:%M:%S"),
            isinstance(datetime.datetime(2020, 1, 1), datetime.datetime),
        )
    )
    assert now == moment.replace(tzinfo=None) and type(now) is datetime.datetime
    assert day == moment.date() and type(day) is datetime.date and same
    assert time.strftime("%Y-%m-%d %H:%M:%S", local) == text == moment.strftime("%Y-%m-%d %H:%M:%S")


def test_dates_can_be_pickled_and_copied() -> None:
    """The results are the real classes inside the simulator, outside it, and for a pickle that crosses over."""
    moment, day = datetime.datetime(2020, 1, 2, 3, 4, 5, 6, datetime.UTC, fold=1), datetime.date(2020, 1, 2)
    pickled, copied = run_simulated(lambda: (pickle.dumps([moment, day]), copy.deepcopy([moment, day])))
    assert pickle.loads(pickled) == copied == [moment, day] == run_simulated(lambda: pickle.loads(pickled))
    assert pickle.loads(pickled)[0].fold == 1 and type(copied[0]) is type(moment) and b"palm" not in pickled
    assert pickle.loads(pickle.dumps([moment, day])) == [moment, day]


def test_sleep_takes_only_simulated_time() -> None:
    began = time.monotonic()
    assert run_simulated(lambda: (time.sleep(600), time.monotonic())[1]) == 603.0
    assert time.monotonic() - began < 600


RANDOM_SOURCES: dict[str, Callable[[], Any]] = {
    "random": lambda: random.random(),
    "choice": lambda: random.choice(range(10**9)),
    "sample": lambda: random.sample(range(10**9), 3),
    "gauss": lambda: random.gauss(0, 1),
    "randbytes": lambda: random.randbytes(16),
    "Random()": lambda: random.Random().random(),
    "SystemRandom": lambda: random.SystemRandom().random(),
    "secrets": lambda: (secrets.token_hex(), secrets.randbelow(10**9), secrets.choice(range(10**9))),
    "urandom": lambda: os.urandom(16),
    "uuid4": lambda: uuid.uuid4(),
    "uuid1": lambda: uuid.uuid1(),
    "numpy": lambda: (np.random.rand(), np.random.normal(), np.random.choice(10**9)),
    "numpy's own generator": lambda: np.random.mtrand._rand.uniform(),  # as scipy and others use it
    "numpy's default_rng()": lambda: np.random.default_rng().random(),
}


@pytest.mark.parametrize("draw", RANDOM_SOURCES.values(), ids=RANDOM_SOURCES)
def test_randomness_depends_on_seed_and_process(draw: Callable[[], Any]) -> None:
    """Consecutive calls give different values."""
    first, second = run_simulated(lambda: (draw(), draw()))
    assert run_simulated(draw) == first != second
    assert first not in (run_simulated(draw, seed=8), run_simulated(draw, name="two"))


def test_temporary_file_does_not_consume_the_function_randomness() -> None:
    """Its name differs between runs, but later random values do not."""

    def draw() -> tuple[str, float]:
        with tempfile.NamedTemporaryFile() as file:
            return file.name, random.random()

    (one, first), (other, second) = run_simulated(draw), run_simulated(draw)
    assert one != other and first == second


LATE_IMPORT_SERVER = """
import sys
from palm import RegisteredServer
from palm.errors import HandlerFailed
from palm.testing import simulate

class Late(RegisteredServer):
    def draw(self, payload):
        import random
        import numpy
        from concurrent.futures import ThreadPoolExecutor  # whose module keeps a lock for forks
        return repr([random.random(), numpy.random.rand(), random.random()]).encode()

    def connect(self, payload):
        import zmq
        zmq.Context.instance().socket(zmq.PUSH)

def run():
    with simulate(Late, name="late", seed=7) as sim:
        drawn = sim.client().call("late.draw", b"")
        try:
            sim.client().call("late.connect", b"")
        except HandlerFailed as failed:
            assert "a socket cannot be opened in the simulator" in str(failed)
            return drawn
        sys.exit("a socket was opened")

assert not {"numpy", "zmq", "concurrent.futures.thread"} & {*sys.modules}, "they are there before the test begins"
assert run() == run()
assert "hypothesis" not in sys.modules, "a test without generated values must not need Hypothesis"
"""


def test_module_imported_by_a_function_is_simulated_or_refused() -> None:
    """The run that first loads it gets the same random values as later runs."""
    done = subprocess.run(
        [sys.executable, "-c", LATE_IMPORT_SERVER], cwd=ROOT, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stderr


def test_uuids_are_valid() -> None:
    """This covers version 4 and version 1, whose timestamp is simulated."""
    four, one = run_simulated(lambda: (uuid.uuid4(), uuid.uuid1()))
    assert (four.version, one.version) == (4, 1)
    assert (one.time - 0x01B21DD213814000) * 100 == EPOCH_NS + 3 * S


def test_one_invocation_does_not_shift_the_randomness_of_the_next() -> None:

    def second_of(draws: int) -> float:
        host = World(7).host("one")
        outcomes: list[float] = []
        executor = host.executor("e")
        executor.execute("f", lambda _: [random.random() for _ in range(draws)][-1], [0], outcomes.extend)
        executor.execute("f", lambda _: random.random(), [0], outcomes.extend)
        host.kernel.run()
        return outcomes[1]

    assert second_of(1) == second_of(100)


def nothing() -> Any:
    """Stand in for a coroutine, so that none is left unawaited."""


@pytest.mark.parametrize(
    ("attempt", "advice"),
    [
        (lambda: _thread.start_new_thread(print, ()), "use `threading.Thread`"),
        (lambda: socket.socket(), "in a function that your test patches"),
        (lambda: socket.create_connection(("127.0.0.1", 9)), "behind a server of its own"),
        (lambda: subprocess.run(["true"]), "do the work in the function"),
        (lambda: os.system("true"), "do the work in the function"),
        (lambda: os.fork(), "do the work in the function"),
        (lambda: os.execv("/bin/true", ["true"]), "do the work in the function"),
        (lambda: multiprocessing.get_context("spawn").Process(target=print).start(), "do the work in the function"),
        (lambda: socket.gethostbyname("localhost"), "behind a server of its own"),
        (lambda: socket.getaddrinfo("localhost", 80), "behind a server of its own"),
        (lambda: select.select([], [], [], 1), "behind a server of its own"),
        (lambda: zmq.Context.instance().socket(zmq.PUSH), "behind a server of its own"),
        (lambda: grpc.insecure_channel("localhost:1"), "behind a server of its own"),
        (lambda: asyncio.run(nothing()), "the simulator runs the event loop"),
        (lambda: asyncio.new_event_loop(), "the simulator runs the event loop"),
        (lambda: signal.signal(signal.SIGTERM, signal.SIG_IGN), "signals do not exist"),
        (lambda: signal.alarm(1), "signals do not exist"),
        (lambda: os.kill(1, signal.SIGTERM), "stop others with `crash`"),
        (lambda: threading.Event().wait(), "give the wait a timeout"),
        (lambda: queue.Queue().get(), "give the wait a timeout"),
        (lambda: Future().result(), "give the wait a timeout"),
        (lambda: input(), "take what you need from the message"),
    ],
)
def test_sockets_and_subprocesses_are_refused_with_advice(attempt: Callable[[], Any], advice: str) -> None:
    """They would escape the simulated world."""
    error = raised(attempt)
    assert isinstance(error, HarnessError) and advice in str(error)


def test_process_ids_and_host_name_are_simulated() -> None:
    """They are the same in each run, and differ between processes."""

    def facts() -> Any:
        return os.getpid(), threading.get_native_id(), uuid.getnode(), os.getppid(), socket.gethostname()

    first = run_simulated(facts)
    assert first == run_simulated(facts) and first[0] == first[1] and first[3:] == (1, "one")
    assert first[0] != run_simulated(facts, name="two")[0] and first[0] != os.getpid()


def test_clock_gettime_and_os_times_show_simulated_time() -> None:
    seen = run_simulated(
        lambda: (time.clock_gettime(time.CLOCK_REALTIME), time.clock_gettime_ns(time.CLOCK_MONOTONIC), os.times())
    )
    assert seen[0] == EPOCH_NS / S + 3 and seen[1] == 3 * S
    assert (seen[2].user, seen[2].elapsed) == (3.0, 3.0)


@pytest.mark.parametrize(("zone", "offset_s"), [(None, 0), ("Asia/Kathmandu", 20_700)])
def test_local_time_is_that_of_tz_or_else_utc(zone: str | None, offset_s: int) -> None:
    """This includes naive datetimes, which use the C library. The machine's zone is restored afterwards."""
    sandbox._uninstall()
    before = os.environ.get("TZ")
    os.environ["TZ"] = "America/Lima"
    time.tzset()  # stands for the machine's zone
    set_environment_variables({"TZ": zone})
    try:
        noon, stamp = datetime.datetime(2024, 1, 1, 12), 1704110400 - offset_s
        assert run_simulated(lambda: (noon.timestamp(), datetime.datetime.fromtimestamp(stamp), time.mktime(
            (2024, 1, 1, 12, 0, 0, 0, 1, 0)))) == (stamp, noon, stamp)  # fmt: skip
        assert run_simulated(lambda: (time.localtime().tm_gmtoff, datetime.datetime.now().timestamp() - time.time(),
            (datetime.datetime.now() - datetime.datetime.utcnow()).seconds)) == (offset_s, 0, offset_s)  # fmt: skip
        assert os.environ.get("TZ") == zone
    finally:
        set_environment_variables({"TZ": before})
        time.tzset()


def test_wait_with_a_timeout_takes_simulated_time() -> None:
    """A wait returns False if nothing notifies it, and at once if it is already satisfied."""

    def waits() -> Any:
        event, full = threading.Event(), queue.Queue[int]()
        full.put(7)
        waited = event.wait(600)
        event.set()
        return waited, event.wait(600), full.get(timeout=600), time.monotonic()

    began = time.monotonic()
    assert run_simulated(waits) == (False, True, 7, 603.0)
    assert time.monotonic() - began < 600


def test_process_can_signal_itself() -> None:
    """With its own simulated pid, `os.kill` with signal 0 checks that it exists, and any other signal kills it."""
    world = World(7)
    host = world.host("one")
    outcomes: list[Any] = []
    with sandbox.installed():
        executor = host.executor("e")
        executor.execute("f", lambda _: os.kill(os.getpid(), 0), [0], outcomes.extend)
        world.kernel.run(S)
        assert outcomes == [None] and host.alive
        executor.execute("f", lambda _: os.kill(os.getpid(), signal.SIGKILL), [0], outcomes.extend)
        world.kernel.run(2 * S)
    assert not host.alive and len(outcomes) == 1


def test_directory_listing_is_sorted(tmp_path: Path) -> None:
    """File systems do not guarantee an order."""
    for name in ("b", "c", "a"):
        (tmp_path / name).touch()
    assert run_simulated(lambda: os.listdir(tmp_path)) == ["a", "b", "c"]


class Marked:
    """A server whose constructor uses the time and randomness, as many do."""

    def __init__(self) -> None:
        self.made = uuid.uuid4(), time.time(), os.getpid()


def test_constructor_runs_in_the_sandbox() -> None:
    """Each incarnation is constructed in its own simulated process, identically for the same seed."""

    def incarnations() -> list[Any]:
        made: list[Any] = []

        class Kept(Marked):
            def __init__(self) -> None:
                super().__init__()
                made.append(self.made)

            def f(self, payload: bytes) -> bytes:
                return payload

        with simulate(Kept, name="kept", instances=2, seed=7) as sim:
            sim.run(1)
            sim.restart("kept[0]")
            sim.run(1)
        return made

    first = incarnations()
    assert first == incarnations() and len(set(first)) == len(first) == 4
    assert {moment for _, moment, _ in first} == {EPOCH_NS / S, EPOCH_NS / S + 1}


def test_constructor_error_names_the_users_line() -> None:
    """It does not name the line in the library that raised."""

    class Missing:
        def __init__(self) -> None:
            os.environ["NOT_THERE"]

    with pytest.raises(StartFailed, match=r"KeyError: 'NOT_THERE' \(.*test_sandbox.py:\d+\)"):
        simulate(Missing, name="missing")


def test_constructor_that_starts_a_process_is_refused() -> None:
    """The process would run in the real world."""

    class Spawns:
        def __init__(self) -> None:
            subprocess.run(["true"])

        def f(self, payload: bytes) -> bytes:
            return payload

    with pytest.raises(HarnessError, match="a process cannot be started"):
        simulate(Spawns, name="spawns")


def test_server_file_is_loaded_in_the_sandbox(tmp_path: Path) -> None:
    """Its top-level code behaves identically for the same seed."""
    (tmp_path / "marked.py").write_text(
        "import random, time, uuid\nfrom palm import RegisteredServer\n"
        "MARK = f'{uuid.uuid4()} {random.random()} {time.time()}'.encode()\n"
        "class Marked(RegisteredServer):\n    def f(self, payload):\n        return MARK\n"
    )
    text = (
        "palm: scenario/1\nname: marked\nabout: A mark.\nclock: {limit: 10s}\n"
        "world: {hosts: {edge: , one: }, servers: {marked: {run: 'marked.py:Marked', hosts: [one]}}}\n"
        "load: [{id: main, client: edge, route: [marked.f], messages: {count: 1, payload: words}}]\n"
    )
    scenario = parse(text, str(tmp_path / "marked.yaml"))
    hashes = [run(scenario, seed).trace_hash for seed in (7, 7, 8)]
    assert hashes[0] == hashes[1] != hashes[2]


def test_names_imported_before_the_run_are_simulated() -> None:
    """`from time import sleep` sees simulated time while the module is adopted."""
    module = types.ModuleType("handlers")
    exec("from time import monotonic, sleep\nfrom random import random\nfrom datetime import datetime", vars(module))
    originals = dict(vars(module))
    with sandbox.installed([module]):
        seen = run_simulated(lambda: (module.sleep(2), module.monotonic(), module.datetime.now().year, module.random()))
    assert seen[1:3] == (5.0, 2023) and seen[3] == run_simulated(lambda: random.random())
    assert all(vars(module)[name] is originals[name] for name in ("monotonic", "sleep", "random", "datetime"))


def test_outside_of_user_code_everything_is_real() -> None:
    """This covers the world's own callbacks, other threads, and the time after the run."""
    world = World(7)
    host = world.host("one")
    seen: dict[str, float] = {}
    real = time.time()
    with sandbox.installed():
        host.call_soon(lambda: seen.update(callback=time.time()))
        world.kernel.run()
        thread = threading.Thread(target=lambda: seen.update(thread=time.time()))
        previous = sandbox.enter(UnusableEnvironment())
        real_start = threading.Thread.start
        sandbox.enter(previous)
        real_start(thread)
        thread.join()
    seen["after"] = time.time()
    assert all(abs(moment - real) < 60 for moment in seen.values()) and len(seen) == 3


class UnusableEnvironment:
    """An environment that must never be used."""

    process = None

    def __getattr__(self, name: str) -> Any:
        raise AssertionError(f"{name} was asked for")


def test_other_threads_see_the_real_world_while_user_code_runs() -> None:
    """A progress display keeps the real clock. A real run that enters user code on that thread does not disturb the
    simulation.
    """
    began, go, seen, simulated = threading.Event(), threading.Event(), list[float](), list[float]()

    def display() -> None:
        began.set()
        go.wait(10)
        sandbox.enter(sandbox.enter(None))
        seen.append(time.time())

    thread = threading.Thread(target=display)
    thread.start()
    began.wait(10)

    def handler() -> None:
        go.set()
        while not seen:
            pass
        simulated.append(time.time())

    run_simulated(handler)
    thread.join()
    assert abs(seen[0] - time.time()) < 60
    assert abs(simulated[0] - EPOCH_NS / NANOSECONDS) < 60


def test_outermost_exit_restores_the_originals() -> None:
    """Nested uses share the replacements."""
    sandbox._uninstall()  # another test's world may have left the replacements in place
    names = [(time, "time"), (random, "random"), (os, "urandom"), (datetime, "datetime"), (threading.Thread, "start")]
    originals = [getattr(holder, name) for holder, name in names]
    with sandbox.installed():
        with sandbox.installed():
            pass
        assert all(getattr(h, n) is not o for (h, n), o in zip(names, originals, strict=True))
    assert all(getattr(h, n) is o for (h, n), o in zip(names, originals, strict=True))


def test_entering_and_leaving_is_cheap() -> None:
    """`sandbox.enter` calls no other function, because the simulator calls it twice for every message."""
    profile = cProfile.Profile()
    with sandbox.installed(), profile:
        sandbox.enter(sandbox.enter(None))
    [entered] = [entry for entry in profile.getstats() if entry.code is sandbox.enter.__code__]
    assert entered.callcount == 2 and not entered.calls


def test_simulated_date_class_equals_the_real_one_in_dicts_and_hints() -> None:
    """Libraries may build their tables before, during or after a run. No cached hint keeps the simulated class."""
    before = {datetime.date: "day"}
    with sandbox.installed():
        assert before[datetime.date] == "day" and datetime.date == type(datetime.date(2026, 1, 1))  # noqa: E721
        during = {datetime.date: "day"}
        assert Iterable[datetime.date]
    assert during[datetime.date] == "day" and datetime.date != datetime.datetime
    assert get_args(Iterable[datetime.date])[0] is datetime.date


def test_a_library_may_subclass_a_date_with_a_metaclass_of_its_own(tmp_path: Path, monkeypatch) -> None:
    """pydantic does, and so an application that uses FastAPI imports one that does."""
    (tmp_path / "site-packages").mkdir()
    source = "import abc\nfrom datetime import date\nclass Day(date, metaclass=abc.ABCMeta): pass"
    (tmp_path / "site-packages" / "constrained_dates.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path / "site-packages")
    assert run_simulated(lambda: __import__("constrained_dates").Day(2020, 1, 2).day) == 2
