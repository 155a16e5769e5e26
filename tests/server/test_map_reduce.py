"""A `MapReduceServer` gives the results of a plain loop, however its messages are grouped into tables."""

import operator
import pickle
import time
from collections import Counter
from collections.abc import ItemsView, Iterable, Iterator
from copy import deepcopy
from dataclasses import dataclass
from datetime import date
from decimal import Decimal
from itertools import chain, pairwise
from random import Random
from typing import Any, NamedTuple

import numpy
import pydantic
import pytest

import palm
from palm import MapReduceServer, RegisteredServer
from palm.core.client import reduction_merge
from palm.core.client.reduction import Reduction
from palm.core.reduction import folding
from palm.errors import BadFrame, BadRequest, MessageFailed
from palm.payloads.pairs import PairCodec
from palm.runtime.user_code.queues import map_encoding, map_folding
from palm.testing.simulate import Simulation, simulate
from palm.wire.columns import Columns, has_columns
from palm.wire.fold import encode_table
from tests.support.examples import seeds

SEEDS = seeds(12)


@dataclass
class Place:
    name: str
    visits: list[int]


@dataclass(eq=False)
class Span:
    low: int
    high: int


class Order(pydantic.BaseModel):
    items: list[bytes]
    note: str = ""


class Total(NamedTuple):
    text: str
    size: float


def extend(one, other):
    one += other
    return one


def prepend(one, other):
    other[:0] = one
    one.clear()
    return other


def visit(one, other):
    one.visits += other.visits
    return one


KEYS = {
    "bytes": (bytes, lambda n: b'\xff",' * n),
    "str": (str, lambda n: 'é",\n' * n),
    "int": (int, lambda n: True if n == 1 else 10**n),
    "float": (float, lambda n: [0.0, -0.0, 1, 1.0, 0.5][n]),
    "tuple": (tuple[str, int], lambda n: ("a,", n)),
    "optional": (str | None, lambda n: [None, "", "null", "None", "a"][n]),
    "decimal": (Decimal, lambda n: Decimal(["1.0", "1.00", "1", "2", "0"][n])),
    "date": (date, lambda n: date(2026, 1, 1 + n)),
    "unhashable": (Place, lambda n: Place("a", [n])),
    "untyped": (Any, lambda n: [b"", "", None, 1, b"1"][n]),
}
VALUES = {
    "int": (int, lambda n: n, int.__add__),
    "huge": (int, lambda n: 2**62 + n, int.__add__),  # four of them no longer fit in columns
    "str": (str, lambda n: f'{n}",', str.__add__),
    "bytes": (bytes, lambda n: b"%d\xff" % n, bytes.__add__),
    "tuple": (tuple[float, int], lambda n: (n, 1), lambda a, b: (a[0] + b[0], a[1] + b[1])),
    "nested": (tuple[tuple[bytes, float], bool], lambda n: ((b"%d" % n, 0.5), True), lambda a, b: (b[0], a[1])),
    "extended": (list[int], lambda n: [n], extend),
    "prepended": (list[int], lambda n: [n], prepend),
    "set": (set[str], lambda n: {str(n % 7)}, set.__ior__),
    "dataclass": (Place, lambda n: Place("a", [n]), visit),
    "model": (Order, lambda n: Order(items=[b"%d" % n]), lambda a, b: Order(items=a.items + b.items)),
    "named": (Total, lambda n: Total(str(n), 0.5), lambda a, b: Total(a.text + b.text, a.size + b.size)),
    "untyped": (Any, lambda n: [n], extend),
}
TYPES = [(key, "str") for key in KEYS if key != "str"] + [("str", value) for value in VALUES]
TYPES += [
    ("bytes", "int"),
    ("bytes", "bytes"),
    ("bytes", "model"),
    ("int", "nested"),
    ("tuple", "huge"),
    ("untyped", "untyped"),
]


def server_for(key_hint, value_hint, pairs_of, combine, codec="json"):
    class Pairs(MapReduceServer):
        def map(self, number: int) -> Iterable[tuple[key_hint, value_hint]]:
            return pairs_of(number)

        @palm.function(codec=codec)
        def add(self, one: value_hint, other: value_hint) -> value_hint:
            return combine(one, other)

    return Pairs


