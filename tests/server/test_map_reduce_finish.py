"""The option `finish` turns each key of a map-reduce into its result, on the workers."""

import pickle
import time
from dataclasses import dataclass
from random import Random

import pytest

import palm
from palm.errors import BadRequest, HandlerFailed, MessageFailed
from palm.testing import Simulation
from palm.wire.fold import TABLE_CODEC
from tests.server.test_map_reduce import KEYS, VALUES, run, vary_limits
from tests.support.examples import seeds


@dataclass
class Average:
    city: str
    degrees: float


def average(city: str, total: tuple[float, int]) -> Average | None:
    if city == "Atlantis":
        raise LookupError("sunk")
    return Average(city, total[0] / total[1]) if city else None


class Temperatures(palm.MapReduceServer):
    def map(self, reading: Average) -> list[tuple[str, tuple[float, int]]]:
        return [(reading.city, (reading.degrees, 1))]

    @palm.function(finish=average)
    def add(self, one: tuple[float, int], other: tuple[float, int]) -> tuple[float, int]:
        return one[0] + other[0], one[1] + other[1]


READINGS = [Average("Oslo", 1), Average("Rome", 20), Average("", 0), Average("Oslo", 2)]


def finishing(finish, key_hint=int, value_hint=int, pairs_of=lambda n: [(n, n)], combine=int.__add__, codec=""):
    class Pairs(palm.MapReduceServer):
        def map(self, number: int) -> list[tuple[key_hint, value_hint]]:
            return pairs_of(number)

        @palm.function(codec=codec, finish=finish)
        def add(self, one: value_hint, other: value_hint) -> value_hint:
            return combine(one, other)

    return Pairs


@pytest.mark.parametrize("seed", seeds(6))
@pytest.mark.parametrize("key", KEYS)
def test_finish_gets_what_the_pairs_would_have_held_in_their_order(key, seed, monkeypatch):
    vary_limits(random := Random(f"{key}{seed}"), monkeypatch)
    monkeypatch.setattr("palm.core.client.reduction_merge.MIN_FINISH_REQUESTS", random.choice([1, 2, 64]))
    (key_hint, key_of), (value_hint, value_of, combine) = KEYS[key], random.choice(list(VALUES.values()))
    numbers, codec = [random.randrange(5) for _ in range(random.choice([1, 12]))], random.choice(["json", "pickle"])

    def finish(key, value) -> bytes:
        return pickle.dumps((key, value))

    expected: list[list] = []
    for number in numbers:
        if pair := next((pair for pair in expected if pair[0] == key_of(number)), None):
            pair[1] = combine(pair[1], value_of(number))
        else:
            expected.append([key_of(number), value_of(number)])
    server = finishing(finish, key_hint, value_hint, lambda n: [(key_of(n), value_of(n))], combine, codec)
    results, errors = run(server, numbers, None, seed=seed)
    assert ([list(pickle.loads(result)) for result in results], errors) == (expected, [])


def test_none_drops_a_key_and_an_exception_fails_only_its_own():
    results, [error] = run(Temperatures, [Average("Atlantis", 4), *READINGS], Average)
    assert results == [Average("Oslo", 1.5), Average("Rome", 20)]
    assert isinstance(error, HandlerFailed) and error.kind == "LookupError" and "Atlantis" in str(error)


def test_typed_client_reads_the_results(sim: Simulation):
    sim.serve(Temperatures, name="temperatures")
    assert list(sim.client().map(READINGS, Temperatures.add)) == [Average("Oslo", 1.5), Average("Rome", 20)]
    assert list(sim.client().map([], Temperatures.add)) == []


def test_result_without_a_hint_is_encoded_by_its_type_even_if_values_are_pickled():
    values = [{"n": 0}, "text", b"\xff", object(), b"x" * 1001]
    server = finishing(lambda key, _: values[key], codec="pickle")
    server.max_payload_bytes = 1000
    results, errors = run(server, range(5), None)
    assert results == [b'{"n":0}', b"text", b"\xff"]
    assert [error.kind for error in errors] == ["TypeError", "PayloadTooLarge"]


def test_each_group_is_finished():
    server = finishing(lambda key, total: -total, pairs_of=lambda n: [(0, n)])
    server.every = 2
    assert run(server, range(5), int) == ([-1, -5, -4], [])


def test_slow_keys_are_shared_among_the_workers_and_survive_a_crash(sim: Simulation):
    sim.serve(finishing(lambda key, _: time.sleep(1) or key), name="pairs", instances=5)
    sim.at(sim.now + 2, lambda: sim.restart("pairs[2]"))
    began = sim.now
    assert list(sim.client().map(range(60), "pairs.add", returns=int)) == list(range(60))
    assert sim.now - began < 40


def test_client_that_would_not_ask_for_finish_gets_errors_and_no_pairs(monkeypatch):
    monkeypatch.setattr("palm.runtime.client.engine.TABLE_CODEC", TABLE_CODEC._replace(finish_metadata=b""))
    results, errors = run(Temperatures, READINGS, None)
    assert results == [] and len(errors) == 4 and "upgrade its client" in str(errors[0])


def test_worker_without_the_option_fails_the_job_instead_of_returning_pairs(sim: Simulation):
    versions = iter([finishing(None), finishing(lambda key, _: key)] * 2)
    sim.serve(lambda: next(versions)(), name="pairs", instances=4)
    sim.run(1)
    with pytest.raises(MessageFailed, match="only some instances of pairs.add have the option finish"):
        next(sim.client().map(range(40), "pairs.add"))


class Plain(palm.ReduceServer):
    @palm.function(finish=average)
    def add(self, one: int, other: int) -> int: ...


async def awaits(key, value): ...


def unencodable(key, value) -> memoryview: ...


@pytest.mark.parametrize(
    ("server", "text"),
    [
        (Plain, "only for a MapReduceServer"),
        (finishing("average"), "must take a key and its value"),
        (finishing(lambda pair: pair), "must take a key and its value"),
        (finishing(awaits), "cannot be async"),
        (finishing(unencodable), "the return hint of finish"),
    ],
)
def test_unusable_finish_is_refused_at_startup(sim: Simulation, server, text):
    with pytest.raises(BadRequest, match=text):
        sim.serve(server, name="pairs")
