"""Messages per second for the main shapes of route, compared with the previous release.

The servers and routes are those of `tests/budgets/shapes.py`. The client sends and receives bytes, so type hints cost
time only in the server. A generator's or a scatter's parts count as messages. Each job is sized to take about `JOB_S`,
and its results are checked.

The functions only call a helper, so the figures measure PALM's overhead.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import replace
from importlib import import_module
from pathlib import Path
from time import perf_counter
from typing import Any

import palm
from bench.harness.figures import Figure, alternate, compared
from bench.harness.processes import REPOSITORY, Fleet, ask, python_path
from bench.harness.release import NO_SLOWER, is_no_slower, released_tree
from palm.core.route import parse_route

DEFINITIONS: Any = import_module("tests.budgets.shapes")  # not imported by name, because tests have no type hints

SHARES = {
    "bare": 0.9,
    "typed": 0.4,
    "dataclass": 0.4,
    "pydantic": 0.2,
    "async": 0.1,
    "generator": 0.4,
    "generator-plain": 0.4,
    "generator-butterfly": 0.4,
    "generator-reduce": 0.4,
    "reduce": 0.4,
    "scatter": 0.15,
    "branches-zip": 0.1,
}
"""The target of each shape, as a share of the rate of `plain`."""

JOB_S = 0.4
DISTINCT_INPUTS = 200


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    plain = 0.0
    for figure in beside_release(["plain", *SHARES], smoke=smoke, rounds=rounds):
        if figure.bench == "plain":
            plain = figure.palm
            yield figure
            continue
        share, wanted = figure.palm / plain, SHARES[figure.bench]
        target = f"{figure.target} and {wanted:g} of plain (it has {share:.2f})"
        yield replace(figure, target=target, met=figure.met and share >= wanted)


def beside_release(shapes: list[str], *, smoke: bool, rounds: int) -> Iterator[Figure]:
    """Measure the shapes in two clusters, one of which runs the previous release."""
    with released_tree("palm") as release, Fleet() as fleet:
        clusters = {package: _start_cluster(fleet, package, shapes) for package in (REPOSITORY, release)}
        for shape in shapes:
            with Fleet() as clients:
                sides = [
                    clients.rounds(f"{__name__}:rates", package, etcd=etcd, shape=shape, job_s=0 if smoke else JOB_S)
                    for package, etcd in clusters.items()
                ]
                current, released = alternate(rounds, *sides)
            yield compared(shape, "messages/s", current, released, NO_SLOWER, is_no_slower)


def rates(etcd: str, shape: str, job_s: float) -> Iterator[float]:
    """Yield the messages per second of one job after another."""
    route, _, parts = DEFINITIONS.SHAPES[shape]
    with palm.Client(etcd) as client:

        def seconds(count: int) -> float:
            begin = perf_counter()
            results = list(client.map(_inputs(count), route))
            took_s = perf_counter() - begin
            assert Counter(results) == _expected(shape, count), f"{shape} gave wrong results"
            return took_s

        seconds(count := 1)  # connects to the servers
        while (took_s := seconds(count)) < job_s / 4:
            count *= 4
        while True:
            count = max(1, round(count * min(4, job_s / took_s)))
            took_s = seconds(count)
            yield count * parts / took_s


def _inputs(count: int) -> Iterable[bytes]:
    return (b'{"a":%d}' % (number % DISTINCT_INPUTS) for number in range(count))


def _expected(shape: str, count: int) -> Counter[bytes]:
    results = Counter(_inputs(count))
    if shape.startswith("generator"):
        results = Counter(dict.fromkeys(DEFINITIONS.Plain().many(b""), count))
    if shape.endswith("reduce"):
        return Counter(results.keys())
    return {"filter": Counter[bytes](), "generator-zip": Counter({b"0 1": count})}.get(shape, results)


def _start_cluster(fleet: Fleet, package: Path, shapes: list[str]) -> str:
    etcd = fleet.registry()
    stages = [stage for shape in shapes for stage in parse_route(DEFINITIONS.SHAPES[shape].route)]
    counts = {stage.server: DEFINITIONS.INSTANCES.get(stage.server, 1) for stage in stages}
    for server, count in counts.items():
        target = f"{DEFINITIONS.__name__}:{DEFINITIONS.SERVERS[server].__name__}"
        for _ in range(count):
            fleet.start("-P", "-m", "palm", "run", target, "--etcd", etcd, PYTHONPATH=python_path(package))
    ask(f"{__name__}:wait_for", etcd=etcd, counts=counts)
    return etcd


def wait_for(etcd: str, counts: dict[str, int]) -> None:
    from bench.harness.client import instances  # uses internals, which the previous release may not have

    for server, count in counts.items():
        instances(etcd, server, count)