def run(server, payloads, returns, *, instances=3, seed=0):
    """Return a job's results and errors."""
    with Simulation(seed=seed) as sim:
        sim.serve(server, name="pairs", instances=instances)
        outcomes = list(sim.client().map(payloads, "pairs.add", returns=returns, errors="yield"))
    errors = [outcome for outcome in outcomes if isinstance(outcome, MessageFailed)]
    return [outcome for outcome in outcomes if not isinstance(outcome, MessageFailed)], errors


def vary_limits(random, monkeypatch):
    """Choose limits at which a small job reaches each format of tables and frames, and each way to merge them."""
    monkeypatch.setattr(map_folding, "MAX_SPAN", random.choice([1, 3, 100]))
    monkeypatch.setattr(map_encoding, "MIN_KEYS_TO_PARTITION", random.choice([1, 3, 100]))
    monkeypatch.setattr(map_encoding, "MIN_KEYS_TO_PARTITION_COLUMNS", random.choice([1, 3, 100]))
    monkeypatch.setattr(reduction_merge, "REQUEST_BYTES", random.choice([200, 10**6]))
    monkeypatch.setattr("palm.core.client.reduction.FAN_IN", random.choice([2, 16]))
    monkeypatch.setattr("palm.core.client.reduction.MAX_LAST_MERGE_BYTES", random.choice([1, 10**6]))
    monkeypatch.setattr("palm.wire.codec.MAX_TABLE_BYTES", random.choice([5, 10**5]))
    monkeypatch.setattr("palm.wire.codec.MAX_BULK_BYTES", random.choice([5, 10**6]))


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(("key", "value"), TYPES)
def test_results_are_those_of_a_plain_loop(key, value, seed, monkeypatch):
    """All pairs of a message share one value, and every fifth message raises after it has yielded its pairs."""
    (key_hint, key_of), (value_hint, value_of, combine) = KEYS[key], VALUES[value]
    random = Random(f"{key} {value} {seed}")
    vary_limits(random, monkeypatch)
    choices = [random.choices(range(5), k=random.randrange(5)) for _ in range(20)]

    def pairs_of(number):
        shared = value_of(number)
        for choice in choices[number]:
            yield key_of(choice), shared
        if number % 5 == 4:
            raise ValueError("bad message")

    keys, values = [], []
    for number in (number for number in range(20) if number % 5 != 4):
        for one_key, one_value in pairs_of(number):
            if one_key in keys:
                values[keys.index(one_key)] = combine(values[keys.index(one_key)], deepcopy(one_value))
            else:
                keys.append(one_key)
                values.append(deepcopy(one_value))
    if key == "untyped":  # without a hint, the caller reads bytes as base64
        keys = [{b"": "", b"1": "MQ=="}.get(one, one) for one in keys]

    server = server_for(key_hint, value_hint, pairs_of, combine)
    results, errors = run(server, range(20), tuple[key_hint, value_hint], seed=seed)
    assert results == list(zip(keys, values, strict=True))
    assert sorted((error.sequence, error.function) for error in errors) == [(n, "map") for n in (4, 9, 14, 19)]


POISON = -1


def add_unless_poisoned(one, other):
    if POISON in (one, other):
        raise ValueError("poisoned")
    return one + other


@pytest.mark.parametrize("seed", seeds(150, in_ci=12))
def test_tables_of_different_formats_merge_like_a_plain_loop(seed, monkeypatch):
    """A failed key or a huge number takes its table out of columns, at any point of a job with hundreds of keys."""
    random = Random(seed)
    vary_limits(random, monkeypatch)
    weights = [1000, random.choice([0, 3]), random.choice([0, 3])]
    messages = [
        [(random.randrange(300), *random.choices([1, 2**64, POISON], weights)) for _ in range(random.randrange(60))]
        for _ in range(20)
    ]
    by_key = {}
    for key, value in chain.from_iterable(messages):
        by_key.setdefault(key, []).append(value)
    failed = [key for key, values in by_key.items() if len(values) > 1 and POISON in values]

    server = server_for(int, int, messages.__getitem__, add_unless_poisoned)
    results, errors = run(server, range(20), tuple[int, int], seed=seed)
    assert results == [(key, sum(values)) for key, values in by_key.items() if key not in failed]
    assert [error.text for error in errors] == [f"key b'{key}': poisoned" for key in failed]


