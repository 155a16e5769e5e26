"""An application's own `Client` and `AsyncClient` are simulated inside a web process, and real elsewhere."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager

import flask
import httpx
import pytest
from fastapi import FastAPI, HTTPException

from palm import AsyncClient, Client, RegisteredServer
from palm.errors import PalmError, WaitTimeout
from palm.sim.portal import SimWorld
from palm.testing import explore

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")


class Shop(RegisteredServer):
    def price(self, order: dict) -> int:
        return 7

    def caller(self, payload: str) -> list:
        return [self.message.caller, self.message.headers]

    async def slow(self, payload: str) -> None:
        await asyncio.sleep(60)

    def charge(self, payload: str) -> int:
        return httpx.post("http://bank/charges").status_code


@asynccontextmanager
async def lifespan(app):
    app.state.client = AsyncClient()
    yield
    await app.state.client.aclose()


api = FastAPI(lifespan=lifespan)


@api.post("/price")
async def price(order: dict) -> int:
    return await api.state.client.call("shop.price", order, returns=int, timeout=2)


@api.post("/tasks")
async def enqueue() -> str:
    return (await api.state.client.enqueue("shop.price", {})).id


@api.post("/charge")
async def charge() -> int:
    try:
        return await api.state.client.call("shop.charge", "", returns=int)
    except PalmError as error:
        raise HTTPException(502) from error


def add_tenant(call):
    call.headers["tenant"] = "acme"


# Its registry has a name that cannot be resolved, so a real connection would fail.
on_import = Client("registry.invalid:1", namespace="shop", name="site", timeout=3, middleware=[add_tenant])
site = flask.Flask(__name__)
site.testing = True


@site.get("/<function>")
def call(function):
    return on_import.call(f"shop.{function}", "", returns=list)


@site.post("/tasks")
def run_task():
    return [on_import.enqueue("shop.price", {}).result(timeout=60, returns=int)]


@site.post("/prices")
def prices():
    with Client("registry.invalid:1") as client:
        return list(client.map([{}, {}], "shop.price", returns=int))


def bank(environ, start_response):
    start_response("201 Created", [])
    return []


def test_a_client_from_an_import_is_simulated_with_its_options(sim):
    sim.serve(Shop)
    web = sim.serve_web(site, instances=2).client()
    assert [web.get("/caller").json() for _ in range(2)] == [["site", {"tenant": "acme"}]] * 2
    with pytest.raises(WaitTimeout, match="3 s"):
        web.get("/slow")
    assert web.post("/tasks").json() == [7]
    assert web.post("/prices").json() == [7, 7]
    assert not isinstance(on_import._core.world, SimWorld) and not on_import._core.is_connected


def test_a_restarted_process_gets_a_new_client_that_its_lifespan_closes(sim):
    sim.serve(Shop)
    web = sim.serve_web(api).client()
    for stop in (sim.crash, sim.drain):
        assert web.post("/price", json={}).json() == 7
        stop("web[0]")
        sim.run(1)
        assert not sim.instance("web[0]").is_up
        sim.restart("web[0]")


@explore(budget_s=1)
def test_calls_and_tasks_give_no_false_error(sim):
    sim.serve(Shop, instances=2)
    web = sim.serve_web(api).client()
    assert web.post("/price", json={}).json() == 7
    assert sim.client().task(web.post("/tasks").json()).result(timeout=60, returns=int) == 7


def test_a_5xx_is_excused_if_the_failure_of_the_called_function_is():
    errors = []

    @explore(faults=["refuse"], pairs=False, budget_s=0.3)
    def test(sim):
        sim.http("http://bank", bank)
        sim.serve(Shop)
        try:
            assert sim.serve_web(api).client().post("/charge").json() == 201
        except httpx.ReadError as error:
            errors.append(str(error))

    test()
    assert len(errors) == 1 and "POST /charge fail with 502" in errors[0]
