"""Runs every example, in the simulator and on real processes, from one table of servers and expected results.

On real processes, each example has the size that its command in examples/README.md uses. A stall that is too short to
notice with a small input can make that size take minutes. CI runs only a sample on real processes.
"""

from __future__ import annotations

import ast
import json
import sys
from collections import Counter
from collections.abc import Iterator
from importlib import util
from pathlib import Path
from typing import Any, Callable, NamedTuple

import pytest

from palm import Client
from palm.testing.simulate import simulate
from tests.support.cluster import Cluster, cluster
from tests.support.examples import sampled

EXAMPLES = Path(__file__).parents[2] / "examples"
MAX_SIMULATED_S = 5


class Served(NamedTuple):
    script: str
    """`file.py`, which calls `run_server`, or `file.py:Class`, which is served under the class's name."""
    instances: int = 2
    """The number of instances in the simulator."""
    processes: int = 1
    """The number of real ones."""


class Example(NamedTuple):
    servers: list[Served]
    use: Callable[..., None]
    simulated_size: tuple[int, ...] = ()
    """The arguments after the client that make the example smaller, if its full size takes long to simulate."""


def load(name: str) -> Any:
    """Import a file with its directory on `sys.path`, as when it is run as a script."""
    spec = util.spec_from_file_location(f"palm_example_{name.replace('/', '_')}", EXAMPLES / name)
    assert spec is not None and spec.loader is not None
    module = util.module_from_spec(spec)
    sys.path.insert(0, str((EXAMPLES / name).parent))
    try:
        spec.loader.exec_module(module)
    finally:
        sys.path.pop(0)
    return module


def named(served: Served) -> tuple[type, str]:
    """Return the class and server name that `palm run` would take from the script."""
    file, _, wanted = served.script.partition(":")
    module = load(file)
    if wanted:
        return getattr(module, wanted), wanted.lower()
    for node in ast.walk(ast.parse((EXAMPLES / file).read_text(encoding="utf-8"))):
        match node:
            case ast.Call(func=ast.Name("run_server"), args=[ast.Name(deployment), ast.Constant(name), *_]):
                return getattr(module, deployment), name
    raise AssertionError(f"{file} runs no server")


# -- what a client gets -----------------------------------------------------------------------------------------------


def single(client: Client, *size: int) -> None:
    """Each message gets the expected result."""
    results = load("single/client.py").main(client, *size)
    assert sorted(results) == sorted(b"MESSAGE %d!" % number for number in range(*size or [100_000]))


def chain(client: Client) -> None:
    """The word counts match a local count."""
    totals = load("chain/client.py").main(client)
    clean = load("text/clean.py").Clean()
    lines = (EXAMPLES / "text" / "harbour.txt").read_bytes().splitlines()
    assert totals == Counter(word for line in lines for word in clean.line(line).decode().split())
    assert totals.most_common(1)[0][0] == "the"


def parallel(client: Client) -> None:
    """The prime counts match a local run."""
    limits = (EXAMPLES / "parallel" / "limits.txt").read_bytes().split()[:40]
    results = list(client.map(limits, "primes.below", ordered=True))
    primes = load("parallel/primes.py").Primes()
    assert results == [primes.below(limit) for limit in limits]


def source(client: Client) -> None:
    """Even numbers are halved, odd ones tripled and factorised, words end without a result."""
    results = load("source/split.py").main(client)
    assert results[:10] == b"2 2 1 2 5 2 2 2 2 2".split() and results[-1] == b"10"


