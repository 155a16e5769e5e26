"""The memory and start-up CPU time of eight workers, with `--preload` and without, beside Celery and Dramatiq.

The bare program has one empty function. The heavy one also sets up Django, imports pandas and builds an array of
200 MB. Celery has its prefork pool. CPU time is read once all workers have started and are idle, and memory after 100
calls have been answered. Totals include parents and templates, and count shared pages once (PSS). The registry
and Redis are already running, and a first round compiles the bytecode. The queues need `redis-server`.
"""

from __future__ import annotations

import shutil
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import psutil

from bench.harness.figures import Figure, among, is_installed
from bench.harness.processes import LINE_S, REPOSITORY, ROUND_S, Fleet, cpu_s, free_port
from bench.starts.programs import PALM, PEERS, Programs

UNSHARED = "PALM without `--preload`"
MAX_PRIVATE_MB = 20
CALLS = 100

BARE = """
import os

def report_start(*arguments, **options):
    with open("started", "a") as file:
        print(os.getpid(), file=file)
"""

HEAVY = f"""{BARE}
import django, numpy, pandas
from django.conf import settings

settings.configure(INSTALLED_APPS=["django.contrib.auth", "django.contrib.contenttypes"])
django.setup()
MODEL = numpy.random.default_rng(0).random(25_000_000)
"""

_PALM_HOOK = """
    def on_start(self):
        report_start()
"""
_CELERY_HOOK = """
import celery.signals
celery.signals.worker_process_init.connect(report_start)
"""
_DRAMATIQ_HOOK = """
class Report(dramatiq.Middleware):
    after_worker_boot = report_start

broker.add_middleware(Report())
"""

_PALM_CALLS = f"""
import palm

with palm.Client() as client:
    assert all(client.call("app.echo", b"hello") == b"hello" for _ in range({CALLS}))
"""
_CELERY_CALLS = f"""
from app import echo

assert all(echo.delay("hello").get() == "hello" for _ in range({CALLS}))
"""
_DRAMATIQ_CALLS = f"""
from app import echo

messages = [echo.send("hello") for _ in range({CALLS})]
assert all(message.get_result(block=True, timeout=60_000) == "hello" for message in messages)
"""


class Round(NamedTuple):
    cpu_s: float
    total_mb: float
    private_mb: float
    """The median of the workers' unique set sizes."""


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    workers = 2 if smoke else 8
    with Fleet() as fleet:
        variables = {"PALM_ETCD": fleet.registry(), "PYTHONPATH": str(REPOSITORY), "PYTHONDONTWRITEBYTECODE": ""}
        if shutil.which("redis-server"):
            port = str(free_port())
            fleet.program("redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "")
            variables["REDIS"] = f"redis://127.0.0.1:{port}"
        systems = {
            name: programs
            for name, programs in _systems().items()
            if is_installed(name, *programs.modules) and ("REDIS" in variables or "redis" not in programs.modules)
        }

        def run_all(prelude: str, count: int) -> dict[str, Round]:
            return {name: _run_round(programs, prelude, count, variables) for name, programs in systems.items()}

        if not smoke:
            run_all(HEAVY, 1)
        bare = [run_all(BARE, workers) for _ in range(rounds)]
        heavy = [run_all(HEAVY, workers) for _ in range(rounds)]

    def figure(bench: str, unit: str, taken: list[dict[str, Round]], field: str, factor: float = 1) -> Figure:
        results = {name: [getattr(one[name], field) for one in taken] for name in systems}
        return among(bench, unit, results, UNSHARED, "at most", factor)

    private = figure("preload_private", "MB", bare, "private_mb")
    yield replace(private, target=f"at most {MAX_PRIVATE_MB} MB", met=private.palm <= MAX_PRIVATE_MB)
    yield figure("preload_bare_memory", "MB", bare, "total_mb")
    yield figure("preload_bare_cpu", "s of CPU", bare, "cpu_s")
    yield figure("preload_heavy_memory", "MB", heavy, "total_mb", 0.25)
    yield figure("preload_heavy_cpu", "s of CPU", heavy, "cpu_s", 0.25)


def _systems() -> dict[str, Programs]:
    """Return each system's programs. The worker's command still needs the number of processes."""
    celery, dramatiq = PEERS["Celery"], PEERS["Dramatiq"]
    palm = PALM._replace(app=PALM.app + _PALM_HOOK, call=_PALM_CALLS)
    return {
        "PALM": palm._replace(worker=(*PALM.worker, "--preload", "--workers")),
        UNSHARED: palm._replace(worker=(*PALM.worker, "--workers")),
        "Celery": celery._replace(
            worker=(*celery.worker, "--pool=prefork", "--concurrency"),
            app=celery.app + _CELERY_HOOK,
            call=_CELERY_CALLS,
        ),
        "Dramatiq": dramatiq._replace(
            worker=(*dramatiq.worker, "--processes"), app=dramatiq.app + _DRAMATIQ_HOOK, call=_DRAMATIQ_CALLS
        ),
    }


def _run_round(programs: Programs, prelude: str, workers: int, variables: dict[str, str]) -> Round:
    with TemporaryDirectory() as folder, Fleet(Path(folder)) as fleet:
        Path(folder, "app.py").write_text(prelude + programs.app)
        Path(folder, "call.py").write_text(programs.call)
        (started := Path(folder, "started")).touch()
        parent = psutil.Process(fleet.start(*programs.worker, str(workers), **variables).pid)
        _wait_until(lambda: len(started.read_text().split()) == workers, "started")
        processes = [parent, *parent.children(recursive=True)]
        pids = [process.pid for process in processes]
        _wait_until(lambda: _is_idle(processes), "become idle")
        exited_s = sum(sum(process.cpu_times()[2:4]) for process in processes)
        start_s = cpu_s(pids) + exited_s
        if fleet.start("call.py", **variables).wait(ROUND_S):
            raise RuntimeError(f"the calls to {programs.modules[0]} have failed")
        # The type has no `pss` on macOS.
        memory: dict[int, Any] = {process.pid: process.memory_full_info() for process in processes}
        private_bytes = median(memory[int(pid)].uss for pid in started.read_text().split())
        return Round(start_s, sum(one.pss for one in memory.values()) / 1e6, private_bytes / 1e6)


def _is_idle(processes: list[psutil.Process]) -> bool:
    """Whether the processes use under a tenth of a core, and none is waiting for one."""
    pids = [process.pid for process in processes]
    before_s = cpu_s(pids)
    time.sleep(1)
    return cpu_s(pids) - before_s < 0.1 and all(process.status() != psutil.STATUS_RUNNING for process in processes)


def _wait_until(condition: Callable[[], bool], event: str) -> None:
    deadline = time.monotonic() + LINE_S
    while not condition():
        if time.monotonic() > deadline:
            raise RuntimeError(f"the workers have not {event} within {LINE_S:g} s")
        time.sleep(0.1)
