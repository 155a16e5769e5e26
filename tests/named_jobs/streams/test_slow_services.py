"""A stream keeps a function's concurrency busy when the service that it calls turns slow, and does not flood it."""

import asyncio
import time
from random import Random

import pytest

import palm
from palm import KeyedServer, RegisteredServer, TimedServer
from palm.named_jobs.streams.sender import MAX_BATCH_BYTES, BatchSize
from palm.testing import simulate

FAST_S, FAST_EVENTS = 0.01, 150


class Service:
    """Answers quickly at first, and then after `slow_s` times a random factor of up to `spread`."""

    def __init__(self, slow_s: float, spread: float) -> None:
        self.slow_calls: list[tuple[float, float]] = []
        self._slow_s, self._spread, self._rng, self._count = slow_s, spread, Random(0), 0

    async def call(self) -> None:
        self._count += 1
        if self._count <= FAST_EVENTS:
            return await asyncio.sleep(FAST_S)
        started_at = time.time()
        await asyncio.sleep(self._slow_s * self._rng.uniform(1, self._spread))
        self.slow_calls.append((started_at, time.time()))

    @property
    def slow_span_s(self) -> float:
        return max(end for _, end in self.slow_calls) - min(start for start, _ in self.slow_calls)


class PooledService:
    """Has five connections, and gives up after waiting five seconds for one."""

    def __init__(self, query_s: float = 0.2) -> None:
        self._query_s = query_s
        self._pool = asyncio.Semaphore(5)

    async def call(self) -> None:
        await asyncio.wait_for(self._pool.acquire(), 5)
        await asyncio.sleep(self._query_s)
        self._pool.release()


class Quick(KeyedServer):
    def key(self, event: int) -> int:
        return event

    def update(self, state: None, event: int) -> tuple[None, int]:
        return None, event


def server_of(kind: str, service: Service | PooledService, **options) -> type:
    class Stateless(RegisteredServer):
        @palm.function(**options)
        async def update(self, event: int) -> int:
            await service.call()
            return event

    class Keyed(KeyedServer):
        key = Quick.key

        @palm.function(**options)
        async def update(self, state: None, event: int) -> tuple[None, int]:
            await service.call()
            return None, event

    class Timed(TimedServer):
        key, update = Quick.key, Keyed.update

        def time(self, event: int) -> float:
            return event

        def due(self, state: None) -> None:
            return None

    return {"stateless": Stateless, "keyed": Keyed, "timed": Timed}[kind]


@pytest.mark.parametrize(
    ("kind", "slow_s", "spread", "instances", "options"),
    [
        ("keyed", 1.2, 1, 1, {"concurrency": 100}),
        ("keyed", 0.95, 1, 2, {"concurrency": 50, "timeout": 60}),
        ("keyed", 3, 3, 1, {}),
        ("keyed", 0.95, 1, 1, {}),
        ("timed", 3, 1, 1, {"concurrency": 100}),
        ("stateless", 1.2, 1, 1, {"concurrency": 100}),
        ("stateless", 3, 3, 1, {}),
    ],
)
def test_slow_calls_run_as_many_at_once_as_the_function_allows(kind, slow_s, spread, instances, options) -> None:
    """400 slow events are four rounds of 100 calls, after a few in which the job adapts. Batches of 16 need 25."""
    service = Service(slow_s, spread)
    with simulate(server_of(kind, service, **options), name="slow", instances=instances) as sim:
        sim.serve(Quick, name="quick")
        run = sim.client().run("job", range(FAST_EVENTS + 400), ["quick.update", "slow.update"])
        assert run.ledger.delivered == len(service.slow_calls) + FAST_EVENTS == FAST_EVENTS + 400
    assert service.slow_span_s < 9 * slow_s * spread


