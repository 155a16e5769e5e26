"""`sim.serve_web` in plain simulated tests: HTTP, lifespans and scripted faults."""

from __future__ import annotations

import asyncio
import contextvars
import warnings
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager

import httpx
import pytest
from fastapi import FastAPI, Request
from sentry_sdk.integrations.asgi import SentryAsgiMiddleware
from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from palm.errors import BadRequest, HarnessError, StartFailed
from palm.testing import Link, Simulation, WeakTestWarning
from tests.testing.web.applications import create_fastapi, create_flask, current_user


@pytest.fixture(params=[create_fastapi, create_flask])
def create(request):
    return request.param


def hosts_of(client, count):
    return [client.get("/me").headers["X-Host"] for _ in range(count)]


def test_a_request_arrives_whole(sim, create):
    client = sim.serve_web(create()).client(headers={"X-Key": "secret"})
    assert type(client) is httpx.Client
    response = client.post("/echo/né 1?a=b+c", content=iter([b"x" * 100_000, b"y"]))
    assert response.json() == {"name": "né 1", "query": "a=b+c", "size": 100_001, "key": "secret"}
    assert response.url.host == "testserver"
    assert client.head("/echo/a").content == b""


def test_redirects_and_cookies_work_as_in_httpx(sim, create):
    client = sim.serve_web(create(), instances=2).client()
    assert client.post("/login").headers["Location"] == "/me"
    assert client.post("/login", follow_redirects=True).json() == {"user": "ann", "theme": "dark"}


def test_a_form_can_have_an_upload(sim):
    client = sim.serve_web(create_flask()).client()
    response = client.post("/upload", data={"title": "cat"}, files={"photo": bytes(600_000)})
    assert response.json() == ["cat", 600_000]


def test_a_streamed_response_arrives_as_it_is_produced(sim, create):
    client = sim.serve_web(create()).client()
    began = sim.now
    with client.stream("GET", "/ticks", params={"limit": 3, "pause_s": 5}) as response:
        assert [(line, round(sim.now - began)) for line in response.iter_lines()] == [("0", 0), ("1", 5), ("2", 10)]


def test_an_endless_stream_ends_when_the_client_disconnects(sim, create):
    with sim.serve_web(create()).client().stream("GET", "/ticks") as response:
        assert next(line for line in response.iter_lines() if line == "200")
    sim.run(1)
    assert not sim.timeline.running


def test_a_request_includes_its_background_task(sim, create):
    events = []
    sim.serve_web(create(events)).client().post("/later")
    assert events[-1] == "done"


@pytest.mark.parametrize("path", ["/sleep", "/async-sleep"])
def test_one_process_handles_requests_at_once(sim, create, path):
    async def send_three():
        async with sim.serve_web(create()).async_client() as client:
            began = sim.now
            responses = await asyncio.gather(*(client.get(path) for _ in range(3)))
            return [response.status_code for response in responses], round(sim.now - began)

    assert sim.complete(send_three()) == ([200] * 3, 10)


def test_an_async_handler_that_blocks_holds_up_its_process(sim):
    client = sim.serve_web(create_fastapi()).async_client()

    async def send_two():
        await asyncio.gather(client.get("/blocking-sleep"), client.get("/blocking-sleep"))

    sim.complete(send_two())
    assert 20 < sim.now < 21


def test_a_blocking_client_works_in_the_threads_of_an_async_test(sim, create):
    client = sim.serve_web(create()).client()

    async def send_two():
        await asyncio.gather(*(asyncio.to_thread(client.get, "/sleep") for _ in range(2)))

    sim.complete(send_two())
    assert 10 < sim.now < 11


def test_an_exception_reaches_the_test_unless_it_declines(sim, create):
    web = sim.serve_web(create())
    with pytest.raises(KeyError, match="price"):
        web.client().get("/broken")
    assert web.client(raise_server_exceptions=False).get("/broken").status_code == 500


@pytest.mark.parametrize("error", [asyncio.CancelledError, SystemExit])
def test_a_handler_that_is_cancelled_or_exits_leaves_its_process_running(sim, error):
    async def app(scope, receive, send):
        if scope["type"] == "http":
            raise error

    client = sim.serve_web(app).client(raise_server_exceptions=False)
    assert [client.get("/").status_code for _ in range(2)] == [500, 500]


