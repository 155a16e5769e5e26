"""`sim.serve_web` under `explore`: each process's state, the faults of a request, and the reports."""

from __future__ import annotations

import asyncio
import re

import httpx
import pytest
from fastapi import APIRouter, Depends, FastAPI
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.sim.user_code import sandbox
from palm.testing import WeakTestWarning, explore
from palm.testing.web.errors import ExplainedByFault, reports_interruption
from tests.testing.web.applications import bank, create_fastapi, create_flask, current_user, fastapi_app, flask_app

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")
briefly = explore(budget_s=0.01)


def with_each(*faults):
    return explore(faults=faults, pairs=False, budget_s=60)


def report_of(test, kind=AssertionError):
    with pytest.raises(kind) as raised:
        test()
    return "\n".join(raised.value.__notes__)


@pytest.fixture(params=["module's FastAPI", "module's Flask", "new FastAPI", "new Flask"])
def app(request):
    if request.param == "new FastAPI":
        return create_fastapi()
    if request.param == "new Flask":
        return create_flask()
    return fastapi_app if request.param == "module's FastAPI" else flask_app


@pytest.fixture
def visited(sim, app):
    """A client whose fixture has already sent a request, as one that logs in does."""
    client = sim.serve_web(app, instances=2).client()
    assert client.post("/visits").json() == [1] * 4
    return client


@explore(budget_s=0.01, faults=["delay"])
def test_each_process_has_its_own_state_globals_caches_and_closures(sim, visited):
    assert [visited.post("/visits").json() for _ in range(2)] == [[1] * 4, [2] * 4]
    sim.restart("web[1]")
    sim.run(1)
    assert [visited.post("/visits").json() for _ in range(2)] == [[1] * 4, [3] * 4]


@pytest.mark.parametrize("app", ["new Flask"], indirect=True)
@explore(budget_s=0.01, faults=["kill"])
def test_a_kill_during_a_fixture_is_not_an_error(visited):
    assert visited.get("/me").json() == {}


@briefly
def test_processes_inherit_overrides_before_and_after_they_start(sim, monkeypatch):
    monkeypatch.setitem(fastapi_app.dependency_overrides, current_user, lambda: "ann")
    client = sim.serve_web(fastapi_app, instances=2).client()
    assert [client.get("/user").json() for _ in range(2)] == [["ann"]] * 2
    fastapi_app.dependency_overrides[current_user] = lambda: "bo"
    assert [client.get("/user").json() for _ in range(2)] == [["bo"]] * 2


@explore(budget_s=0.01, faults=["delay"])
def test_a_change_of_configuration_leaves_the_rest_of_a_process_alone(sim, monkeypatch):
    client = sim.serve_web(flask_app).client()
    client.post("/visits")
    monkeypatch.setitem(flask_app.config, "USER", "ann")
    assert client.get("/user").json() == ["ann"]
    assert client.post("/visits").json() == [2] * 4


@explore(budget_s=0.01, faults=["delay"])
def test_one_application_can_be_served_under_two_names(sim):
    first = sim.serve_web(flask_app, name="first").client()
    first.post("/visits")
    second = sim.serve_web(flask_app, name="second").client()
    assert [client.post("/visits").json() for client in (second, first, second)] == [[1] * 4, [2] * 4, [2] * 4]


@pytest.fixture
def events():
    return []


@pytest.fixture
def observed(sim, events):
    return sim.serve_web(create_fastapi(events), instances=2).client()


@briefly
def test_a_fake_that_the_test_holds_is_shared(observed, events):
    observed.post("/later")
    assert events[-1] == "done"


def test_a_large_application_has_state_in_each_process_and_few_parts_to_switch():
    large, router = FastAPI(), APIRouter()
    for number in range(30):
        router.add_api_route(f"/users/{number}", lambda limit=1, user=Depends(current_user): user)
    large.include_router(router)
    large.mount("/inner", create_fastapi_without_lifespan())

    @explore(budget_s=0.01, faults=["delay"])
    def test(sim):
        client = sim.serve_web(large, instances=2).client()
        assert [client.post("/inner/count").json() for _ in range(3)] == [1, 1, 2]
        assert sum(len(state.parts) for state in sandbox._applications) < 100

    test()


def create_fastapi_without_lifespan():
    inner = FastAPI()
    inner.state.seen = []

    @inner.post("/count")
    def count():
        inner.state.seen.append(1)
        return len(inner.state.seen)

    return inner


