"""Cancellation and errors cross nested calls, streams and batches as they do in a local program."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterator

import pytest

import palm
from palm.errors import DeadlineExpired, HandlerFailed, PalmError
from palm.ports.child import Notice
from palm.runtime.user_code.declarations.options import Options, set_options
from palm.sim.user_code.processes.children import SimChild
from palm.testing import simulate

SEEN: list[tuple[str, float]] = []


@pytest.fixture(autouse=True)
def forget() -> None:
    SEEN.clear()


def note(event: str) -> None:
    SEEN.append((event, time.time()))


def events() -> list[str]:
    return [event for event, _ in SEEN]


class Leaf(palm.RegisteredServer):
    def work(self, name: str) -> str:
        note(f"{name} started")
        for _ in range(100):
            if self.message.cancelled:
                note(f"{name} cancelled")
                break
            time.sleep(0.1)
        return name

    def lines(self, name: str) -> Iterator[str]:
        yield self.work(name)

    def slow(self, name: str) -> str:
        time.sleep(1)
        return name

    def quick(self, name: str) -> str:
        note(name)
        return name


class Callers:
    """Each function calls the route's first stage with the rest of the route, and cleans up afterwards."""

    def plain(self, route: str) -> str:
        try:
            return self.call(*route.split(" ", 1), returns=str)
        finally:
            self.call("leaf.quick", self.call("leaf.slow", "cleaned up"))

    @palm.function(concurrency=2, retries=2)
    def threaded(self, route: str) -> str:
        return Callers.plain(self, route)

    @palm.function(process=True)
    def child(self, route: str) -> str:
        return Callers.plain(self, route)

    async def awaiting(self, route: str) -> str:
        try:
            return await self.acall(*route.split(" ", 1), returns=str)
        finally:
            await self.acall("leaf.quick", await self.acall("leaf.slow", "cleaned up"))

    @palm.function(concurrency=2, retries=2)
    async def limited(self, route: str) -> str:
        return await Callers.awaiting(self, route)

    @palm.function(batch=4)
    async def batched(self, routes: list[str]) -> list[str]:
        return [await Callers.awaiting(self, routes[0])] * len(routes)

    @palm.function(batch=4)
    def plain_batched(self, routes: list[str]) -> list[str]:
        return [Callers.plain(self, routes[0])] * len(routes)


FORMS = [name for name in vars(Callers) if not name.startswith("_")]


class Outer(Callers, palm.RegisteredServer):
    @palm.function(cancellable=True)
    async def gathers(self, count: int) -> int:
        return len(await asyncio.gather(*(self.acall("leaf.work", f"page {page}") for page in range(count))))

    async def shields(self, name: str) -> str:
        return await asyncio.shield(self.acall("leaf.work", name, returns=str))

    async def sleeps(self, name: str) -> str:
        await asyncio.sleep(3)
        note(name)
        return name

    def streams(self, name: str) -> int:
        return len(list(self.remote(Leaf.lines)(name)))

    async def astreams(self, name: str) -> int:
        return len([line async for line in self.aremote(Leaf.lines)(name)])

    def enqueues(self, name: str) -> str:
        self.enqueue("leaf.quick", "task ran", delay=3)
        return self.call("leaf.work", name, returns=str)


class Inner(Callers, palm.ButterflyServer):
    pass


def cancel_after_a_while(route: str, payload: object, *, as_job: bool = False, **options) -> None:
    async def main() -> None:
        async with sim.async_client() as client:
            results = anext(client.map([payload], route)) if as_job else client.call(route, payload)
            call = asyncio.ensure_future(results)
            await asyncio.sleep(2.5)
            note("cancel")
            call.cancel()
            del call, results
            await asyncio.sleep(15)

    with simulate(Outer, name="outer", instances=1, seed=1) as sim:
        sim.serve(Leaf, name="leaf", instances=1)
        sim.serve(Inner, name="inner", instances=2)
        sim._let_servers_start()
        sim.complete(main())