@pytest.mark.parametrize("span", [1, 2, 100])
@pytest.mark.parametrize(
    ("hint", "wrap", "unwrap"),
    [
        (float, lambda x: x, lambda x: x),
        (tuple[float, str], lambda x: (x, ""), lambda x: x[0]),
        (tuple[tuple[float], int], lambda x: ((x,), 0), lambda x: x[0][0]),
    ],
)
def test_function_gets_the_hinted_types_whatever_it_has_returned(hint, wrap, unwrap, span, monkeypatch):
    monkeypatch.setattr(map_folding, "MAX_SPAN", span)
    seen = set()

    def combine(one, other):
        seen.update([type(unwrap(one)), type(unwrap(other))])
        return wrap(int(unwrap(one) + unwrap(other)))

    server = server_for(int, hint, lambda n: [(0, wrap(1))], combine)
    assert run(server, range(6), tuple[int, hint], instances=1) == ([(0, wrap(6.0))], [])
    assert seen == {float}


def assert_upgrade_of_key_hint_fails(before, after):
    def payloads():
        yield 0
        time.sleep(30)  # until the upgrade has ended
        yield 1

    with simulate(before, name="pairs", instances=2) as sim:
        sim.at(5, lambda: sim.upgrade("pairs", after))
        results = sim.client().map(payloads(), "pairs.add", errors="yield")
        [error] = results
    assert error.sequence is None and "hint of its keys has changed" in str(error)
    assert results.job.ledger.failed == 2


@pytest.mark.parametrize("min_keys", [1, 100])
@pytest.mark.parametrize(("old", "new", "key"), [(str, str | None, "7"), (str | None, str, "7"), (int, float, 7)])
def test_upgrade_of_the_key_hint_fails_the_job_instead_of_repeating_keys(old, new, key, min_keys, monkeypatch):
    monkeypatch.setattr(map_encoding, "MIN_KEYS_TO_PARTITION", min_keys)
    monkeypatch.setattr(map_encoding, "MIN_KEYS_TO_PARTITION_COLUMNS", min_keys)
    before, after = (server_for(hint, int, lambda _: {key: 1}, int.__add__) for hint in (old, new))
    assert_upgrade_of_key_hint_fails(before, after)


@pytest.mark.parametrize("min_keys", [1, 100])
@pytest.mark.parametrize("hint", [int, list[int]])
@pytest.mark.parametrize(("old", "new"), [(b"word", "word"), ("word", b"word"), (7, "7"), ("7", 7), (b"one", "two")])
def test_upgrade_between_plain_key_hints_fails_the_job(old, new, hint, min_keys, monkeypatch):
    monkeypatch.setattr(map_encoding, "MIN_KEYS_TO_PARTITION", min_keys)
    monkeypatch.setattr(map_encoding, "MIN_KEYS_TO_PARTITION_COLUMNS", min_keys)
    before = server_for(type(old), hint, lambda _: {old: hint(), type(old)(): hint()}, extend)
    after = server_for(type(new), hint, lambda _: {new: hint()}, extend)
    assert_upgrade_of_key_hint_fails(before, after)


def test_empty_bytes_in_a_key_are_not_mistaken_for_an_upgrade(monkeypatch):
    monkeypatch.setattr(map_folding, "MAX_SPAN", 1)
    server = server_for(tuple[int, bytes], int, lambda _: {(1, b""): 2**64}, int.__add__)  # too large for columns
    assert run(server, range(2), tuple[tuple[int, bytes], int]) == ([((1, b""), 2**65)], [])


def test_bytes_among_other_keys_are_not_mistaken_for_an_upgrade():
    keys = [b"7", "7", 7, bytes(100)]
    server = server_for(Any, int, lambda _: dict.fromkeys(keys, 1), int.__add__, "pickle")
    results, errors = run(server, range(2), bytes)
    assert (list(map(pickle.loads, results)), errors) == ([(key, 2) for key in keys], [])


def test_columns_from_a_worker_with_other_hints_are_converted_or_refused():
    """Workers have different hints during an upgrade."""

    def merge(hint):
        codec, integers = (PairCodec(int, value, is_pickled=False) for value in (hint, int))
        tables = [Columns(integers, [7], [number], range(number, number + 1)).encode() for number in (1, 2)]
        worker = map_folding.MapFolding(None, operator.add, codec, every=0, max_value_bytes=999, is_cancelled=bool)
        return worker.merge(b"".join(tables), None)

    assert merge(float).values == [b"[7,3.0]"]
    with pytest.raises(BadFrame, match="this worker's hints"):
        merge(str)


