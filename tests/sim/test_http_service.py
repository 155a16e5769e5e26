"""Unchanged HTTP clients reach simulated WSGI and ASGI applications, and meet faults as on a real network."""

from __future__ import annotations

import asyncio
import gc
import json
import os
import socket
import time
import urllib.error
import urllib.request
from contextlib import asynccontextmanager

import aiohttp
import flask
import httpx
import pytest
import requests
from starlette.applications import Starlette
from starlette.responses import JSONResponse, StreamingResponse
from starlette.routing import Route

from palm import RegisteredServer
from palm.errors import BadRequest, HandlerFailed
from palm.sim.kernel import NANOSECONDS
from palm.sim.user_code.effects import Delay, Kill, LoseReply, Refuse
from palm.testing import Simulation
from tests.sim.observing import observe

CLIENTS = ["by_httpx", "by_async_httpx", "by_requests", "by_urllib", "by_aiohttp"]
TIMEOUTS = (httpx.TimeoutException, requests.Timeout, TimeoutError)
REFUSALS = (httpx.ConnectError, requests.ConnectionError, urllib.error.URLError, aiohttp.ClientOSError)


class Shop(RegisteredServer):
    """Posts an order to a URL with each library, with a timeout of 2 s."""

    def by_httpx(self, url: str) -> str:
        return self._told(lambda: httpx.post(url, json={"order": 1}, timeout=2).text)

    def by_requests(self, url: str) -> str:
        return self._told(lambda: requests.post(url, json={"order": 1}, timeout=2).text)

    def by_urllib(self, url: str) -> str:
        request = urllib.request.Request(url, b'{"order": 1}', {"Content-Type": "application/json"})
        return self._told(lambda: urllib.request.urlopen(request, timeout=2).read().decode())

    async def by_async_httpx(self, url: str) -> str:
        try:
            async with httpx.AsyncClient(timeout=2) as client:
                return (await client.post(url, json={"order": 1})).text
        except Exception as error:
            return self._kind(error)

    async def by_aiohttp(self, url: str) -> str:
        try:
            async with aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=2)) as session:
                async with session.post(url, json={"order": 1}) as response:
                    return await response.text()
        except Exception as error:
            return self._kind(error)

    async def blocking_in_async(self, url: str) -> str:
        return self.by_requests(url)

    def lines(self, url: str) -> str:
        with httpx.stream("GET", url) as response:
            began = time.monotonic()
            return " ".join(f"{line}@{time.monotonic() - began:.0f}" for line in response.iter_lines())

    def _told(self, request):
        try:
            return request()
        except Exception as error:
            return self._kind(error)

    def _kind(self, error):
        if isinstance(error, TIMEOUTS + REFUSALS):
            return "timeout" if isinstance(error, TIMEOUTS) else "refused"
        raise error


def wsgi_bank(orders: list) -> flask.Flask:
    app = flask.Flask(__name__)

    @app.post("/orders")
    def order():
        time.sleep(float(flask.request.args.get("sleep", 0)))
        orders.append(flask.request.json)
        return {"count": len(orders)}

    return app


def asgi_bank(orders: list) -> Starlette:
    @asynccontextmanager
    async def lifespan(app):
        yield {"orders": orders}

    async def order(request):
        body = await request.json()
        await asyncio.sleep(float(request.query_params.get("sleep", 0)))
        request.state.orders.append(body)
        return JSONResponse({"count": len(orders)})

    def slow(request):
        time.sleep(1)
        return JSONResponse("from a thread")

    async def ticks():
        for tick in "abc":
            yield f"{tick}\n"
            await asyncio.sleep(1)

    routes = [Route("/orders", order, methods=["POST"]), Route("/slow", slow, methods=["POST"])]
    return Starlette(routes=[*routes, Route("/ticks", lambda request: StreamingResponse(ticks()))], lifespan=lifespan)


def ask(sim: Simulation, function: str, url: str) -> str:
    return sim.client().call(f"shop.{function}", url, returns=str)


@pytest.fixture
def sim():
    with Simulation(seed=7) as sim:
        sim.serve(Shop, name="shop")
        sim.run(1)
        yield sim


@pytest.mark.parametrize("client", [*CLIENTS, "blocking_in_async"])
@pytest.mark.parametrize(("bank", "url"), [(wsgi_bank, "http://127.0.0.1:8123"), (asgi_bank, "https://bank.test/v1")])
def test_each_client_reaches_each_kind_of_application(sim, client, bank, url) -> None:
    """A slow application makes the client time out in simulated time, and still completes the order."""
    orders = []
    sim.http(url, bank(orders))
    assert json.loads(ask(sim, client, f"{url}/orders")) == {"count": 1}
    began = sim.now
    assert ask(sim, client, f"{url}/orders?sleep=3") == "timeout"
    assert 2 <= sim.now - began < 2.5 and len(orders) == 1
    sim.run(2)
    assert orders == [{"order": 1}] * 2


@pytest.mark.parametrize("client", CLIENTS)
@pytest.mark.parametrize(
    ("fault", "seen", "executed"),
    [(Refuse(), "refused", 0), (LoseReply(), "timeout", 1), (Delay(3 * NANOSECONDS), "timeout", 1)],
)
def test_a_fault_reaches_the_client_as_its_own_exception(sim, client, fault, seen, executed) -> None:
    """The observer is called once before the request and once after it."""
    orders, phases = [], []

    def observer(effect, phase):
        phases.append((phase, effect.description.replace(": 1", ":1"), effect.source.file))
        return fault if phase == "before" else None

    sim.http("http://bank", wsgi_bank(orders))
    observe(sim, observer, "http")
    assert ask(sim, client, "http://bank/orders") == seen
    sim.run(2)
    assert len(orders) == executed
    assert phases == [(phase, 'POST http://bank/orders {"order":1}', __file__) for phase in ("before", "after")]