@pytest.mark.parametrize(("outer", "inner"), list(zip(FORMS, FORMS[3:] + FORMS[:3], strict=True)))
def test_cancellation_reaches_every_depth_and_clean_up_still_runs(outer: str, inner: str, caplog) -> None:
    cancel_after_a_while(f"outer.{outer}", f"inner.{inner} leaf.work deep", as_job=FORMS.index(outer) % 2 == 1)
    assert events() == ["deep started", "cancel", "deep cancelled", "cleaned up", "cleaned up"]
    assert SEEN[2][1] - SEEN[1][1] < 0.5 and " raised " not in caplog.text


@pytest.mark.parametrize(
    ("function", "payload", "expected"),
    [
        ("gathers", 5, ["page 0 started", "cancel", "page 0 cancelled"]),
        ("streams", "line", ["line started", "cancel", "line cancelled"]),
        ("astreams", "line", ["line started", "cancel", "line cancelled"]),
        ("shields", "payment", ["payment started", "cancel"]),
        ("sleeps", "finished", ["cancel", "finished"]),
        ("enqueues", "work", ["work started", "cancel", "work cancelled", "task ran"]),
    ],
)
def test_only_what_the_function_waits_for_is_cancelled(function: str, payload: object, expected: list[str]) -> None:
    cancel_after_a_while(f"outer.{function}", payload)
    assert events() == expected


def test_call_that_shares_its_process_is_not_interrupted_while_it_cleans_up(monkeypatch) -> None:
    """Only Java can interrupt a thread, so this records the request for it."""
    start_call = SimChild.start_call

    def start_recorded_call(*arguments):
        cancel = start_call(*arguments)
        return lambda notice: note("interrupt") if notice == Notice.INTERRUPT else cancel(notice)

    def shared(self, route: str) -> str:
        try:
            return Callers.plain(self, route)
        finally:
            time.sleep(10)

    set_options(shared, Options(process=True, shares_process=True, concurrency=2))
    monkeypatch.setattr(Outer, "shared", shared, raising=False)
    monkeypatch.setattr(SimChild, "start_call", start_recorded_call)
    cancel_after_a_while("outer.shared", "leaf.work deep")
    assert events() == ["deep started", "cancel", "deep cancelled", "cleaned up", "interrupt"]


def server_with_calling_method(kind: type, method: str, *, process: bool) -> type:
    """Return a server whose `method` makes a slow nested call. In `merge`, only the merging of two tables does."""

    def visit(self, name: str) -> None:
        if name == method:
            Callers.plain(self, "leaf.work deep")

    def key(self, word):
        visit(self, "key")
        return word[:1]

    def combine(self, one, other):
        visit(self, "merge" if other.endswith(b"!") else "work")
        return one + other

    def scatter(self, word: str) -> Iterator[str]:
        visit(self, "scatter")
        yield word

    def gather(self, words: list[str]) -> str:
        visit(self, "gather")
        return words[0]

    def single(self, payload):
        visit(self, "work")

    def update(self, state: str | None, word: str) -> tuple[str, str]:
        visit(self, "work")
        return word, word

    async def awaiting_update(self, state: str | None, word: str) -> tuple[str, str]:
        return word, await Callers.awaiting(self, "leaf.work deep")

    def event_time(self, word):
        visit(self, "time")
        return 0

    methods = {
        palm.ReduceServer: {"work": combine, "key": key},
        palm.ScatterGatherServer: {"work": single, "scatter": scatter, "gather": gather},
        palm.SinkServer: {"work": single},
        palm.KeyedServer: {"work": awaiting_update if method == "awaiting" else update, "key": key},
        palm.WindowedServer: {"work": combine, "key": key, "time": event_time},
    }[kind]
    for name in methods.keys() - {"key", "time"} if process else ():
        methods[name] = palm.function(process=True)(methods[name])
    settings = {palm.SinkServer: {"join": "zip"}, palm.WindowedServer: {"window": palm.Window(60)}}.get(kind, {})
    return type("Stage", (kind,), {"__module__": __name__, **methods, **settings})


