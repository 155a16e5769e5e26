"""An embedding model behind HTTP, on PALM with its gateway and on other model servers, each with one worker.

The model sleeps for 10 ms, and 0.2 ms for each text. The systems run one after another instead of in alternating
rounds, because some of them poll while they are idle. A peer with several settings gets the best result of any.
"""

from __future__ import annotations

import json
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from statistics import median

import psutil

from bench.harness.figures import Figure, among, is_installed
from bench.harness.processes import LINE_S, REPOSITORY, Fleet, first_line, free_port, python_path
from bench.harness.release import released_tree
from bench.harness.table import RELEASE
from bench.models.serving_load import Endpoint, apply_load

CONNECTIONS = 64
BUSY_S, SINGLE_S = 1.5, 0.4
"""The length of a round with many connections, and with one."""

OFFLINE = {
    "BENTOML_DO_NOT_TRACK": "True",
    "HF_HUB_OFFLINE": "1",
    "LIGHTNING_DISABLE_VERSION_CHECK": "1",
    "ORT_DISABLE_TELEMETRY": "1",
    "TOKENIZERS_PARALLELISM": "false",
}

Start = Callable[[Fleet, dict[str, str]], Endpoint]
"""Starts a system with these environment variables."""


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    return compare("serving", "sleep", times_fastapi=1.25, smoke=smoke, rounds=rounds)


def compare(name: str, model: str, *, times_fastapi: float, smoke: bool, rounds: int) -> Iterator[Figure]:
    rates: dict[str, list[list[float]]] = defaultdict(list)
    latencies: dict[str, list[list[float]]] = defaultdict(list)
    scale = 0 if smoke else 1
    with released_tree("palm") as release, tempfile.TemporaryDirectory() as home:
        environment = OFFLINE | {"BENCH_MODEL": model, "BENTOML_HOME": home}
        for system, start in _systems(release):
            with _whole_fleet() as fleet:
                endpoint = start(fleet, environment)
                _wait_until_ready(endpoint)
                apply_load(endpoint, CONNECTIONS, BUSY_S * scale)  # a warm-up, from which BentoML learns its batch size
                busy = [apply_load(endpoint, CONNECTIONS, BUSY_S * scale) for _ in range(rounds)]
                single = [apply_load(endpoint, 1, SINGLE_S * scale) for _ in range(rounds)]
            rates[system].append([load.requests_per_s for load in busy])
            latencies[system].append([load.median_ms for load in single])
    best_rates = {system: max(settings, key=median) for system, settings in rates.items()}
    best_latencies = {system: min(settings, key=median) for system, settings in latencies.items()}
    yield among(name, "requests/s", best_rates, "FastAPI", "at least", times_fastapi)
    yield among(f"{name}_latency", "ms", best_latencies, RELEASE, "at most", 1.02)  # the margin is for noise


@contextmanager
def _whole_fleet() -> Iterator[Fleet]:
    """Yield a fleet, and then kill it with all descendants, because LitServe's workers outlive their parent."""
    others = set(psutil.Process().children(recursive=True))
    with Fleet() as fleet:
        try:
            yield fleet
        finally:
            for process in psutil.Process().children(recursive=True):
                if process not in others:
                    with suppress(psutil.NoSuchProcess):
                        process.kill()


def _systems(release: Path) -> Iterator[tuple[str, Start]]:
    yield "PALM", partial(_start_palm, REPOSITORY)
    yield RELEASE, partial(_start_palm, release)
    if is_installed("FastAPI", "fastapi", "uvicorn", "httptools"):
        for wait_ms in 0, 2:
            yield "FastAPI", partial(_start_peer, "bench.models.serving_fastapi:serve", wait_ms)
    if is_installed("LitServe", "litserve"):
        for wait_ms in 0, 10:
            yield "LitServe", partial(_start_peer, "bench.models.serving_litserve:serve", wait_ms)
    if is_installed("BentoML", "bentoml"):
        yield "BentoML", _start_bentoml


def _start_palm(package: Path, fleet: Fleet, environment: dict[str, str]) -> Endpoint:
    etcd = fleet.registry()
    palm = partial(fleet.start, "-P", "-m", "palm", **environment, PYTHONPATH=python_path(package))
    palm("run", "bench.models.serving_palm:Embedder", "--name", "embedder", "--etcd", etcd)
    announcement = first_line(palm("gateway", "--port", "0", "--etcd", etcd))
    url = next(word for word in announcement.split() if word.startswith("http"))
    return Endpoint(f"{url}call/embedder.embed")


def _start_peer(target: str, wait_ms: float, fleet: Fleet, environment: dict[str, str]) -> Endpoint:
    port = free_port()
    fleet.start("-m", "bench.harness.child", target, json.dumps({"port": port, "wait_ms": wait_ms}), **environment)
    return Endpoint(f"http://127.0.0.1:{port}/embed")


def _start_bentoml(fleet: Fleet, environment: dict[str, str]) -> Endpoint:
    port = free_port()
    address = "--host", "127.0.0.1", "--port", str(port)
    fleet.start("-m", "bentoml", "serve", "bench.models.serving_bentoml:Embedder", *address, **environment)
    return Endpoint(f"http://127.0.0.1:{port}/embed", takes_lists=True)


def _wait_until_ready(endpoint: Endpoint) -> None:
    deadline = time.monotonic() + LINE_S
    while True:
        try:
            apply_load(endpoint, 1, 0)
            return
        except (OSError, EOFError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)
