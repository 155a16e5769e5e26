"""The pytest hooks for tests that call `serve_web`, whose fixtures need special treatment before that call.

An explored `async` test runs on the simulator's event loop. A connection that an async fixture has opened on the loop
of pytest-asyncio or anyio would be useless there, so a fixture that requests `sim` moves to the simulator's loop too.
"""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import AsyncGenerator, Callable, Generator, Iterator
from contextlib import ExitStack, asynccontextmanager, nullcontext
from contextvars import Context, copy_context
from types import MethodType
from typing import Any

import pytest

from palm.sim.user_code import web_test
from palm.sim.user_code.patching.patches import patched
from palm.testing.explorer.pytest_session import FIRST_TEARDOWN_FAILED, MOVED_FIXTURES, discard_fixtures
from palm.testing.isolation.reachable_code import MentionIndex
from palm.testing.notes import add_note
from palm.testing.pytest_items import fixture_code
from palm.testing.simulate import Simulation

_FAILED = pytest.StashKey["pytest.FixtureDef[Any]"]()
"""The fixture whose set-up has failed, if it or an earlier one ran on the simulator's loop."""
_SERVE_WEB = pytest.StashKey[MentionIndex]()


def pytest_configure(config: pytest.Config) -> None:
    config.stash[_SERVE_WEB] = MentionIndex("serve_web")


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    if not isinstance(item, pytest.Function):
        return (yield)
    if not item.config.stash[_SERVE_WEB].is_reachable_from([item.function, *fixture_code(item)]):
        return (yield)
    if getattr(item.obj, "is_explored", False):
        item.stash[MOVED_FIXTURES] = set()
    with web_test.running():
        return (yield)


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_setup(item: pytest.Item) -> Generator[None, object, object]:
    """Leave a test's async fixtures on their plugin's loop if one needs it, as for `sim.run` or a subprocess.

    `explore` discards the fixtures of this phase, so they can serve as a trial.
    """
    __tracebackhide__ = True
    try:
        return (yield)
    except Exception as error:  # raised again, unless the second attempt succeeds
        if _FAILED not in item.stash or not isinstance(item, pytest.Function):
            raise
        del item.stash[MOVED_FIXTURES]
        item.stash[_FAILED].finish(item._request)  # type: ignore[arg-type]  # it only needs the request's node
        discard_fixtures(item)
        try:
            item._request._fillfixtures()
        except (Exception, pytest.fail.Exception):  # so the loop was not the cause
            discard_fixtures(item)
            raise error from error.__cause__
        return None


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Do the same if a teardown needs that loop only after the test has run, as to delete the rows that it added."""
    __tracebackhide__ = True
    try:
        return (yield)
    except Exception:  # if the loop was not the cause, the second attempt fails too, and shows both errors
        if FIRST_TEARDOWN_FAILED not in item.stash or not isinstance(item, pytest.Function):
            raise
        del item.stash[MOVED_FIXTURES], item.stash[FIRST_TEARDOWN_FAILED]
        discard_fixtures(item)
        item._request._fillfixtures()
        item.runtest()
        add_note(
            "a teardown failed on the simulator's event loop, so the test ran again with its async fixtures on the "
            "real one, where they cannot see the test's tasks"
        )
        return None


@pytest.hookimpl(wrapper=True, tryfirst=True)  # the other plugins must see a synchronous fixture
def pytest_fixture_setup(fixturedef: pytest.FixtureDef[Any], request: Any) -> Generator[None, object, object]:
    __tracebackhide__ = True
    if request.scope != "function" or fixturedef.scope != "function" or MOVED_FIXTURES not in request.node.stash:
        return (yield)
    stash = request.node.stash
    moves = _needs_simulated_loop(fixturedef, request)
    if moves:
        stash[MOVED_FIXTURES].add(fixturedef.argname)
    with patched(fixturedef, "func", _moved(fixturedef.func, request)) if moves else nullcontext():
        try:
            return (yield)
        except Exception:  # noted, and raised again
            if stash[MOVED_FIXTURES]:
                stash[_FAILED] = fixturedef
            raise


def _needs_simulated_loop(fixturedef: pytest.FixtureDef[Any], request: Any) -> bool:
    if not (inspect.iscoroutinefunction(fixturedef.func) or inspect.isasyncgenfunction(fixturedef.func)):
        return False
    if "sim" in fixturedef.argnames:
        return isinstance(request.getfixturevalue("sim"), Simulation)
    # A fixture that uses a moved one must stay on the same loop as that.
    return not request.node.stash[MOVED_FIXTURES].isdisjoint(fixturedef.argnames)


def _moved(function: Callable[..., Any], request: Any) -> Callable[..., Iterator[object]]:
    if isinstance(function, MethodType) and isinstance(request.instance, type(function.__self__)):
        function = MethodType(function.__func__, request.instance)  # as pytest does, which has bound another instance

    def fixture(**arguments: Any) -> Iterator[object]:
        __tracebackhide__ = True
        yield from _on_simulated_loop(request.getfixturevalue("sim"), function, arguments)

    return fixture


def _on_simulated_loop(sim: Simulation, function: Callable[..., Any], arguments: dict[str, Any]) -> Iterator[object]:
    """Set up an async fixture, yield its value, and tear it down. One task does both, as task groups require."""
    __tracebackhide__ = True
    resume = asyncio.Event()

    async def run(ready: asyncio.Future[tuple[object, Context, Context]]) -> None:
        __tracebackhide__ = True
        before = copy_context()
        async with asynccontextmanager(_as_generator)(function, arguments) as value:
            ready.set_result((value, before, copy_context()))
            await resume.wait()

    async def set_up() -> tuple[asyncio.Task[None], tuple[object, Context, Context]]:
        __tracebackhide__ = True
        ready = asyncio.get_running_loop().create_future()
        task = asyncio.create_task(run(ready))
        await asyncio.wait([ready, task], return_when=asyncio.FIRST_COMPLETED)
        if task.done():
            task.result()
        return task, ready.result()

    async def tear_down() -> None:
        __tracebackhide__ = True
        resume.set()
        await task

    task, (value, before, after) = sim.complete(set_up())
    with ExitStack() as stack:
        for variable, content in after.items():  # the test sees those that the fixture has set, as with pytest-asyncio
            if variable not in before or before[variable] is not content:
                stack.callback(variable.reset, variable.set(content))
        yield value
        sim.complete(tear_down())


async def _as_generator(function: Callable[..., Any], arguments: dict[str, Any]) -> AsyncGenerator[object]:
    __tracebackhide__ = True
    if inspect.isasyncgenfunction(function):
        async with asynccontextmanager(function)(**arguments) as value:
            yield value
    else:
        yield await function(**arguments)