class Splitter(palm.RegisteredServer):
    def of(self, text: str) -> Iterator[str]:
        time.sleep(text.endswith("!"))  # too late for the first table
        yield from text.split()


METHODS = {
    palm.ReduceServer: ["key", "work", "merge"],
    palm.ScatterGatherServer: ["scatter", "work", "gather"],
    palm.SinkServer: ["work"],
    palm.KeyedServer: ["key", "work", "awaiting"],
    palm.WindowedServer: ["key", "time", "work"],
}


@pytest.mark.parametrize(
    ("kind", "method", "process", "instances"),
    [
        pytest.param(
            kind, method, process, instances, marks=[pytest.mark.long] * (process and kind is not palm.ReduceServer)
        )
        for kind, methods in METHODS.items()
        for method in methods
        for process in (False, True)
        for instances in ((1, 2) if method == "work" and issubclass(kind, palm.ButterflyServer) else (1,))
        if not (process and method == "awaiting")
    ],
)
def test_cancellation_reaches_the_calls_of_every_kind_of_method(kind, method, process, instances, caplog) -> None:
    async def main() -> None:
        async with sim.async_client() as client:
            route = ["split.of", "stage.work"]
            if kind in (palm.KeyedServer, palm.WindowedServer):
                job = asyncio.ensure_future(client.run("words", ["a a" if method == "work" else "a"], route))
            else:
                texts = {"merge": ["a b", "a! b!"], "work": ["a b"] * 2} if kind is palm.ReduceServer else {}
                job = asyncio.ensure_future(anext(client.map(texts.get(method, ["a"]), route)))
            await asyncio.sleep(4)
            note("cancel")
            job.cancel()
            del job
            await asyncio.sleep(15)

    stage = server_with_calling_method(kind, method, process=process)
    with simulate(stage, name="stage", instances=instances, seed=1) as sim:
        sim.serve(Leaf, name="leaf", instances=1)
        sim.serve(Splitter, name="split", instances=1)
        sim._let_servers_start()
        sim.complete(main())
    assert events() == ["deep started", "cancel", "deep cancelled", "cleaned up"]
    assert SEEN[2][1] - SEEN[1][1] < 0.5 and " raised " not in caplog.text


@pytest.mark.parametrize(
    ("kind", "slow", "expected"),
    [
        (palm.RegisteredServer, b"a", ["a", "b", "c!"]),
        (palm.ButterflyServer, b"a", ["a", "b", "c!"]),
        (palm.ReduceServer, b"b", ["abc!"]),
        (palm.ReduceServer, b"c!", ["abc!"]),  # while merging two tables
    ],
)
def test_client_that_returns_gets_no_result_of_an_interrupted_function(kind, slow, expected) -> None:
    """The server forgets a client that is cut off, but the client is back before the function returns."""

    def work(self, word):
        if word == slow and not events():
            while not self.message.cancelled and time.time() < returns_at:
                time.sleep(2)
            note("interrupted" if self.message.cancelled else "not interrupted")
            time.sleep(returns_at + 5 - time.time())
            return b"useless"
        return word

    function = (lambda self, one, other: one + work(self, other)) if kind is palm.ReduceServer else work
    with simulate(type("Stage", (kind,), {"__module__": __name__, "work": function}), name="stage", seed=1) as sim:
        route = ["stage.work"]
        if kind is palm.ReduceServer:
            sim.serve(Splitter, name="split", instances=1)
            route.insert(0, "split.of")
        client = sim.client(timeout=200)
        sim._let_servers_start()
        returns_at = time.time() + 65
        sim.at(sim.now + 1.5, lambda: sim.cut("client <-> *", 63.5))
        assert sorted(client.map(["a", "b", "c!"], route, returns=str)) == expected
    assert events() == ["interrupted"]


class News(palm.RegisteredServer):
    @palm.function(cancellable=True)
    async def follow(self, topic: str) -> AsyncIterator[str]:
        try:
            yield topic
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.1)
            note(f"{topic} closed")

    @palm.function(concurrency=1, cancellable=True)
    async def limited(self, topic: str) -> AsyncIterator[str]:
        try:
            yield topic
            await asyncio.Event().wait()
        finally:
            note(f"{topic} closed")


