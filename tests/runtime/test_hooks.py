"""Validation of server classes and their hooks, especially for scatter-gather servers."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Iterator
from contextvars import copy_context

import pytest

from palm import ReduceServer, ScatterGatherServer
from palm.core.kinds import ScatterPolicy, traits_of
from palm.errors import BadRequest
from palm.net.children import child_main
from palm.net.threads.executor import ThreadExecutor
from palm.runtime.logs.ring import LogRing
from palm.runtime.user_code.declarations.functions import default_function_names, functions_of, hooks_of
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.runtime.user_code.lifecycle.hooks import Lifecycle, lifecycle_of, run_hook
from palm.runtime.user_code.process_context import CLOSE_TIMEOUT_NS, ProcessContext
from palm.sim.user_code import sandbox
from palm.sim.world import World
from palm.testing import simulate
from tests.core.nodes import batch_of
from tests.support.aio import in_loop
from tests.support.kernels import run_to_end


class Words(ScatterGatherServer):
    partial = "skip"
    part_deadline = 1.5

    def scatter(self, payload: bytes) -> Iterator[bytes]:
        yield from payload.split()

    def count(self, part: bytes) -> bytes:
        return part

    def gather(self, results: tuple[bytes, ...]) -> bytes:
        return b"".join(results)


class WithoutGather(ScatterGatherServer):
    def scatter(self, payload: bytes) -> Iterator[bytes]:
        yield payload


def test_scatter_gather_server_has_a_policy_and_two_hooks() -> None:
    """Hooks cannot be called remotely or listed as functions."""
    server = Words()
    assert traits_of(server).scatter == ScatterPolicy(partial="skip", part_deadline=1_500_000_000)
    assert sorted(hooks_of(server)) == ["gather", "scatter"]
    assert default_function_names(server) == ["count"]
    with pytest.raises(BadRequest, match="'gather' of class Words is a hook that PALM calls"):
        functions_of(server, ["count", "gather"])


def test_other_server_kinds_can_use_these_names_for_functions() -> None:

    class Plain:
        kind = "RegisteredServer"

        def gather(self, message: bytes) -> bytes:
            return message

    assert default_function_names(Plain()) == ["gather"] and hooks_of(Plain()) == {}
    assert lifecycle_of(Plain()) == Lifecycle(), "nor need it be a subclass of PALM's"


def test_missing_hook_is_reported_at_startup() -> None:
    with pytest.raises(BadRequest, match="class WithoutGather has no 'gather': a ScatterGatherServer needs one"):
        hooks_of(WithoutGather())


@pytest.mark.parametrize(
    ("name", "value", "expected"),
    [
        ("partial", "ignore", "class Words has partial = 'ignore'; expected one of 'fail', 'skip', 'show'"),
        ("part_deadline", 0, "part_deadline = 0; expected a number of seconds above 0, or None"),
        ("part_deadline", "1s", "part_deadline = '1s'"),
        ("part_deadline", True, "part_deadline = True"),
    ],
)
def test_invalid_policy_lists_the_valid_ones(name: str, value: object, expected: str) -> None:
    """The error names the class and the attribute."""
    server = Words()
    setattr(server, name, value)
    with pytest.raises(BadRequest, match=expected):
        traits_of(server)


def test_methods_with_other_signatures_are_not_served_by_default() -> None:
    """A helper with its own parameters needs no underscore. If it is the only method, that is reported as a mistake."""

    class WithHelper:
        kind = "RegisteredServer"

        def area(self, width: int, height: int) -> int:
            return width * height

        def ask(self, message: bytes) -> bytes:
            return b"%d" % self.area(1, 2)

    class Alone:
        def ask(self) -> bytes:
            return b""

    assert default_function_names(WithHelper()) == ["ask"]
    for server, name in ((Alone(), "ask"), (WithHelper(), "area")):
        with pytest.raises(BadRequest, match=f"'{name}' of class .* does not take one payload"):
            functions_of(server, [name])
    assert default_function_names(Alone()) == ["ask"]

    class Sums(ReduceServer):
        def add(self, one: bytes, other: bytes) -> bytes:
            return one + other

        def half(self, one: bytes) -> bytes:
            return one[::2]

    assert default_function_names(Sums()) == ["add"], "a reduction is of two payloads"


def test_mark_works_outside_a_message() -> None:
    """`on_start` is an example."""
    marks: list[tuple[object, ...]] = []
    ProcessContext("one", pytest.fail, lambda *mark: marks.append(mark)).mark("loaded")
    assert marks == [("loaded", None, -1)]


def test_hooks_log_like_functions_and_their_errors_are_reported() -> None:
    """This holds for plain and async hooks. PALM's own frames are omitted."""
    world, ring, errors = World(7), LogRing(), list[str]()
    log = logging.getLogger("of a hook")

    def plain(term: int) -> None:
        log.warning("plain in %d", term)
        raise ValueError("one")

    async def waits(term: int) -> None:
        log.warning("waits in %d", term)
        raise ValueError("two")

    executor = world.host("me").executor("one")
    with sandbox.installed():
        for hook in (plain, waits, print):
            run_hook(executor, hook, (3,), errors.append, ring)
            world.kernel.run(world.kernel.now + 1_000_000_000)
    assert [line.text for line in ring.query()] == ["plain in 3", "waits in 3"]
    assert [text.rpartition("\n")[2].partition(" (")[0] for text in errors] == [
        "ValueError: one",
        "ValueError: two",
        "",
    ]
    assert not any("palm/runtime" in text for text in errors)
    assert f" ({__file__}, line " in errors[0].rpartition("\n")[2]