def test_a_test_without_serve_web_still_shares_the_application():
    @briefly
    def test(sim):
        flask_app.config["COUNT"] = 0
        sim.http("http://shop", flask_app)
        assert not sandbox.process_globals().serves_web

    try:
        test()
    finally:
        del flask_app.config["COUNT"]


@pytest.mark.parametrize(
    ("create", "path"), [(create_fastapi, "/charge"), (create_flask, "/charge"), (create_flask, "/careful-charge")]
)
def test_a_failure_that_a_fault_explains_becomes_an_httpx_error(create, path):
    errors, handled = set(), []

    @explore(faults=["kill", "refuse", "lose-reply", "duplicate", "reorder"], pairs=False, budget_s=1.5)
    def test(sim):
        sim.http("http://bank", bank)
        client = sim.serve_web(create()).client()
        try:
            assert client.post(path).json() == [201]
        except httpx.HTTPError as error:
            errors.add(str(error).partition(" POST")[0])
            raise
        finally:
            handled.append(sim.count("handling"))

    test()
    assert errors == {"web[0] was killed before it finished", "an injected fault made"}
    assert set(handled) == {1}


@pytest.mark.parametrize(("path", "kind"), [("/charge", httpx.ReadTimeout), ("/careful-charge", AssertionError)])
def test_a_delay_excuses_nothing(path, kind):
    @with_each("delay")
    def test(sim):
        sim.http("http://bank", bank)
        assert sim.serve_web(create_flask()).client().post(path).status_code == 200

    assert "took 0.25 s to arrive" in report_of(test, kind)


def test_an_exception_without_a_fault_reaches_the_test_with_the_applications_line():
    @briefly
    def test(sim):
        sim.serve_web(create_fastapi()).client().get("/broken")

    report = report_of(test, KeyError)
    assert re.search(r"`GET /broken` on `web\[0\]` raised `KeyError: 'price'` at applications.py:\d+", report)


@explore(budget_s=0.3, faults=["pause"])
def test_a_timeout_of_the_client_during_a_pause_is_not_an_error(sim):
    assert sim.serve_web(create_flask()).client(timeout=1).get("/me").status_code == 200


def create_counter():
    counter = FastAPI()
    counter.state.value = 0

    @counter.middleware("http")
    async def pass_on(request, call_next):
        return await call_next(request)

    @counter.post("/increments")
    async def increment():
        value = counter.state.value
        await asyncio.sleep(0.001)
        counter.state.value = value + 1
        return value + 1

    return counter


def test_a_race_at_an_await_is_found_and_replayed(monkeypatch):
    @with_each("delay")
    async def test(sim):
        async def increment(after_s):
            await asyncio.sleep(after_s)
            return (await client.post("/increments")).json()

        async with sim.serve_web(create_counter()).async_client() as client:
            assert sorted(await asyncio.gather(increment(0), increment(0.05))) == [1, 2]

    report = report_of(test)
    assert "`POST /increments` on `web[0]` was waiting at test_explored.py" in report
    assert set(re.findall(r"(\w+\.py):\d", report)) == {"test_explored.py"}
    monkeypatch.setenv("PALM_REPLAY", re.search(r"PALM_REPLAY=(\S+)", report)[1])
    assert report_of(test) == report


@settings(max_examples=3)
@given(name=st.text("abc", min_size=1))
@briefly
def test_it_works_with_hypothesis(sim, name):
    assert sim.serve_web(flask_app).client().post(f"/echo/{name}").json()["name"] == name


def test_the_warning_for_an_asgi_transport_names_serve_web():
    @briefly
    async def test(sim):
        async with httpx.AsyncClient(transport=httpx.ASGITransport(create_counter()), base_url="http://a") as client:
            assert (await client.post("/increments")).json() == 1

    with pytest.warns(WeakTestWarning, match="serve_web"):
        test()


def test_explore_warns_if_it_could_not_see_the_call_of_serve_web():
    @briefly
    def test(sim):
        getattr(sim, "SERVE_WEB".lower())(create_flask()).client().get("/me")

    with pytest.warns(WeakTestWarning, match="call serve_web in the test or in its fixtures"):
        test()