def test_a_timeout_applies_only_if_the_test_sets_one(sim, create):
    client = sim.serve_web(create()).client()
    assert client.get("/sleep").status_code == 200
    with pytest.raises(httpx.ReadTimeout, match="GET /sleep"):
        client.get("/sleep", timeout=3)


def test_requests_go_to_the_live_processes_in_turn(sim, create):
    client = sim.serve_web(create(), instances=3).client()
    assert hosts_of(client, 4) == ["web[0]", "web[1]", "web[2]", "web[0]"]
    sim.crash("web[1]")
    assert hosts_of(client, 3) == ["web[2]", "web[0]", "web[2]"]
    sim.restart("web[1]")
    sim.scale("web", 4)
    sim.run(2)
    assert hosts_of(client, 4) == ["web[3]", "web[0]", "web[1]", "web[2]"]


def test_a_killed_request_raises_and_is_not_sent_again(sim, create):
    client = sim.serve_web(create(), instances=2).client()
    sim.at(5, lambda: sim.crash("web[0]"))
    with pytest.raises(httpx.ReadError, match=r"web\[0\] was killed before it finished GET /sleep"):
        client.get("/sleep")
    sim.run(60)
    assert sim.count("handling") == 1


def test_a_request_fails_while_no_process_is_running(sim, create):
    client = sim.serve_web(create()).client()
    sim.when("handling", sim.crash)
    with pytest.raises(httpx.ReadError):
        client.get("/me")
    with pytest.raises(httpx.ConnectError, match="no process of web is running"):
        client.get("/me")
    sim.restart("web[0]")
    assert client.get("/me").status_code == 200


@pytest.mark.parametrize(
    "inject",
    [
        lambda sim: sim.freeze("web[0]", 7),
        lambda sim: sim.cut("client <-> web[0]", 7),
        lambda sim: sim.inject("slow", link="client -> web[0]", by=7, seconds=1),
    ],
    ids=["freeze", "cut", "slow"],
)
def test_a_scripted_fault_holds_a_request_up(sim, inject):
    client = sim.serve_web(create_flask()).client()
    inject(sim)
    sim.run(0.001)
    assert client.get("/me").status_code == 200
    assert 7 <= sim.now < 8


def test_a_bad_network_neither_repeats_a_request_nor_garbles_its_response(sim):
    client = sim.serve_web(create_flask()).client()
    sim.link("* <-> *", Link(loss=0.3, twice=0.5, shuffle=0.5))
    for _ in range(5):
        assert client.get("/ticks", params={"limit": 30}).text.split() == list(map(str, range(30)))
    assert sim.count("handling") == 5


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("realistic", [False, True])
def test_a_wsgi_thread_keeps_its_context_variables_until_its_process_ends(seed, realistic):
    zone = contextvars.ContextVar("zone", default="UTC")

    def app(environ, start_response):
        start_response("200 OK", [])
        zone.set(environ["QUERY_STRING"] or zone.get())
        return [zone.get().encode()]

    with Simulation(seed=seed) as sim:
        client = sim.serve_web(app, instances=2, realistic=realistic).client()
        assert [client.get(path).text for path in ("/?Tokyo", "/", "/", "/")] == ["Tokyo", "UTC"] * 2
        sim.restart("web[0]")
        sim.run(1)
        assert client.get("/").text == zone.get() == "UTC"


def test_asgi_requests_share_neither_their_state_nor_their_context_variables(sim):
    zone = contextvars.ContextVar("zone", default="UTC")
    app = create_fastapi()

    @app.get("/whoami")
    async def whoami(request: Request, name: str = ""):
        if name:
            request.state.user = name
            zone.set("Tokyo")
        return [getattr(request.state, "user", "guest"), zone.get(), request.state.host]

    client = sim.serve_web(app).client()
    assert client.get("/whoami?name=ann").json() == ["ann", "Tokyo", "web[0]"]
    assert client.get("/whoami").json() == ["guest", "UTC", "web[0]"]


def test_each_process_has_its_own_lifespan_and_state(sim, monkeypatch):
    monkeypatch.setattr("tests.testing.web.applications.visits", [])  # only `explore` resets a module's variables
    events = []
    app = create_fastapi(events)
    client = sim.serve_web(app, instances=2).client()
    assert events == ["web[0] starts", "web[1] starts"]
    assert [client.post("/visits").json()[0] for _ in range(3)] == [1, 1, 2]
    sim.restart("web[1]")
    sim.run(1)
    assert [client.post("/visits").json()[0] for _ in range(2)] == [1, 3]
    assert not hasattr(app.state, "count")


