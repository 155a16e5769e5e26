"""The time of a script that makes one call, and a worker's start and memory, beside Celery, Dramatiq and grpcio.

Each round starts a new worker, and a script that calls it. The worker's start is the CPU time of its processes until
that call has been answered, and its memory is their unique set size. The script is then timed on a second run. The
registry and Redis are already running, and a first round compiles the bytecode. The queues need `redis-server`.
"""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from time import perf_counter
from typing import NamedTuple

import psutil

from bench.harness.figures import Figure, among, is_installed
from bench.harness.processes import REPOSITORY, ROUND_S, Fleet, cpu_s, free_port
from bench.harness.release import released_tree
from bench.harness.table import RELEASE
from bench.starts.programs import PALM, PEERS, Programs


class Round(NamedTuple):
    script_s: float
    worker_cpu_s: float
    worker_mb: float


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    with released_tree("palm") as release, TemporaryDirectory() as root, Fleet() as fleet:
        addresses = {"PALM_ETCD": fleet.registry(), "ADDRESS": f"127.0.0.1:{free_port()}"}
        if shutil.which("redis-server"):
            port = str(free_port())
            fleet.program("redis-server", "--bind", "127.0.0.1", "--port", port, "--save", "")
            addresses["REDIS"] = f"redis://127.0.0.1:{port}"
        systems = {"PALM": PALM, RELEASE: PALM}
        for name, programs in PEERS.items():
            if is_installed(name, *programs.modules) and ("REDIS" in addresses or "redis" not in programs.modules):
                systems[name] = programs
        taken: dict[str, list[Round]] = {name: [] for name in systems}
        for _ in range(rounds if smoke else 1 + rounds):
            for name, programs in systems.items():
                package = release if name == RELEASE else REPOSITORY
                variables = addresses | {"PYTHONPATH": str(package), "PYTHONDONTWRITEBYTECODE": ""}
                taken[name].append(_run_round(programs, Path(root, name), variables))

    def results_for(field: str) -> dict[str, list[float]]:
        return {name: [getattr(one, field) for one in found[-rounds:]] for name, found in taken.items()}

    yield among("startup_script", "s", results_for("script_s"), "Celery", "at most")
    yield among("startup_worker", "s of CPU", results_for("worker_cpu_s"), RELEASE, "at most", 1.1)
    yield among("startup_memory", "MB", results_for("worker_mb"), RELEASE, "at most", 1.1)


def _run_round(programs: Programs, folder: Path, variables: dict[str, str]) -> Round:
    if not folder.exists():
        folder.mkdir()
        (folder / "app.py").write_text(programs.app)
        (folder / "call.py").write_text(programs.call)

    with Fleet(folder) as fleet:

        def call() -> float:
            began = perf_counter()
            script = fleet.start("call.py", **variables)
            script.communicate(timeout=ROUND_S)
            if script.returncode:
                raise RuntimeError(f"{folder.name}'s script has failed")
            return perf_counter() - began

        worker = psutil.Process(fleet.start(*programs.worker, **variables).pid)
        call()
        processes = [worker, *worker.children(recursive=True)]
        worker_cpu_s = cpu_s([process.pid for process in processes])
        worker_bytes = sum(process.memory_full_info().uss for process in processes)
        return Round(call(), worker_cpu_s, worker_bytes / 1e6)
