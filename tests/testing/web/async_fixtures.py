"""Explored web tests with async fixtures, which test_async_fixtures.py runs with each plugin for such fixtures."""

import asyncio
import os
import subprocess
import sys
from contextvars import ContextVar

import anyio
import pytest
import pytest_asyncio

from palm.testing import explore

fixture = pytest_asyncio.fixture if os.environ["PLUGIN"] == "strict" else pytest.fixture
briefly = explore(budget_s=0.01, faults=["delay"])
user = ContextVar("user", default="nobody")


def app(environ, start_response):
    start_response("200 OK", [])
    return [b"hello"]


def is_simulated(loop):
    return type(loop).__name__ == "SimEventLoop"


@pytest.fixture(autouse=os.environ["PLUGIN"] == "anyio")
def anyio_backend():
    return "asyncio"


@fixture
async def web(sim):
    user.set("ann")
    async with anyio.create_task_group(), sim.serve_web(app).async_client() as client:
        yield client
        assert (await client.get("/")).text == "hello"
        with open("teardowns", "a") as file:
            file.write(".")


@fixture
async def greeting(web):
    return (await web.get("/")).text, asyncio.get_running_loop()


@fixture
async def unrelated_loop():
    return asyncio.get_running_loop()


@briefly
async def test_fixtures_share_the_loop_of_the_test(sim, web, greeting, unrelated_loop):
    assert greeting == ((await web.get("/")).text, asyncio.get_running_loop())
    assert not is_simulated(unrelated_loop)
    assert user.get() == "ann"
    assert not sim._has_concurrent_tasks  # or `explore` would postpone the kills


def test_they_were_torn_down():
    assert user.get() == "nobody"
    assert os.path.exists("teardowns")


class TestInAClass:
    @fixture(autouse=True)
    async def remember(self, sim):
        self.loop = asyncio.get_running_loop()

    @briefly
    def test_a_method_gets_the_instance(self, sim):
        sim.serve_web(app).client().get("/")
        assert is_simulated(self.loop)


@fixture(params=["run", "subprocess", "other loop", "teardown"])
async def blocking(request, sim, unrelated_loop):
    client = sim.serve_web(app).client()
    if request.param == "run":
        sim.run(1)
    elif request.param == "subprocess":
        subprocess.run([sys.executable, "-S", "-c", ""], check=True)
    elif request.param == "other loop":
        future = unrelated_loop.create_future()
        unrelated_loop.call_soon(future.set_result, None)
        await future
    yield client
    if request.param == "teardown":
        sim.run(1)


@briefly
def test_a_fixture_that_needs_the_real_loop_keeps_it(blocking):
    assert blocking.get("/").text == "hello"


@fixture
async def own_loop(sim):
    return asyncio.get_running_loop()


@briefly
def test_other_tests_are_unchanged(own_loop):
    assert not is_simulated(own_loop)


@fixture
async def broken(sim, web):
    raise KeyError("the fixture's own bug")


@briefly
def test_an_error_is_reported(broken):
    raise AssertionError("unreachable")