def sink(client: Client, count: int = 200) -> None:
    """Each message gets one joined result, and a job that ends in a sink has a correct ledger."""
    assert load("sink/join.py").main(client) == [b"%d and %d" % (n // 2, 3 * n + 1) for n in range(1, 21)]
    job = client.job([b"%d" % number for number in range(count)], ["work.half", "book.write"])
    assert list(client.submit(job)) == []
    assert tuple(job.ledger) == (count, count, 0, 0, 0, 0)


def flow(client: Client) -> None:
    """Lines become words, and branches keep some of them."""
    route = ["lines.split", "tee.copy", {"long": ["words.long"], "short": ["words.short", "words.shout"]}]
    assert sorted(client.map([b"a few words", b"", b"and " + b"x" * 50], route)) == sorted(
        [b"A", b"FEW", b"WORDS", b"AND", b"x" * 50]
    )


def nexmark(client: Client, *size: int) -> None:
    """Each query gives the serial answer while its stream is still open."""
    check = load("nexmark/check.py")
    for query in (1, 2, 5, 7):
        results, expected = check.run(client, query, *size)
        assert results == expected and len(results) >= 3, query


def risk(client: Client, *size: int) -> None:
    """The result matches a serial run bit for bit, and the shortfall exceeds the value at risk."""
    at_risk, same = load("risk/value_at_risk.py").main(client, *size)
    assert same
    assert at_risk.expected_shortfall > at_risk.value_at_risk > 0


def search(client: Client) -> None:
    """The matches are those of a local search, in the order of the text."""
    lines = (EXAMPLES / "text" / "harbour.txt").read_bytes().splitlines()
    asked = ["Boats", "pier", "no such word"]
    for word, answer in zip(asked, load("scatter/ask.py").main(client, asked), strict=True):
        head, *found = answer.splitlines()
        assert found == [line for line in lines if word.lower().encode() in line.lower()]
        assert head == b"%d lines in 4 of 4 shards" % len(found)


def words(client: Client) -> None:
    """Each word's length is returned in order."""
    assert list(client.map([b"the quick fox", b""], "words.count", ordered=True)) == [b"the 3, quick 5, fox 3", b" 0"]


def asks(client: Client) -> None:
    """Handlers that call another server."""
    assert load("async/ask.py").main(client) == [b"rope: 352", b"tar: 335", b"231"]


def store(client: Client) -> None:
    """Every name is stored once and reported by the watch. A missing key gives None."""
    names = ["Ann", "Bob", "Cleo"]
    seen = load("store/book.py").main(client, names)
    assert sorted(seen.values()) == names
    assert client.store("guests").get("guest/nobody") is None
    assert client.call("guests.count", b"") == b"3"


def sessions(client: Client) -> None:
    """Each session has its own basket, and the store is empty at the end."""
    assert load("sessions/shop.py").main(client) == ({"ann": ["rope", "tar"], "bob": ["tar"]}, [2, 1], [])


def reduce(client: Client) -> None:
    """The word counts for the standard library match a local count."""
    counted, serial = load("reduce/count.py").main(client)
    assert counted == serial and len(serial) > 10_000


def upgrade(client: Client) -> None:
    """The new version accepts both payload formats. scenarios/restart/upgrade.yaml tests the old version."""
    answers = list(client.map([b"Ann", b'{"name": "Bob"}'], "greet.hello", ordered=True))
    assert [json.loads(answer)["name"] for answer in answers] == ["Ann", "Bob"]


def errors(client: Client) -> None:
    """Covers retries, a timeout, a type error and an exception. File paths are stripped from the messages."""
    errors_seen = [line.split(" (/")[0] for line in load("errors/errors.py").main(client)]
    assert errors_seen == [
        "1.0",
        "1.1",
        "KeyError: 'XXX'",
        "ann gets 5",
        "ValueError in pay: -5 is not a valid amount",
        "function 'pay' of server 'bank' cannot read its payload as Transfer: Object missing required field `amount`",
        "ann is in order",
        "bob is in order",
        "sent 3  delivered 2  failed 1  expired 0  dead lettered 0  in flight 0",
    ]
    assert load("errors/errors.py").describe_balance(client, "eve") == "404 no such account: {'account': 'eve'}"


NUMBERS, WORK = Served("source/parity.py"), Served("source/work.py")
NEXMARK = [
    Served(f"nexmark/queries.py:{name}")
    for name in ("Bids", "Auctions", "Highest", "Hottest", "Local", "Winners", "Categories", "Sellers", "Sessions")
]
FLOW = [Served(f"flow/words.py:{name}") for name in ("Lines", "Tee", "Words")]

RUNS: dict[str, list[Example]] = {
    "single": [Example([Served("single/shout.py")], single, (200,))],
    "text": [Example([Served("text/clean.py"), Served("text/count.py")], chain)],
    "chain": [Example([Served("text/clean.py"), Served("text/count.py")], chain)],
    # fragile.py is tested by scenarios/butterfly/poison.yaml.
    "parallel": [Example([Served("parallel/primes.py", instances=3, processes=3)], parallel)],
    "risk": [Example([Served("risk/futures.py", instances=3, processes=3)], risk, (8,))],
    "reduce": [Example([Served("reduce/words.py:Words", instances=3, processes=3)], reduce)],
    # The Stuck server is tested by scenarios/scatter/silent-shard.yaml.
    "scatter": [
        Example([Served("scatter/search.py", instances=3, processes=3)], search),
        Example([Served("scatter/words.py", instances=3, processes=3)], words),
    ],
    "source": [Example([NUMBERS, WORK], source)],
    "sink": [Example([NUMBERS, WORK, Served("sink/pairs.py"), Served("sink/pairs.py:Book")], sink, (20,))],
    "flow": [Example(FLOW, flow)],
    "store": [Example([Served("store/guests.py", processes=2)], store)],
    "sessions": [Example([Served("sessions/basket.py")], sessions)],
    "async": [Example([Served("async/desk.py"), Served("async/stock.py")], asks)],
    "upgrade": [Example([Served("upgrade/greet.py")], upgrade)],
    "nexmark": [Example(NEXMARK, nexmark, (250,))],
    "errors": [Example([Served("errors/bank.py")], errors)],
}
"""The examples by directory. Those with their own tests are in `TESTED_SEPARATELY` instead."""

TESTED_SEPARATELY = {
    "batch": "tests/connectors/test_examples.py",
    "redis_streams": "tests/connectors/test_examples.py",
    "django_shop": "tests/django/test_django.py",
    "spring_shop": "tests/languages/test_maven.py",
    "testing": "examples/testing/test_word_server.py",
    "embed": "examples/embed/test_meaning.py",
    "tasks": "examples/tasks/test_receipts.py",
    "tenants": "examples/tenants/test_documents.py",
    "web": "examples/web/test_web.py",
    "chat": "examples/chat/test_chat.py",
}

ALL = {example.use.__name__: example for examples in RUNS.values() for example in examples}


FOLDERS = sorted(path.name for path in EXAMPLES.iterdir() if any(path.glob("*.py")))


@pytest.mark.parametrize("folder", FOLDERS)
def test_each_example_is_listed_and_run(folder: str) -> None:
    """Each has a row with a command in examples/README.md, and a test."""
    lines = (EXAMPLES / "README.md").read_text(encoding="utf-8").splitlines()
    assert [line for line in lines if line.startswith(f"| [{folder}]({folder}) |") and "`" in line], folder
    assert folder in RUNS or (EXAMPLES.parent / TESTED_SEPARATELY[folder]).is_file()


@pytest.mark.parametrize("name", sampled(ALL, in_ci=ALL.keys() - {"nexmark", "reduce"}))
def test_the_example_in_the_simulator(name: str) -> None:
    """No example waits for timers: each function takes at most a millisecond."""
    servers, use, size = ALL[name]
    deployment, called = named(servers[0])
    with simulate(deployment, name=called, instances=servers[0].instances, seed=1) as sim:
        for served in servers[1:]:
            deployment, called = named(served)
            sim.serve(deployment, name=called, instances=served.instances, service_s=0.001)
        use(sim.client(timeout=60), *size)
        assert sim.now < MAX_SIMULATED_S


@pytest.fixture(scope="module")
def endpoint() -> Iterator[str]:
    """The address of a registry, in which each example has its own namespace."""
    with cluster() as made:
        yield made.endpoint


@pytest.mark.parametrize("name", sampled(ALL, in_ci=["chain", "parallel", "sink", "store", "errors"]))
def test_the_example_with_processes(name: str, endpoint: str, tmp_path: Path) -> None:
    """The servers are started with `palm run`, as in examples/README.md, but one at a time and not with `--workers`,
    whose new interpreters would take most of the time.
    """
    servers, use, _ = ALL[name]
    deployment = Cluster(tmp_path, endpoint)
    try:
        for served in servers:
            for _ in range(served.processes):
                deployment.serve("--namespace", name, script=str(EXAMPLES / served.script))
        with Client(endpoint, namespace=name, timeout=60) as client:
            use(client)
    finally:
        deployment.end()


def test_an_ordered_sink_sees_messages_in_the_order_sent() -> None:
    """The three instances of the previous stage can answer in any order."""
    book = load("sink/pairs.py").Book()
    with simulate(load("source/work.py").Work, name="work", instances=3, seed=3, service_s=0.001) as sim:
        sim.serve(lambda: book, name="book")
        client = sim.client()
        job = client.job([b"%d" % number for number in range(40)], ["work.half", "book.write"])
        assert list(client.submit(job)) == []
    assert book.lines == [(number, b"%d" % (number // 2)) for number in range(40)]


def test_no_example_has_the_name_of_a_module_of_the_standard_library() -> None:
    """A script's directory comes first on `sys.path`, so such a file would shadow the module."""
    taken = [str(path.name) for path in EXAMPLES.rglob("*.py") if path.stem in sys.stdlib_module_names]
    assert taken == []