def test_batches_grow_again_although_repeated_keys_make_the_smallest_run_out_of_time() -> None:
    service = Service(3, 1)
    with simulate(server_of("keyed", service), name="slow") as sim:
        sim.client().run("job", [number // 2 for number in range(FAST_EVENTS + 600)], "slow.update")
    assert service.slow_span_s < 25 * 3, "batches of 16 need over 50 rounds"


@pytest.mark.parametrize("kind", ["keyed", "timed", "stateless"])
def test_function_that_declares_no_concurrency_is_not_flooded(kind) -> None:
    """The concurrency that its neighbour declares says nothing about it."""
    with simulate(server_of(kind, PooledService()), name="pooled") as sim:
        sim.serve(Quick, name="quick")
        sim.serve(server_of("stateless", Service(FAST_S, 1), concurrency=200), name="wide")
        run = sim.client().run("job", range(320), ["quick.update", "wide.update", "pooled.update"], max_failures=None)
        assert run.ledger.delivered == 320 and not list(run.stream.failed_events())


@pytest.mark.parametrize("kind", ["keyed", "timed", "stateless"])
def test_timeouts_of_a_pool_do_not_make_batches_grow(kind) -> None:
    """Only the first batch that is too large has failures."""
    with simulate(server_of(kind, PooledService(0.9)), name="pooled") as sim:
        sim.serve(Quick, name="quick")
        run = sim.client().run("job", range(200), ["quick.update", "pooled.update"], max_failures=None)
        assert len(list(run.stream.failed_events())) < 16


class UnevenService:
    """Has no limit, but one call in twenty is slow."""

    def __init__(self) -> None:
        self._rng = Random(0)

    async def call(self) -> None:
        await asyncio.sleep(1.5 if self._rng.random() < 0.05 else 0.05)


@pytest.mark.parametrize("kind", ["keyed", "timed", "stateless"])
@pytest.mark.parametrize(
    ("service", "options", "count", "pause_s", "warns"),
    [
        pytest.param(UnevenService, {}, 900, 0, True, id="uneven"),
        pytest.param(PooledService, {}, 600, 0, True, id="pooled"),
        pytest.param(PooledService, {"concurrency": 5}, 400, 0, False, id="declared"),
        pytest.param(PooledService, {}, 200, 0, False, id="short backlog"),
        pytest.param(lambda: PooledService(0.8), {}, 80, 0.3, False, id="keeps up"),
    ],
)
def test_job_warns_once_if_an_undeclared_concurrency_limits_it(caplog, kind, service, options, count, pause_s, warns):
    def events():
        for number in range(count):
            time.sleep(pause_s)
            yield number

    with simulate(server_of(kind, service(), **options), name="slow") as sim:
        sim.serve(Quick, name="quick")
        sim.client().run("job", events() if pause_s else range(count), ["quick.update", "slow.update"])
    assert caplog.text.count("no concurrency is declared for slow.update:") == warns


@pytest.mark.parametrize("kind", ["keyed", "timed"])
def test_job_does_not_blame_the_concurrency_if_it_has_few_keys(caplog, kind) -> None:
    """The events of a key run one after another, whatever the function declares."""

    class TwoKeys(server_of(kind, PooledService(0.1))):
        def key(self, event: int) -> int:
            return event % 2

    with simulate(TwoKeys, name="slow") as sim:
        sim.client().run("job", range(400), "slow.update")
        assert sim.now > 20
    assert "concurrency" not in caplog.text


@pytest.mark.parametrize("failing_share", [0.1, 0.5, 0.75, 1])
def test_batches_grow_despite_failures_that_their_size_does_not_cause(failing_share) -> None:
    size = BatchSize()
    for _ in range(4):
        size.record(size.limit, 2, 1600, None, failed=round(failing_share * size.limit))
    assert size.limit == 256


def test_function_with_a_rate_limit_keeps_committing() -> None:
    """Its concurrency is unlimited, but a batch of that size would take most of a minute."""
    with simulate(server_of("keyed", Service(FAST_S, 1), rate="5/s"), name="slow") as sim:
        client = sim.async_client()

        async def start() -> asyncio.Task:
            return asyncio.create_task(client.run("job", range(140), "slow.update"))

        task, jobs, counts = sim.complete(start()), sim.client().named_jobs, []
        for _ in range(3):
            sim.run(16)
            counts.append(jobs.info("job").ledger.delivered)
        assert counts == sorted(set(counts))
        sim.run(40)
        assert task.result().ledger.delivered == 140


def test_batch_falls_below_the_concurrency_only_to_save_memory() -> None:
    size = BatchSize()
    size.record(16, 0.01, 1600)
    size.record(256, 60, 25_600, concurrency=200)
    assert size.limit == 200
    size.record(200, 60, 4 * MAX_BATCH_BYTES, concurrency=200)
    assert size.limit == 50
