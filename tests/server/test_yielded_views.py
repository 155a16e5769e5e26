"""PALM holds no yielded value while its generator continues, so the value can be a view of the generator's buffer."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass
from functools import wraps

import numpy
import pytest

import palm
from palm import Files
from palm.direct.worker.flat_functions import FlatFunction
from tests.direct.test_direct_jobs import rows_in

COUNT = 3
FORMS = ["plain", "threaded", "rpc", "decorated", "awaited", "awaited_and_decorated"]


@dataclass
class Request:
    count: int


@dataclass
class Samples:
    values: list[int]


def views(count: int) -> Iterator[numpy.ndarray]:
    """Yield views of a buffer that grows, which raises BufferError while an earlier view exists."""
    buffer = bytearray()
    for number in range(count):
        buffer.append(number)
        yield numpy.frombuffer(buffer, "uint8")
    buffer.clear()


def passed_through(function):
    @wraps(function)
    def wrapper(*arguments):
        return function(*arguments)

    return wrapper


class Recorder(palm.RegisteredServer):
    def plain(self, request: Request) -> Iterator[numpy.ndarray]:
        yield from views(request.count)

    @palm.function(concurrency=2)
    def threaded(self, request: Request) -> Iterator[numpy.ndarray]:
        yield from views(request.count)

    @palm.rpc
    def rpc(self, count: int) -> Iterator[numpy.ndarray]:
        yield from views(count)

    async def awaited(self, request: Request) -> AsyncIterator[numpy.ndarray]:
        arrays = views(request.count)
        for _ in range(request.count):
            yield next(arrays)
        assert next(arrays, None) is None

    decorated = passed_through(plain)
    awaited_and_decorated = passed_through(awaited)

    def in_field(self, request: Request) -> Iterator[Samples]:
        yield Samples([])  # a direct job keeps the fields of this result, and encodes the others
        yield from map(Samples, views(request.count))

    def in_attribute(self, request: Request) -> Iterator[Samples]:
        yield Samples([])
        yield from map(with_source, views(request.count))

    def returned(self, request: Request) -> Samples:
        buffer = vars(self).setdefault("buffer", bytearray())
        buffer.append(len(buffer))
        view = numpy.frombuffer(buffer, "uint8")
        return Samples(view) if request.count else with_source(view)


def with_source(array: numpy.ndarray) -> Samples:
    samples = Samples(array.tolist())
    samples.source = array
    return samples


class GuardedRecorder(Recorder):
    @palm.middleware
    def guard(self, call):
        yield


@pytest.mark.parametrize("server", [Recorder, GuardedRecorder])
@pytest.mark.parametrize("form", FORMS)
def test_generator_can_resize_the_buffer_of_a_view_that_it_has_yielded(sim, server, form):
    sim.serve(server, name="recorder")
    arrays = sim.client().stream(f"recorder.{form}", Request(COUNT), returns=numpy.ndarray)
    assert [array.tolist() for array in arrays] == [[0], [0, 1], [0, 1, 2]]


@pytest.mark.parametrize("function", ["in_field", "in_attribute"])
def test_generator_of_a_direct_job_can_resize_its_buffer(sim, monkeypatch, function):
    monkeypatch.setattr(FlatFunction, "wrap_method", lambda self, wrap: None)  # as on a real worker
    sim.serve(Recorder, allow_files=[sim.folder])
    (sim.folder / "in.csv").write_text(f"count\n{COUNT}\n")
    into = Files(sim.folder / "out/{id}.jsonl")

    run = sim.client().run(
        "job", Files(sim.folder / "in.csv"), f"recorder.{function}", into=into, direct=True, max_failures=None
    )

    assert list(run.failures()) == []
    assert [row["values"] for row in rows_in(sim.folder / "out")] == [[], [0], [0, 1], [0, 1, 2]]


def test_function_of_a_direct_job_can_resize_the_buffer_of_its_last_result(sim, monkeypatch):
    monkeypatch.setattr(FlatFunction, "wrap_method", lambda self, wrap: None)  # as on a real worker
    sim.serve(Recorder, allow_files=[sim.folder])
    (sim.folder / "in.csv").write_text("count\n0\n1\n0\n1\n")
    into = Files(sim.folder / "out/{id}.jsonl")

    sim.client().run("job", Files(sim.folder / "in.csv"), "recorder.returned", into=into, direct=True)

    assert [row["values"] for row in rows_in(sim.folder / "out")] == [[0], [0, 1], [0, 1, 2], [0, 1, 2, 3]]