@pytest.mark.parametrize("function", ["follow", "limited"])
def test_waiting_async_generator_is_closed_when_its_reader_leaves_or_its_deadline_passes(function: str, caplog) -> None:
    with simulate(News, name="news", instances=1, seed=1) as sim:
        client = sim.client()
        stream = client.stream(f"news.{function}", "tides", returns=str)
        assert next(stream) == "tides"
        stream.close()
        stream = client.stream(f"news.{function}", "wind", returns=str, deadline=2)
        assert next(stream) == "wind"
        with pytest.raises(DeadlineExpired):
            next(stream)
        sim.run(0.5)
        assert events() == ["tides closed", "wind closed"] and " raised " not in caplog.text


def build_log(size: int) -> Iterator[bytes]:
    yield b"compiling"
    time.sleep(0.32)
    yield b"linking"
    yield bytes(size)


class Builds:
    def plain(self, size: int) -> Iterator[bytes]:
        yield from build_log(size)
        raise RuntimeError("the build failed")

    async def awaiting(self, size: int) -> AsyncIterator[bytes]:
        yield b"compiling"
        await asyncio.sleep(0.32)
        yield b"linking"
        yield bytes(size)
        raise RuntimeError("the build failed")

    @palm.function(process=True)
    def child(self, size: int) -> Iterator[bytes]:
        yield from Builds.plain(self, size)

    @palm.function(retries=1, backoff=0.1)
    def retried(self, size: int) -> Iterator[bytes]:
        yield from Builds.plain(self, size)

    @palm.function(timeout=1)
    def slow(self, size: int) -> Iterator[bytes]:
        yield from build_log(size)
        time.sleep(1)


@pytest.mark.parametrize("kind", [palm.RegisteredServer, palm.ButterflyServer])
def test_reader_gets_every_result_before_the_error(kind: type) -> None:
    with simulate(type("Build", (Builds, kind), {"__module__": __name__}), name="build", instances=2, seed=1) as sim:
        client = sim.client()
        for function in ("plain", "awaiting", "child", "retried", "slow"):
            for size in (3, 100_000):
                lines: list[bytes] = []
                with pytest.raises(HandlerFailed):
                    lines.extend(client.stream(f"build.{function}", size))
                assert lines == [b"compiling", b"linking", bytes(size)], function


class Model(palm.RegisteredServer):
    @palm.function(batch=8)
    def plain(self, users: list[int]) -> list[int]:
        time.sleep(1)
        self.store.get("weights")
        self.call("leaf.work", "load")
        return users

    @palm.function(batch=8, process=True)
    def child(self, users: list[int]) -> list[int]:
        return self.plain(users)

    @palm.function(batch=8)
    async def awaiting(self, users: list[int]) -> list[int]:
        await asyncio.sleep(1)
        await self.acall("leaf.work", "load")
        return users


@pytest.mark.parametrize("function", ["plain", "child", "awaiting"])
@pytest.mark.parametrize("ending", ["deadline", "cancellation"])
def test_one_caller_leaving_does_not_fail_the_others_in_its_batch(function: str, ending: str) -> None:
    async def score(user: int, after_s: float, patience_s: float = 50) -> object:
        async with sim.async_client() as client:
            await asyncio.sleep(after_s)
            deadline = patience_s if ending == "deadline" else None
            call = client.call(f"model.{function}", user, returns=int, deadline=deadline)
            try:
                return await asyncio.wait_for(call, None if deadline else patience_s)
            except (PalmError, TimeoutError):
                return None

    async def main() -> list[object]:
        return await asyncio.gather(score(0, 0), score(1, 0.2, 15), score(2, 0.4), score(3, 0.5))

    with simulate(Model, name="model", instances=1, seed=1) as sim:
        sim.serve(Leaf, name="leaf", instances=1)
        sim._let_servers_start()
        assert sim.complete(main()) == [0, None, 2, 3]
        assert "load cancelled" not in events()