@pytest.mark.filterwarnings("error:Unclosed:ResourceWarning")
def test_the_open_session_of_a_killed_process_causes_no_warning_later() -> None:
    with Simulation() as sim:
        sim.http("http://bank", wsgi_bank([]))
        sim.serve(Shop, name="shop")
        sim.at(1, lambda: sim.restart("shop[0]"))
        ask(sim, "by_aiohttp", "http://bank/orders?sleep=1.5")
    with Simulation() as sim:
        gc.collect()


@pytest.mark.parametrize("client", CLIENTS)
def test_a_kill_after_a_request_repeats_it(sim, client) -> None:
    """The message is redelivered to the restarted instance."""
    orders, kills = [], [Kill()]
    sim.http("http://bank", wsgi_bank(orders))
    observe(sim, lambda effect, phase: kills.pop() if kills and phase == "after" else None, "http")
    sim.at(sim.now + 1, lambda: sim.restart("shop[0]"))
    assert json.loads(ask(sim, client, "http://bank/orders")) == {"count": 2}


@pytest.mark.parametrize(
    ("fault", "seen", "executed"),
    [
        (lambda sim: sim.service_down("http://bank", 5), "refused", 0),
        (lambda sim: sim.service_slow("http://bank", 5, by=3), "timeout", 1),
        (lambda sim: sim.lose_replies("http://bank", 5), "timeout", 1),
    ],
)
def test_a_fault_of_a_service_lasts_for_its_duration(sim, fault, seen, executed) -> None:
    sim.http("http://bank", wsgi_bank([]))
    fault(sim)
    assert ask(sim, "by_httpx", "http://bank/orders") == seen
    sim.run(5)
    assert json.loads(ask(sim, "by_httpx", "http://bank/orders")) == {"count": executed + 1}


def test_an_application_may_stream_and_use_threads(sim) -> None:
    sim.http("http://bank", asgi_bank([]))
    assert ask(sim, "lines", "http://bank/ticks") == "a@0 b@1 c@2"
    results = sim.client().map(["http://bank/slow"] * 3, "shop.by_aiohttp", returns=str)
    assert list(results) == ['"from a thread"'] * 3


def test_an_exception_in_the_application_is_a_500(sim, caplog) -> None:
    sim.http("http://bank", lambda environ, start_response: {}["missing"])
    assert ask(sim, "by_requests", "http://bank/") == "KeyError: 'missing'"
    assert "simulated service failed on POST /" in caplog.text


def test_a_proxy_of_this_machine_is_bypassed(sim, monkeypatch) -> None:
    monkeypatch.setenv("http_proxy", "http://proxy.test:3128")
    sim.http("http://bank", wsgi_bank([]))
    assert [json.loads(ask(sim, client, "http://bank/orders"))["count"] for client in CLIENTS] == [1, 2, 3, 4, 5]
    sim.cluster.world.close()
    assert "bank" not in os.environ.get("no_proxy", "")


def test_one_seed_gives_one_run() -> None:
    def run(seed: int) -> tuple[str, float]:
        with Simulation(seed=seed) as sim:
            sim.http("http://bank", asgi_bank([]))
            sim.serve(Shop, name="shop", instances=2)
            for client in CLIENTS:
                list(sim.client().map(["http://bank/orders"] * 3, f"shop.{client}"))
            return sim.trace_hash, sim.now

    assert run(1) == run(1) != run(2)


@pytest.mark.parametrize("client", CLIENTS)
def test_an_unknown_address_is_refused_with_the_call_to_add(client) -> None:
    with Simulation() as sim:
        sim.http("http://bank", wsgi_bank([]))
        sim.serve(Shop, name="shop")
        with pytest.raises(HandlerFailed, match=r'only on bank:80.*sim.http\("https://mail.test", app\)'):
            ask(sim, client, "https://mail.test/send")


def test_another_protocol_is_refused_without_advice_about_http() -> None:
    class Mailer(RegisteredServer):
        def send(self, payload):
            socket.create_connection(("mail.test", 25))

    with Simulation() as sim:
        sim.serve(Mailer, name="mailer")
        with pytest.raises(
            HandlerFailed, match="mail.test:25, and only HTTP, Redis, PostgreSQL, S3 and SMTP can be simulated"
        ):
            sim.client().call("mailer.send", b"")


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda sim: sim.http("bank:80", print), "not a URL of the form http://HOST"),
        (lambda sim: sim.http("http://bank:port", print), "not a URL"),
        (lambda sim: sim.http("http://shop", "app"), "must be a WSGI or ASGI application, not str"),
        (lambda sim: sim.http("http://bank/", wsgi_bank([])), "already serves http://bank"),
        (lambda sim: sim.redis("redis://bank:80"), "http service already listens on bank:80"),
        (lambda sim: sim.service_down("http://other", 1), "the services are: bank:80"),
        (lambda sim: sim.lose_replies("http://bank", -1), "a time such as"),
    ],
)
def test_a_wrong_declaration_names_the_cause(sim, call, message) -> None:
    sim.http("http://bank", wsgi_bank([]))
    with pytest.raises(BadRequest, match=message):
        call(sim)