def test_shared_resources_are_closed_with_the_instance_within_two_seconds() -> None:
    """The functions' client thus leaves the registry, and a resource that hangs does not block shutdown."""
    world = World(7)
    host = world.host("me")

    class Shared:
        after = CLOSE_TIMEOUT_NS // 4

        def __init__(self, of: ProcessContext) -> None:
            """Create the single object that all functions share."""

        def stop(self, stopped: Callable[[], None]) -> None:
            world.kernel.call_at(host.now() + self.after, stopped)

    class Hangs(Shared):
        after = 2 * CLOSE_TIMEOUT_NS

    context = ProcessContext("one", lambda name: pytest.fail("nobody calls a server"))
    for kind, duration_ns in ((Shared, Shared.after), (Hangs, CLOSE_TIMEOUT_NS)):
        assert context.get_or_create(kind, kind) is context.get_or_create(kind, kind)
        began = host.now()
        run_to_end(world.kernel, context.aclose(host))
        assert duration_ns <= host.now() - began < duration_ns + CLOSE_TIMEOUT_NS // 10


@in_loop
async def test_hook_does_not_see_the_last_message_of_its_thread() -> None:
    """Otherwise `self.call` in `on_stop` would inherit that message's deadline."""
    executor, seen, ended = ThreadExecutor(asyncio.get_running_loop(), "one"), list[object](), asyncio.Event()
    executor.execute("f", CURRENT.set, [Work(batch_of(0), 1, lambda: 2)], lambda outcomes: None)
    run_hook(executor, lambda: seen.append(CURRENT.get()), (), lambda error: ended.set())
    await ended.wait()
    assert await executor.aclose(30) and seen == [None]


def test_async_hook_that_raises_cancelled_error_is_reported() -> None:
    """Awaiting a cancelled task raises it. Without a report, startup would wait for the hook forever."""
    world, errors = World(7), list[str]()

    async def on_start() -> None:
        raise asyncio.CancelledError

    with sandbox.installed():
        run_hook(world.host("me").executor("one"), on_start, (), errors.append)
        world.kernel.run(world.kernel.now + 1_000_000_000)
    assert len(errors) == 1 and "CancelledError" in errors[0]


def test_hook_in_a_child_process_does_not_see_the_last_message() -> None:
    """A real child process runs its messages and its hooks on the same thread."""
    context, seen = copy_context(), list[object]()
    context.run(CURRENT.set, Work(batch_of(0), 1, lambda: 2))
    context.run(child_main._run_hook, lambda: seen.append(CURRENT.get()))
    assert seen == [None]


def test_function_can_be_named_kind() -> None:
    class Total(ReduceServer):
        def kind(self, one: int, other: int) -> int:
            return one + other

    with simulate(Total, name="total") as sim:
        assert list(sim.client().map([1, 2, 3], "total.kind", returns=int)) == [6]