def test_a_drained_process_finishes_its_request_and_then_its_lifespan(sim):
    events = []
    web = sim.serve_web(create_fastapi(events))
    sim.at(2, lambda: sim.drain("web[0]"))
    assert web.client().get("/sleep").status_code == 200
    sim.run(1)
    assert events[-1] == "web[0] stops" and not web.instances[0].is_up


def test_an_upgrade_replaces_the_application(sim):
    client = sim.serve_web(create_flask(), instances=2).client()
    sim.upgrade("web", create_fastapi()).wait()
    assert [client.get("/docs").status_code for _ in range(2)] == [200, 200]


def test_an_override_applies_to_running_processes(sim):
    client = sim.serve_web(create_fastapi()).client()
    client.app.dependency_overrides[current_user] = lambda: "ann"
    assert client.get("/user").json() == ["ann"]


def test_a_starlette_application_gets_the_state_that_the_test_sets(sim):
    app = Starlette(routes=[Route("/", lambda request: JSONResponse(request.app.state.colour))])
    client = sim.serve_web(app, name="paint").client()
    for colour in ("red", "blue"):
        app.state.colour = colour
        assert client.get("/").json() == colour


def test_a_failed_lifespan_names_its_cause():
    @asynccontextmanager
    async def lifespan(app):
        raise KeyError("DATABASE_URL")
        yield

    with warnings.catch_warnings(action="error", category=WeakTestWarning), Simulation() as sim:
        with pytest.raises(StartFailed, match="lifespan failed: KeyError: 'DATABASE_URL'"):
            sim.serve_web(FastAPI(lifespan=lifespan), instances=2).client()
    with pytest.warns(WeakTestWarning, match=r"web\[0\] failed to start"), Simulation() as sim:
        sim.serve_web(FastAPI(lifespan=lifespan))
        sim.run(1)


def test_runs_with_one_seed_are_identical(create):
    def trace(seed):
        with Simulation(seed=seed) as sim:
            client = sim.serve_web(create(), instances=2).client()
            client.post("/login", follow_redirects=True)
            return sim.trace_hash

    assert trace(1) == trace(1) != trace(2)


def test_websockets_are_refused_by_name(sim):
    client = sim.serve_web(create_flask()).client()
    with pytest.raises(BadRequest, match="WebSockets"):
        client.websocket_connect("/chat")
    with pytest.raises(BadRequest, match="WebSockets"):
        client.get("/chat", headers={"Upgrade": "websocket"})


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ({"app": "shop:app"}, "needs an ASGI or WSGI application"),
        ({"app": create_flask}, "if that is a factory"),
        ({"instances": 0}, "at least 1"),
        ({"name": "taken"}, "already is a server named 'taken'"),
        ({"name": "a[0]"}, r"a\[0\]"),
    ],
)
def test_wrong_arguments_are_refused(sim, arguments, text):
    sim.serve_web(create_flask(), name="taken")
    with pytest.raises(BadRequest, match=text):
        sim.serve_web(**{"app": create_flask(), **arguments})


def test_real_threads_and_event_loops_are_refused_with_advice(sim):
    web = sim.serve_web(create_flask())
    with ThreadPoolExecutor() as pool, pytest.raises(HarnessError, match="asyncio.gather"):
        pool.submit(web.client().get, "/me").result()
    with pytest.raises(HarnessError, match="@explore"):
        asyncio.run(web.async_client().get("/me"))


def test_an_application_inside_sentrys_middleware_has_a_lifespan_and_state_in_each_process(sim, monkeypatch):
    monkeypatch.setattr("tests.testing.web.applications.visits", [])
    client = sim.serve_web(SentryAsgiMiddleware(create_fastapi()), instances=2).client()
    assert [client.post("/visits").json()[0] for _ in range(3)] == [1, 1, 2]


def test_tasks_that_an_async_view_leaves_running_are_cancelled_together(sim):
    async def clean_up_slowly():
        try:
            await asyncio.sleep(9)
        finally:
            await asyncio.sleep(2)

    async def view():
        return [asyncio.create_task(clean_up_slowly()), asyncio.create_task(asyncio.sleep(1))]

    app = create_flask()
    app.get("/leave")(lambda: [task.cancelled() for task in app.ensure_sync(view)()])
    assert sim.serve_web(app).client().get("/leave").json() == [True, True]
