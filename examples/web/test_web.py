"""Tests the web application and its server together in the simulator: `pytest examples/web`."""

import httpx
import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

import palm.otel
from examples.web.app import app, send_user
from examples.web.inventory import Inventory
from palm.testing import simulate

ANN, BOB = {"X-User": "ann"}, {"X-User": "bob"}


@pytest.fixture
def spans():
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    palm.otel.instrument(provider)
    yield exporter
    palm.otel.uninstrument()


@pytest.fixture
def request_(spans):
    """A function that sends an HTTP request to the application, and returns the response."""
    with simulate(Inventory, name="inventory", seed=1) as sim:
        app.state.client = sim.async_client(name="shop", middleware=[send_user])
        http = httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop")
        yield lambda method, path, headers=None: sim.complete(http.request(method, path, headers=headers))


def test_users_see_only_their_own_orders(request_):
    assert request_("POST", "/orders/rope?count=2", ANN).json() == {"item": "rope", "count": 2}
    assert request_("POST", "/orders/tar", BOB).status_code == 200
    assert request_("GET", "/orders", ANN).json() == [{"item": "rope", "count": 2}]
    assert request_("GET", "/orders").status_code == 403


def test_failed_order_is_rolled_back(request_):
    assert request_("POST", "/orders/tar?count=3", ANN).status_code == 409
    assert request_("GET", "/orders", ANN).json() == []


def test_server_span_continues_the_trace_of_the_application(request_, spans):
    request_("GET", "/orders", ANN)
    server, client = spans.get_finished_spans()
    assert (server.context.trace_id, server.parent.span_id) == (client.context.trace_id, client.context.span_id)
    assert (server.name, server.attributes["palm.caller"]) == ("inventory/orders", "shop")