@pytest.mark.parametrize(
    ("hint", "good", "bad", "text"),
    [
        (int, 1, ("k", "1"), "a value that is not int"),
        (int, 1, ("k", 1.5), "a value that is not int"),
        (int, 1, (b"k", 1), "a key"),
        (int, 1, ("\ud800", 1), "a key that is not str"),
        (int, 1, "k1", "produced str where a (key, value) pair is needed"),
        (float, 1.0, ("k", float("nan")), "JSON cannot represent nan"),
        (float, 1.0, ("k", 2**53 + 1), "would change"),
        (list[int], [1], ("k", (1,)), "would change"),
        (list, [1], ("k", [{1: 2}]), "would change"),
        (Any, [1], ("k", [b"a"]), "would change"),
    ],
)
def test_message_with_a_pair_that_encoding_would_change_fails_alone(hint, good, bad, text):
    server = server_for(str, hint, lambda n: [("k", good), *[bad] * (n == 1)], lambda a, b: a + b)
    results, [error] = run(server, range(3), tuple[str, hint], instances=1)
    assert results == [("k", good + good)]
    assert error.sequence == 1 and text in str(error)


@pytest.mark.parametrize("span", [1, 100])
@pytest.mark.parametrize(
    ("hint", "value", "combine", "text"),
    [
        (int, 1, lambda a, b: a // 0, "ZeroDivisionError"),
        (int, 1, lambda a, b: a + b + 0.5, "not int"),
        (float, 1e308, lambda a, b: a + b, "JSON cannot represent inf"),
        (list[int], [1], lambda a, b: a.extend(b), "not list[int]"),
        (list, [1], lambda a, b: [(a, b)], "would change"),
        (str, "a" * 400, lambda a, b: a + b, "over the limit of 1000"),
    ],
)
def test_error_of_the_function_fails_only_its_key(hint, value, combine, text, span, monkeypatch):
    monkeypatch.setattr(map_folding, "MAX_SPAN", span)
    server = server_for(str, hint, lambda n: {"twice": value, str(n): value}, combine)
    server.max_payload_bytes = 1000
    results, [error] = run(server, range(5), tuple[str, hint], instances=1)
    assert results == [(str(n), value) for n in range(5)]
    assert error.sequence is None and "key b'twice'" in str(error) and text in str(error)


def test_values_that_user_code_keeps_are_never_changed():
    """The generator reuses its list, and the function returns a constant, which it would then extend."""
    buffer, constant = [], [0]

    def pairs_of(number):
        for key in "ab":
            for item in (0, 0, number + 1):
                buffer[:] = [item]
                yield key, buffer

    server = server_for(str, list[int], pairs_of, lambda a, b: constant if a == b == [0] else extend(a, b))
    assert run(server, [0], tuple[str, list[int]], instances=1) == ([("a", [0, 1]), ("b", [0, 1])], [])
    assert constant == [0]


@pytest.mark.parametrize("view", [lambda buffer: buffer, memoryview])
@pytest.mark.parametrize(
    ("key_hint", "pair_with"),
    [
        (bytes, lambda buffer: (buffer, b"v")),
        (bytes, lambda buffer: (b"k", buffer)),
        (tuple[bytes, int], lambda buffer: ((buffer, 1), b"v")),
    ],
)
def test_buffer_that_a_generator_could_reuse_is_refused(key_hint, pair_with, view):
    """Scalars are not copied as they are yielded, so each pair would get the buffer's last content."""

    def pairs_of(_):
        buffer = bytearray(1)
        for buffer[0] in b"abc":
            yield pair_with(view(buffer))

    results, [error] = run(server_for(key_hint, bytes, pairs_of, bytes.__add__), [0], bytes, instances=1)
    assert results == [] and error.sequence == 0 and "convert it with bytes()" in str(error)


def test_buffers_in_a_returned_list_are_accepted():
    server = server_for(bytes, int, lambda _: [(word, 1) for word in bytearray(b"a b a").split()], int.__add__)
    assert run(server, [0], tuple[bytes, int], instances=1) == ([(b"a", 2), (b"b", 1)], [])


def test_dict_that_iterates_in_its_own_order_keeps_each_value_with_its_key():
    class Sorted(dict):
        def __iter__(self):
            return iter(sorted(self.keys()))

    server = server_for(str, int, lambda _: Sorted(b=1, a=2), int.__add__)
    assert run(server, [0], tuple[str, int], instances=1) == ([("b", 1), ("a", 2)], [])


@pytest.mark.parametrize("min_keys", [1, 100])
def test_keys_with_the_same_text_keep_their_order(min_keys, monkeypatch):
    monkeypatch.setattr(map_encoding, "MIN_KEYS_TO_PARTITION", min_keys)
    keys = [key for n in range(9) for key in (n, str(n))]
    server = server_for(int | str, int, lambda _: dict.fromkeys(keys, 1), int.__add__)
    assert run(server, range(2), tuple[int | str, int], instances=1) == ([(key, 2) for key in keys], [])


def test_dataclass_without_equality_is_accepted():
    server = server_for(str, Span, lambda n: [("k", Span(n, n))], lambda a, b: Span(a.low, b.high))
    [(_, span)], _ = run(server, range(9), tuple[str, Span])
    assert vars(span) == {"low": 0, "high": 8}


def test_pickle_carries_any_value():
    ones = numpy.ones(2)
    server = server_for(complex, numpy.ndarray, lambda n: [(1j * (n % 2), ones)], extend, "pickle")
    results, _ = run(server, range(9), bytes)
    assert [(key, list(value)) for key, value in map(pickle.loads, results)] == [(0j, [5, 5]), (1j, [4, 4])]


class Words(MapReduceServer):
    def map(self, text: bytes) -> ItemsView[bytes, int]:
        return Counter(text.split()).items()

    def add(self, one: int, other: int) -> int:
        return one + other


class ByCount(MapReduceServer):
    def map(self, pair: tuple[bytes, int]) -> Iterator[tuple[int, str]]:
        yield pair[1], pair[0].decode()

    def join(self, one: str, other: str) -> str:
        return f"{one} {other}"


class Lines(RegisteredServer):
    def split(self, text: bytes) -> Iterator[bytes]:
        yield from text.splitlines()


def test_map_reduce_runs_after_and_before_other_stages():
    with simulate(Lines, name="lines") as sim:
        sim.serve(Words, name="words", instances=2)
        sim.serve(ByCount, name="by_count")
        route = ["lines.split", "words.add", "by_count.join"]
        results = sim.client().map(["b a\nc", "", "a\nb d"], route, returns=tuple[int, str])
        assert list(results) == [(2, "b a"), (1, "c d")]


Pair = tuple[bytes, int]


class Show(RegisteredServer):
    def plain(self, pair: Pair) -> str:
        return type(pair).__name__

    @palm.function(process=True)
    def in_child(self, pair: Pair) -> str:
        return type(pair).__name__

    @palm.function(batch=4)
    def batched(self, pairs: list[Pair]) -> list[str]:
        return [type(pair).__name__ for pair in pairs]

    async def awaited(self, pair: Pair) -> str:
        return type(pair).__name__

    def forward(self, payload: bytes) -> bytes:
        return payload

    def text(self, pair: tuple[bytes, str]) -> str: ...


class Split(palm.ScatterGatherServer):
    def scatter(self, pair: Pair) -> Iterator[bytes]:
        yield b'["YQ==",%d]' % isinstance(pair, tuple)

    def part(self, pair: Pair) -> bytes:
        return {b'["YQ==",0]': b"bytes", b'["YQ==",1]': b"tuple"}[pair]

    def gather(self, results: list[bytes]) -> bytes:
        return results[0]


class Top(palm.ReduceServer):
    def key(self, pair: Pair) -> bytes:
        return b"%d" % len(pair)

    def best(self, one: Pair, other: Pair) -> Pair:
        return max(one, other, key=lambda pair: pair[1])


class TopInChild(Top):
    @palm.function(process=True)
    def best(self, one: Pair, other: Pair) -> Pair:
        return super().best(one, other)


@pytest.mark.parametrize("stage", ["show.plain", "show.in_child", "show.batched", "show.awaited", "split.part"])
def test_tuple_with_bytes_is_decoded_only_right_after_a_map_reduce(stage):
    """Any other payload stays raw, even if it has the same bytes as a pair."""
    with simulate(Show, name="show") as sim:
        for server in (Words, Split, Top):
            sim.serve(server, name=server.__name__.lower())
        client = sim.client()
        [pair] = client.map([b"a"], "words.add")
        jobs = [
            client.map([b"a"], ["words.add", stage], headers={"kept": "yes"}),
            client.map([pair], stage),
            client.map([b"a"], ["words.add", "show.forward", stage]),
            client.map([b"a"], ["words.add", "top.best", stage]),
        ]
        assert list(map(list, jobs)) == [[b"tuple"], [b"bytes"], [b"bytes"], [b"bytes"]]
        assert client.call(stage, pair) == b"bytes"


def test_pair_that_does_not_match_the_next_hint_fails():
    with simulate(Show, name="show") as sim, pytest.raises(MessageFailed, match="cannot read its payload"):
        sim.serve(Words, name="words")
        list(sim.client().map([b"a"], ["words.add", "show.text"]))


@pytest.mark.parametrize(("server", "best"), [(Top, (b"g", 2)), (TopInChild, (b"a", 1))])
def test_reduction_gets_tuples_only_right_after_a_map_reduce(server, best, monkeypatch):
    """As raw bytes, which a child process always gets, all pairs have the same second item, so the first one wins."""
    monkeypatch.setattr(folding, "MAX_SPAN", 2)
    with simulate(Words, name="words") as sim:
        sim.serve(server, name="top", instances=3)
        client, texts = sim.client(), [b"a b c d e f g g"]
        assert list(client.map(texts, ["words.add", "top.best"], returns=Pair)) == [best]
        assert list(client.map(list(client.map(texts, "words.add")), "top.best", returns=Pair)) == [(b"a", 1)]


def test_typed_client_sends_what_map_takes_and_reads_pairs():
    with simulate(Words, name="words") as sim:
        assert list(sim.client().map([b"b a", b"a"], Words.add)) == [(b"b", 1), (b"a", 2)]


def test_named_job_counts_each_message_once_after_a_crash():
    with Simulation() as sim:
        sim.serve(Words, name="words", instances=3, service_s=0.05)
        sim.when("handling", sim.crash, nth=20)
        job = sim.client().run("words", [b"a b a"] * 60, "words.add", returns=tuple[bytes, int])
        assert [pair for outcome in job.outcomes() for pair in outcome.results] == [(b"a", 120), (b"b", 60)]
        assert sim.count("crashed") == 1


@pytest.fixture
def spans(monkeypatch):
    """The number of messages in each table that a client accepts."""
    counts, absorb = [], Reduction.absorb
    monkeypatch.setattr(
        Reduction, "absorb", lambda self, span, table: counts.append(span.count) or absorb(self, span, table)
    )
    return counts


def test_tables_cover_long_spans_and_all_workers_stay_busy(spans):
    with Simulation() as sim:
        sim.serve(Words, name="words", instances=3, service_s=0.005)
        sim._let_servers_start()
        began = sim.now
        results = sim.client().map([b"a" + b" " * 5_000] * 1000, "words.add", returns=tuple[bytes, int])
        assert list(results) == [(b"a", 1000)]
        assert sim.now - began < 1.1 * 1000 * 0.005 / 2
    assert len(spans) < 16 and max(spans) > 250


def test_jobs_that_share_the_workers_each_get_long_spans(spans):
    with simulate(Words, name="words", instances=3, service_s=0.005) as sim:
        client = sim.client()
        jobs = [
            client.map([word + b" " * 30_000] * 100, "words.add", returns=tuple[bytes, int]) for word in (b"a", b"b")
        ]
        assert list(map(list, jobs)) == [[(b"a", 100)], [(b"b", 100)]]
    assert len(spans) < 20


def test_long_job_gets_one_table_for_each_worker(spans):
    """The first job measures the messages and has a span recalled, which must not shorten the spans of the second."""
    with simulate(Sleeper, name="sleeper", instances=3) as sim:
        client = sim.client()
        list(client.map([b"fast"] * 50 + [b"medium"] * 20, "sleeper.add"))
        spans.clear()
        assert dict(client.map([b"medium"] * 200, "sleeper.add", returns=tuple[bytes, int])) == {b"medium": 200}
    assert spans == [100, 100]


def test_long_spans_give_way_to_another_job():
    with simulate(Sleeper, name="sleeper", instances=3) as sim:
        long_job = sim.client().map([b"slow"] * 40, "sleeper.add", returns=tuple[bytes, int])
        sim.run(2)
        began = sim.now
        assert dict(sim.client().map([b"fast"], "sleeper.add", returns=tuple[bytes, int])) == {b"fast": 1}
        assert sim.now - began < 4
        assert dict(long_job) == {b"slow": 40}


def test_groups_do_not_wait_for_long_spans():
    with simulate(type("Groups", (Sleeper,), {"every": 4}), name="groups", instances=3) as sim:
        began = sim.now
        times = [sim.now - began for _ in sim.client().map([b"slow"] * 40, "groups.add")]
    assert len(times) == 10 and max(later - earlier for earlier, later in pairwise([0, *times])) < 6


def test_waiting_for_a_longer_span_lets_no_message_expire():
    def trickle():
        for _ in range(300):
            time.sleep(0.002)
            yield b"a"

    with simulate(Words, name="words", instances=3) as sim:
        client = sim.client()
        job = client.job(trickle(), "words.add", returns=tuple[bytes, int], deadline=0.2)
        assert dict(client.submit(job)) == {b"a": 300}


def test_client_merges_large_tables_early():
    reduction = Reduction(0, merges_by_size=True)
    rounds = []
    for sequence in range(6):
        reduction.absorb(folding.Span(sequence, 1), bytes(200_000))
        rounds.append(len(reduction.start_rounds()))
    assert rounds == [0, 0, 0, 0, 0, 1]


def test_last_round_waits_for_a_merge_that_is_running():
    reduction = Reduction(0, merges_by_size=True)
    for sequence in range(6):
        reduction.absorb(folding.Span(sequence, 1), bytes(200_000))
    [running] = reduction.start_rounds()
    reduction.absorb(folding.Span(6, 1), b"6")
    reduction.absorb(folding.Span(7, 1), b"7")
    reduction.on_source_ended(8)
    assert reduction.start_rounds() == []
    reduction.on_merged(running.partial, [b"0"])
    assert [round.tables for round in reduction.start_rounds()] == [[b"0", b"6", b"7"]]


def test_worker_never_merges_many_tables_whole(monkeypatch):
    """Each table is too small to be partitioned, but decoding all of a round's tables would add to a worker's peak."""
    sizes, merge = [], map_folding.MapFolding._merge_pairs
    monkeypatch.setattr(map_folding, "MAX_SPAN", 1)
    monkeypatch.setattr("palm.core.client.reduction.MAX_MERGE_BYTES", 10_000)
    monkeypatch.setattr(
        map_folding.MapFolding,
        "_merge_pairs",
        lambda self, tables, failed: sizes.append(len(tables.keys)) or merge(self, tables, failed),
    )
    monkeypatch.setattr("palm.core.client.reduction.MAX_LAST_MERGE_BYTES", 20_000)
    server = server_for(int, list[int], lambda n: {key: [1] for key in range(200)}, extend)
    results, _ = run(server, range(20), tuple[int, list[int]], instances=1)
    assert results == [(key, [1] * 20) for key in range(200)]
    assert max(sizes) < 200


def test_word_count_merges_whole_columns(monkeypatch):
    """Columns take little memory to merge, so the client does not spend time on partitioning them."""
    requests, merge = [], map_folding.MapFolding.merge
    monkeypatch.setattr(map_folding, "MAX_SPAN", 1)
    monkeypatch.setattr("palm.core.client.reduction.MAX_LAST_MERGE_BYTES", 1)
    monkeypatch.setattr(
        map_folding.MapFolding, "merge", lambda self, raw, failed: requests.append(raw) or merge(self, raw, failed)
    )
    assert run(Words, [b"a b c"] * 3, Pair, instances=1) == ([(b"a", 3), (b"b", 3), (b"c", 3)], [])
    assert list(map(has_columns, requests)) == [True]


class Sleeper(Words):
    def map(self, text: bytes) -> ItemsView[bytes, int]:
        time.sleep({b"fast": 0.001, b"medium": 0.1, b"slow": 1}[text])
        return super().map(text)


def test_slow_messages_in_one_span_are_shared_among_the_workers():
    with Simulation() as sim:
        sim.serve(Sleeper, name="sleeper", instances=3)
        sim._let_servers_start()
        began, payloads = sim.now, [b"fast"] * 100 + [b"slow"] * 40 + [b"fast"] * 400
        assert dict(sim.client().map(payloads, "sleeper.add", returns=tuple[bytes, int])) == Counter(payloads)
        assert sim.now - began < 25


def test_table_ends_before_it_outgrows_a_message(spans, monkeypatch):
    monkeypatch.setattr(map_folding, "MAX_TABLE_BYTES", 2_000)
    server = server_for(str, str, lambda n: [("k", "x" * 500)], max)
    assert run(server, range(40), tuple[str, str], instances=1) == ([("k", "x" * 500)], [])
    assert max(spans) == 3


@pytest.fixture
def small_tables(monkeypatch):
    """Limit the tables of messages to 40,000 bytes. Merges are not limited."""
    monkeypatch.setattr(map_folding, "MAX_TABLE_BYTES", 35_000)
    monkeypatch.setattr("palm.runtime.user_code.queues.fold.PAYLOAD_CEILING_BYTES", 40_000)
    monkeypatch.setattr(
        "palm.runtime.user_code.queues.fold.RunningFold._encode_table", lambda _, t, __: encode_table(t)
    )


@pytest.mark.parametrize(
    ("hint", "value"),
    [(int, 2**256), (int, -(2**256)), (tuple[float, int], (0.5, 2**512)), (str, "x" * 80)],
    ids=["int", "negative", "tuple", "str"],
)
def test_no_message_fails_because_its_table_has_large_values(hint, value, small_tables):
    server = server_for(int, hint, lambda n: dict.fromkeys(range(20 * n, 20 * n + 20), value), max)
    assert run(server, range(60), tuple[int, hint], instances=1)[1] == []


def test_no_message_fails_because_its_table_has_many_errors(small_tables):
    server = server_for(int, int, lambda n: [(n, 1), (-1 - n, 1), (-1 - n, 0)], int.__floordiv__)
    results, errors = run(server, range(150), tuple[int, int], instances=1)
    assert results == [(n, 1) for n in range(150)]
    assert [(error.sequence, error.kind) for error in errors] == [(None, "ZeroDivisionError")] * 150


@pytest.mark.parametrize("span", [1, 100])
def test_long_errors_of_many_keys_do_not_fail_the_other_keys(span, monkeypatch):
    """With a span of 1, the errors arise in a merge."""
    monkeypatch.setattr(map_folding, "MAX_SPAN", span)
    monkeypatch.setattr("palm.runtime.user_code.queues.fold.PAYLOAD_CEILING_BYTES", 100_000)
    monkeypatch.setattr("palm.runtime.user_code.queues.fold.MAX_DETAILED_ERROR_BYTES", 12_000)

    def refuse(one, other):
        raise ValueError("x" * 2_000)

    server = server_for(int, int, lambda n: dict.fromkeys([n, *range(2, 52)], 1), refuse)
    results, errors = run(server, range(2), tuple[int, int], instances=1)
    assert results == [(0, 1), (1, 1)]
    assert [error.kind for error in errors] == ["ValueError"] * 50
    assert all("': xxx" in error.text for error in errors)
    assert {"in refuse" in error.remote_traceback for error in errors} == {True, False}


def test_message_with_more_keys_than_a_table_holds_fails_alone(monkeypatch):
    monkeypatch.setattr(map_folding, "MAX_KEYS", 3)
    monkeypatch.setattr("palm.runtime.user_code.queues.fold.MAX_KEYS", 3)
    server = server_for(int, int, lambda n: dict.fromkeys(range(n), 1), int.__add__)
    results, [error] = run(server, [1, 2, 3, 4, 3], tuple[int, int], instances=1)
    assert results == [(0, 4), (1, 3), (2, 2)]
    assert error.sequence == 3 and "send smaller messages" in str(error)


def test_cancelling_a_job_skips_the_rest_of_its_spans():
    with simulate(Sleeper, name="sleeper") as sim:
        client = sim.client()
        list(client.map([b"fast"] * 20, "sleeper.add"))
        results = client.map([b"slow"] * 20, "sleeper.add")
        sim.run(0.3)
        results.close()
        began = sim.now
        assert list(client.map([b"fast"], "sleeper.add", returns=tuple[bytes, int])) == [(b"fast", 1)]
        assert sim.now - began < 2


class NoMap(MapReduceServer):
    add = Words.add


class WithKey(Words):
    def key(self, payload): ...


class AsyncMap(Words):
    async def map(self, text): ...


class InChild(Words):
    @palm.function(process=True)
    def map(self, text): ...


class OtherValues(Words):
    def add(self, one: float, other: float) -> float: ...


class NoPairs(Words):
    def map(self, text: str) -> Iterator[str]: ...


@pytest.mark.parametrize(
    ("server", "text"),
    [
        (NoMap, "has no 'map' method"),
        (WithKey, "its keys are those that 'map' returns"),
        (AsyncMap, "map must be a plain function"),
        (InChild, "options that a map-reduce does not support"),
        (OtherValues, "must have the same type, but their hints are int, float"),
        (NoPairs, "must return or yield pairs"),
        (server_for(str, numpy.ndarray, list, max), "or codec='pickle'"),
    ],
)
def test_unusable_class_is_refused_at_startup(server, text):
    with pytest.raises(BadRequest, match=text), simulate(server, name="bad"):
        pass