def create_orders_app(orders):
    def app(environ, start_response):
        start_response("200 OK", [])
        orders.append(environ["PATH_INFO"])
        return [b'{"id": 1}' if len(orders) == 1 else b"{}"]

    return app


def test_an_interrupted_request_does_not_excuse_an_error_after_its_retry():
    @explore(budget_s=60, faults=["kill"])
    def test(sim):
        orders = []
        client = sim.serve_web(create_orders_app(orders)).client()
        try:
            client.post("/orders")
        except httpx.HTTPError:
            assert client.post("/orders").json()["id"] == 1

    with pytest.raises(KeyError, match="id"):
        test()


@explore(budget_s=0.1, faults=["kill"])
def test_a_request_in_a_finally_block_leaves_the_error_excused(sim):
    client = sim.serve_web(create_orders_app([])).client()
    try:
        client.post("/orders")
    finally:
        client.delete("/orders")


async def post_in_task_group(sim, post, count):
    async with sim.serve_web(create_orders_app([])).async_client() as web, asyncio.TaskGroup() as group:
        for _ in range(count):
            group.create_task(post(web))


def test_a_task_group_does_not_excuse_an_error_after_a_retry():
    async def post_with_retry(web):
        try:
            await web.post("/orders")
        except httpx.HTTPError:
            return (await web.post("/orders")).json()["missing"]

    @with_each("kill")
    async def test(sim):
        await post_in_task_group(sim, post_with_retry, 1)

    with pytest.raises(ExceptionGroup) as raised:
        test()
    assert raised.group_contains(KeyError)


def test_interrupted_requests_in_a_task_group_give_no_error_or_warning(recwarn):
    @with_each("kill")
    async def test(sim):
        await post_in_task_group(sim, lambda web: web.post("/orders"), 14)

    test()
    assert not [warning.message for warning in recwarn if warning.category is WeakTestWarning]


@explore(budget_s=0.1, faults=["kill"])
def test_an_error_raised_from_an_interrupted_request_stays_excused_after_a_cleanup(sim):
    client = sim.serve_web(create_orders_app([])).client()
    try:
        client.post("/orders")
    except httpx.HTTPError as error:
        client.delete("/orders")
        raise RuntimeError("could not order") from error


async def post_through_sdk(web, chaining):
    try:
        return await web.post("/orders")
    except httpx.HTTPError as error:
        if chaining == "cause":
            raise RuntimeError("could not order") from error
        if chaining == "hidden":
            raise RuntimeError("could not order") from None
        if chaining == "context":
            raise RuntimeError("could not order")  # noqa: B904  # many client libraries omit `from`
        raise


each_chaining = pytest.mark.parametrize("chaining", ["cause", "hidden", "context", "unwrapped"])


@each_chaining
@pytest.mark.parametrize("next_step", ["request", "gather", "sleep"])
def test_an_error_after_further_work_in_an_except_block_is_not_excused(chaining, next_step):
    @with_each("kill")
    async def test(sim):
        web = sim.serve_web(create_orders_app([])).async_client()
        try:
            await post_through_sdk(web, chaining)
        except (httpx.HTTPError, RuntimeError):
            if next_step == "request":
                await web.get("/orders")
            elif next_step == "gather":
                await asyncio.gather(web.get("/orders"))
            else:
                await asyncio.sleep(1)
            return {}["missing"]

    assert "`raise ... from`" in report_of(test, KeyError)


@each_chaining
@with_each("kill")
async def test_a_client_library_may_wrap_an_interrupted_request(sim, chaining):
    async with sim.serve_web(create_orders_app([])).async_client() as web:
        responses = await asyncio.gather(post_through_sdk(web, chaining), post_through_sdk(web, chaining))
    assert [response.status_code for response in responses] == [200, 200]


@pytest.fixture
def ordered(sim, chaining):
    web = sim.serve_web(create_orders_app([])).async_client()
    return sim.complete(post_through_sdk(web, chaining))


@each_chaining
@with_each("kill")
def test_a_fixture_may_wrap_an_interrupted_request(ordered):
    assert ordered.json() == {"id": 1}


@pytest.mark.parametrize("kind", [RuntimeError, AssertionError, pytest.fail.Exception])
def test_a_tests_own_verdict_never_counts_as_an_interrupted_request(kind):
    error = kind("lost")
    error.__cause__ = ExplainedByFault()
    assert reports_interruption(error, now=0) == (kind is RuntimeError)
