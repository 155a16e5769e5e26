"""`serve_web(realistic=True)`: the rest of a handler after its response, and requests on other processes."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import re
import sqlite3
import time

import flask
import httpx
import pytest
from fastapi import BackgroundTasks, Depends, FastAPI, HTTPException
from fastapi.responses import JSONResponse
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.testing import Simulation, explore
from palm.testing.explorer.replay_token import plan_of
from tests.support.users_project import ROOT, command
from tests.testing.web.applications import bank, charge, create_fastapi, create_flask

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")


def with_each(*faults):
    return explore(faults=faults, pairs=False, budget_s=60)


def report_of(test, kind=AssertionError):
    with pytest.raises(kind) as raised:
        test()
    return "\n".join(raised.value.__notes__)


def asgi_with(later, status=201):
    """Return an application that responds, and then calls `later`."""
    app = FastAPI()

    @app.post("/orders", status_code=status)
    async def order(tasks: BackgroundTasks):
        tasks.add_task(later)

    return app


def wsgi_with(later, status=201):
    app = flask.Flask(__name__)

    @app.post("/orders")
    def order():
        response = flask.Response(status=status)
        response.call_on_close(later)
        return response

    return app


@pytest.fixture(params=[asgi_with, wsgi_with])
def app_with(request):
    return request.param


def fail_later():
    time.sleep(5)
    raise KeyError("address")


# -- the rest of a handler --------------------------------------------------------------------------------------------


@pytest.mark.parametrize("status", [201, 503])
def test_the_client_does_not_wait_for_the_rest_of_the_handler(sim, app_with, status):
    done = []
    client = sim.serve_web(app_with(lambda: (time.sleep(5), done.append(1)), status), realistic=True).client()
    assert [client.post("/orders").status_code for _ in range(2)] == [status, status]
    assert sim.now < 1 and not done
    sim.run(5.1)
    assert done == [1, 1]


def test_a_complete_response_stays_complete_if_its_process_is_killed(sim, app_with):
    client = sim.serve_web(app_with(lambda: time.sleep(5)), realistic=True).client()
    with client.stream("POST", "/orders") as response:
        sim.run(1)
        sim.crash("web[0]")
        sim.run(1)
        response.read()
    assert response.status_code == 201


def test_an_asgi_applications_headers_arrive_before_its_body(sim):
    async def app(scope, receive, send):
        if scope["type"] == "http":
            await send({"type": "http.response.start", "status": 200})
            await asyncio.sleep(5)
            await send({"type": "http.response.body", "body": b"late"})

    with sim.serve_web(app, realistic=True).client().stream("GET", "/") as response:
        assert sim.now < 1
        assert response.read() == b"late"


@pytest.mark.parametrize("create", [create_fastapi, create_flask])
def test_an_exception_before_the_response_still_comes_from_the_request(sim, create):
    web = sim.serve_web(create(), realistic=True)
    with pytest.raises(KeyError, match="price"):
        web.client().get("/broken")
    assert web.client(raise_server_exceptions=False).get("/broken").status_code == 500


@pytest.mark.parametrize("raises", [True, False])
@pytest.mark.parametrize(
    ("headers", "body", "reason"),
    [
        ([("Content-Length", "9")], ["rope"], "has 4 bytes, but its Content-Length is 9"),
        ([("Content-Length", "0")], ["rope"], "longer than its Content-Length of 0"),
        ([("Content-Length", "many")], ["rope"], "invalid status or header"),
        ([("X-Name", "ann\nbo")], [], "invalid status or header"),
        ([], ["tar", None], "TypeError"),
    ],
)
def test_a_response_that_cannot_be_delivered_is_an_httpx_error_with_its_reason(sim, raises, headers, body, reason):
    def app(environ, start_response):
        start_response("200 OK", [("Set-Cookie", " user=ann"), *headers])
        return map(str.encode, body)

    with pytest.raises(httpx.RemoteProtocolError, match=reason):
        sim.serve_web(app, realistic=True).client(raise_server_exceptions=raises).get("/")


@pytest.mark.parametrize(("fault", "is_excused"), [("refuse", True), ("delay", False)])
def test_explore_accepts_a_broken_stream_only_if_a_fault_explains_it(fault, is_excused):
    def app(environ, start_response):
        start_response("200 OK", [])
        yield b"status: "
        yield b"%d" % charge()

    @with_each(fault)
    def test(sim):
        sim.http("http://bank", bank)
        assert sim.serve_web(app, realistic=True).client().get("/").text == "status: 201"

    with contextlib.nullcontext() if is_excused else pytest.raises(httpx.RemoteProtocolError):
        test()


def test_an_exception_after_the_response_is_raised_when_the_simulation_ends(app_with):
    with pytest.raises(KeyError, match="address") as raised, Simulation() as sim:
        status = sim.serve_web(app_with(fail_later), realistic=True).client().post("/orders").status_code
    assert status == 201
    assert raised.value.__notes__ == ["POST /orders raised this after its response, which had status 201."]


@pytest.mark.parametrize("status", [204, 304])
def test_an_asgi_application_may_not_send_a_body_with_a_status_that_has_none(status):
    with pytest.raises(RuntimeError, match=f"status {status} cannot have a body"), Simulation() as sim:
        client = sim.serve_web(JSONResponse(None, status), realistic=True).client()
        assert client.get("/").status_code == status


def test_a_client_can_decline_an_exception_after_the_response(sim, app_with):
    client = sim.serve_web(app_with(fail_later), realistic=True).client(raise_server_exceptions=False)
    assert client.post("/orders").status_code == 201


def test_an_exception_after_the_response_fails_the_test_and_not_its_teardown(tmp_path):
    (tmp_path / "test_shop.py").write_text(
        "def app(environ, start_response):\n"
        "    start_response('200 OK', [('Content-Length', '2')])\n"
        "    yield b'ok'\n"
        "    raise KeyError('address')\n"
        "def test_order(sim):\n"
        "    assert sim.serve_web(app, realistic=True).client().get('/').text == 'ok'\n"
    )
    output = command(tmp_path, "pytest -q").stdout
    assert re.search(r"^1 failed in", output, re.MULTILINE) and "KeyError: 'address'" in output


def test_only_a_scripted_fault_outside_the_web_processes_explains_a_late_exception(app_with):
    def run(inject):
        with Simulation() as sim:
            sim.http("http://bank", bank)
            client = sim.serve_web(app_with(lambda: charge() and fail_later()), instances=2, realistic=True).client()
            inject(sim)
            client.post("/orders")

    run(lambda sim: sim.service_down("http://bank", 10))
    for inject in (lambda sim: sim.crash("web[1]"), lambda sim: (sim.service_down("http://bank", 1), sim.run(2))):
        with pytest.raises(KeyError):
            run(inject)


def test_a_fault_explains_a_late_exception_but_a_delay_does_not(app_with):
    def test(sim):
        sim.http("http://bank", bank)
        assert sim.serve_web(app_with(charge), realistic=True).client().post("/orders").status_code == 201

    with_each("refuse", "lose-reply", "slow")(test)()
    assert "raised this after its response" in report_of(with_each("delay")(test), httpx.ReadTimeout)


@pytest.mark.parametrize("create", [create_fastapi, create_flask])
@pytest.mark.parametrize("path", ["/charge", "/careful-charge"])
@with_each("kill", "refuse", "lose-reply")
def test_a_failed_response_that_a_fault_explains_is_accepted(sim, create, path):
    sim.http("http://bank", bank)
    assert sim.serve_web(create(), realistic=True).client().post(path).json() == [201]


def create_shop(file, scope):
    shop = FastAPI()
    with contextlib.closing(sqlite3.connect(file)) as db:
        db.execute("CREATE TABLE items (name)")

    def get_db():
        with contextlib.closing(sqlite3.connect(file, check_same_thread=False)) as db:
            yield db
            db.commit()

    database = Depends(get_db, scope=scope)

    @shop.post("/items")
    def add(db=database):
        db.execute("INSERT INTO items VALUES ('rope')")

    @shop.get("/items")
    def read(db=database):
        if not db.execute("SELECT * FROM items").fetchall():
            raise HTTPException(404)

    @shop.get("/about")
    async def about():
        pass

    return shop


@pytest.mark.parametrize("other_requests", [0, 3])
def test_a_commit_after_the_response_is_found(other_requests):
    def test(sim, scope):
        client = sim.serve_web(create_shop(sim.folder / "db", scope), realistic=True).client()
        client.post("/items")
        for _ in range(other_requests):
            client.get("/about")
        assert client.get("/items").status_code == 200

    report = report_of(lambda: with_each("delay")(test)(scope="request"))
    assert not other_requests or "after it had sent its response to `POST /items`" in report
    explore(faults=["delay", "kill"], budget_s=0.3)(test)(scope="function")


def test_a_kill_can_still_lose_the_response_to_finished_work(app_with):
    outcomes = set()

    @with_each("kill")
    def test(sim):
        with contextlib.suppress(httpx.ReadError):
            sim.serve_web(app_with(list), realistic=True).client().post("/orders")
            outcomes.add("answered")
            return
        outcomes.add(sim.timeline.executions[0].steps[-1].description.partition(" ")[0])

    test()
    assert outcomes == {"starts", "responds", "answered"}


def store_order(sim):
    return lambda: (sim.folder / "order").write_text("rope")


def test_a_kill_loses_the_work_of_a_background_task(app_with):
    @with_each("kill")
    def test(sim):
        sim.serve_web(app_with(store_order(sim)), realistic=True).client().post("/orders")
        sim.run(1)
        assert (sim.folder / "order").exists()

    assert "was killed after it had sent its response to `POST /orders`" in report_of(test)


@with_each("pause", "delay")
def test_a_test_may_wait_for_a_background_task(sim, app_with):
    client = sim.serve_web(app_with(store_order(sim)), realistic=True).client()
    client.post("/orders")
    sim.run(0.01)
    assert (sim.folder / "order").read_text() == "rope"
    client.post("/orders")


@with_each("pause", "delay")
async def test_an_async_test_may_sleep_for_a_background_task(sim, app_with):
    await sim.serve_web(app_with(store_order(sim)), realistic=True).async_client().post("/orders")
    await asyncio.sleep(1)
    assert (sim.folder / "order").read_text() == "rope"


# -- other processes --------------------------------------------------------------------------------------------------


def create_prices(file, *, has_cache=True):
    cache = {}

    def prices(environ, start_response):
        start_response("200 OK", [])
        if environ["PATH_INFO"] != "/price":
            return []
        if environ["REQUEST_METHOD"] == "PUT":
            file.write_bytes(environ["wsgi.input"].read())
            cache.clear()
        elif not cache or not has_cache:
            cache["price"] = file.read_bytes()
        return list(cache.values())

    file.write_text("1")
    return prices


@pytest.mark.parametrize(("instances", "before", "after"), list(itertools.product([2, 3], range(3), range(3))))
def test_a_stale_cache_is_found_whatever_else_the_test_requests(instances, before, after):
    @with_each()
    def test(sim):
        client = sim.serve_web(create_prices(sim.folder / "price"), instances=instances, realistic=True).client()
        client.get("/price")
        for path in ["/about"] * before + ["/price"] + ["/about"] * after:
            client.put(path, content="2")
        assert client.get("/price").text == "2"

    assert "responds 200 1" in report_of(test).rpartition("PUT /price")[2]


def change_price(sim, **options):
    client = sim.serve_web(create_prices(sim.folder / "price", **options), instances=2, realistic=True).client()
    client.get("/price")
    client.get("/about")
    client.put("/price", content="2")
    assert client.get("/price").text == "2"


def test_another_process_is_tried_first_and_is_reported_and_replayed(monkeypatch):
    test = explore(budget_s=0.001)(lambda sim: change_price(sim))
    report = report_of(test)
    assert "`GET /price` went to another process, `web[1]` instead of `web[0]`" in report
    token = re.search(r"PALM_REPLAY=(\S+)", report)[1]
    assert str(plan_of(token)) == "0/reroute-before:request:1:skip1"
    monkeypatch.setenv("PALM_REPLAY", token)
    assert report_of(test) == report


def test_hypothesis_examples_together_try_each_request_on_another_process():
    moved = set()

    @settings(max_examples=3)
    @given(page=st.integers())
    @explore(budget_s=1e-6)
    def test(sim, page):
        client = sim.serve_web(create_flask(), instances=2, realistic=True).client()
        hosts = [client.get("/me", params={"page": page}).headers["X-Host"] for _ in range(5)]
        moved.update(number for number, host in enumerate(hosts) if host != f"web[{number % 2}]")

    test()
    assert moved == set(range(5))


def test_the_coverage_counts_the_requests_on_other_processes(capsys):
    with_each()(lambda sim: change_price(sim, has_cache=False))()
    assert "sent a request to another process in 4 of 4 ways" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("realistic", "expected"), [(False, {"0101"}), (True, {"0101", "1101", "0001", "0111", "0100"})]
)
def test_only_one_request_leaves_its_turn(realistic, expected):
    seen = set()

    @with_each()
    def test(sim):
        client = sim.serve_web(create_flask(), instances=2, realistic=realistic).client()
        seen.add("".join(client.get("/me").headers["X-Host"][4] for _ in range(4)))

    test()
    assert seen == expected


def test_another_process_does_not_excuse_a_timeout():
    def create():
        visits = []

        def app(environ, start_response):
            time.sleep(5 * len(visits))
            visits.append(1)
            return bank(environ, start_response)

        return app

    @with_each()
    def test(sim):
        client = sim.serve_web(create(), instances=2, realistic=True).client(timeout=1)
        for _ in range(2):
            client.get("/")

    assert "went to another process" in report_of(test, httpx.ReadTimeout)


def test_a_race_that_needs_one_process_and_a_delay_is_found():
    def create():
        app, current = FastAPI(), {}

        @app.get("/greeting")
        async def greet(name: str):
            await asyncio.sleep(0.1 * (name == "bo"))
            current["name"] = name
            await asyncio.sleep(0.001)
            return current["name"]

        return app

    @with_each("delay")
    async def test(sim):
        async with sim.serve_web(create(), instances=2, realistic=True).async_client() as web:
            responses = await asyncio.gather(web.get("/greeting?name=ann"), web.get("/greeting?name=bo"))
        assert [response.json() for response in responses] == ["ann", "bo"]

    assert re.search(r"PALM_REPLAY=0/reroute-\S+/delay-", report_of(test))


# -- files ------------------------------------------------------------------------------------------------------------


def exporter(folder, *, is_atomic=False):
    """Return an application that writes a file and sends it."""
    app, export = flask.Flask(__name__), folder / "export.txt"

    @app.get("/<name>")
    def download(name):
        draft = folder / name if is_atomic else export
        draft.write_text("rows")
        if is_atomic:
            draft.replace(export)
        return export.read_text()

    return app


@pytest.mark.parametrize("is_atomic", [False, True])
def test_a_file_that_is_rewritten_in_place_can_be_empty_when_it_is_read_back(is_atomic):
    @with_each("delay")
    async def test(sim):
        app = exporter(sim.folder, is_atomic=is_atomic)
        async with sim.serve_web(app, instances=2, realistic=True).async_client() as web:
            responses = await asyncio.gather(web.get("/ann"), web.get("/bo"))
        assert [response.text for response in responses] == ["rows", "rows"]

    if is_atomic:
        test()
    else:
        assert "read export.txt" in report_of(test)


@pytest.mark.parametrize("realistic", [True, False])
def test_a_read_is_a_step_only_with_the_option_and_if_the_run_has_changed_the_file(sim, realistic):
    app = exporter(sim.folder)
    app.after_request(lambda response: (ROOT / "README.md").read_bytes() and response)
    assert sim.serve_web(app, realistic=realistic).client().get("/ann").text == "rows"
    reads = [step.description for step in sim.timeline.steps if step.kind == "file" and not step.writes]
    assert reads == ["read export.txt"] * realistic


# -- the order of the search ------------------------------------------------------------------------------------------


def faults_in_order(*, realistic, survives_kills):
    faults = []

    def create(folder):
        def app(environ, start_response):
            (folder / "order").touch()
            return bank(environ, start_response)

        return app

    async def post(web, after_s):
        await asyncio.sleep(after_s)
        await web.post("/orders")

    @with_each("kill", "delay")
    async def test(sim):
        try:
            async with sim.serve_web(create(sim.folder), realistic=realistic).async_client() as web:
                await web.post("/login")
                await asyncio.gather(post(web, 0), post(web, 0.05), return_exceptions=survives_kills)
        finally:
            faults.extend(step.description for step in sim.timeline.steps if step.is_fault)

    test()
    return " ".join(faults)


def test_delays_come_first_only_if_kills_end_a_realistic_test_with_concurrent_requests():
    delays_first = re.compile(r"kill( delay)+( kill)+")
    assert delays_first.fullmatch(faults_in_order(realistic=True, survives_kills=False))
    assert not delays_first.fullmatch(faults_in_order(realistic=True, survives_kills=True))
    assert not delays_first.fullmatch(faults_in_order(realistic=False, survives_kills=False))
