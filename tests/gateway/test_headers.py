"""Forwarded headers, middleware and tracing through the gateway, on real processes."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from aiohttp import ClientSession
from aiohttp.test_utils import make_mocked_request
from multidict import CIMultiDict

from palm.errors import BadRequest
from palm.gateway import request_params
from palm.gateway.headers import ForwardedHeaders
from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_grpc import message, stub
from tests.gateway.test_stream import WebSocketClient
from tests.support.aio import in_loop
from tests.support.cluster import Running
from tests.support.forking_cluster import forking_cluster

TRACED = f"{Path(__file__).with_name('traced.py')}:Traced"
TRACE, PARENT = "ab" * 16, "cd" * 8


@pytest.fixture
def traced(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Served, Running]]:
    monkeypatch.setenv("OTEL_TRACES_EXPORTER", "console")
    with forking_cluster() as made:
        server = made.serve(script=TRACED)
        yield gateway(made, "--forward-header", "X-User", "--otel", "--grpc-port", "0"), server


def spans_at_exit(*processes: Running) -> list[Any]:
    for process in processes:
        process.interrupt()
        assert process.wait() == 0, process.output
    return [json.loads(text) for one in processes for text in re.findall(r"^\{$.*?^\}$", one.output, re.M | re.S)]


@in_loop
async def test_chosen_headers_and_the_trace_cross_every_process(traced: tuple[Served, Running]) -> None:
    served, server = traced
    user, ann = {"x-user": "ann", "X-Other": "secret"}, {"X-User": "ann", "caller": "gateway"}
    async with ClientSession() as session:
        context = {"traceparent": f"00-{TRACE}-{PARENT}-01", "baggage": "tenant=acme"}
        async with session.post(f"{served.url}/call/traced.child", headers=user | context) as response:
            assert json.loads(await response.read()) == ann | {"caller": "traced", "baggage": "tenant=acme"}
        async with session.post(f"{served.url}/call/traced.child") as response:
            assert response.status == 403
        repeated = [*user.items(), ("baggage", "a=" + "x" * 20_000), *[("traceparent", context["traceparent"])] * 2]
        async with session.post(f"{served.url}/call/traced.seen", headers=repeated) as response:
            assert json.loads(await response.read()) == ann
        for kind in ("job", "stream"):
            url = f"{served.url}/{kind}/traced.seen"
            async with session.post(url, data=b"1\n", headers=user | {"Accept": "text/plain"}) as response:
                assert json.loads(await response.read()) == ann
        forged = {"header": ["x-user", "root", "X-User", "root", "own", "kept"]}
        async with session.ws_connect(f"{served.url}/stream", headers=user) as socket:
            [(_, result)] = await WebSocketClient(socket).job([b""], "traced.seen", **forged)
            assert json.loads(result) == ann | {"own": "kept"}
    async with stub(served) as client:
        reply: pb.Result = await client.call(message(b"", "traced.seen", **forged), metadata=[("x-user", "ann")])
        assert json.loads(reply.result) == ann | {"own": "kept"}

    spans = spans_at_exit(served.gateway, server)
    children = {span["parent_id"]: span for span in spans if span["context"]["trace_id"] == f"0x{TRACE}"}
    chain, parent = [], f"0x{PARENT}"
    while span := children.pop(parent, None):
        chain.append(f"{span['kind']} {span['name']}")
        parent = span["context"]["span_id"]
    assert sum(span["parent_id"] == f"0x{PARENT}" for span in spans) == 1
    assert not children and chain == [
        "SpanKind.SERVER POST /call/{route}",
        "SpanKind.CLIENT traced/child",
        "SpanKind.SERVER traced/child",
        "SpanKind.CLIENT traced/seen",
        "SpanKind.SERVER traced/seen",
    ]
    assert {span["parent_id"] for span in spans} - {span["context"]["span_id"] for span in spans} == {
        None,
        f"0x{PARENT}",
    }


def test_repeated_headers_are_joined_and_oversized_baggage_is_dropped() -> None:
    received = [("x-user", "ann"), ("X-USER", "root"), ("Baggage", "x" * 5000), ("Cookie", "secret")]
    assert ForwardedHeaders(["X-User"]).select(received) == {"X-User": "ann,root"}
    with pytest.raises(BadRequest, match="not the name of one HTTP header"):
        ForwardedHeaders(["X-User,X-Role"])


VALID = f"00-{TRACE}-{PARENT}-01"
FUTURE = f"cc-{TRACE}-{PARENT}-01-more"


@pytest.mark.parametrize("values", [[VALID], [FUTURE], [VALID, VALID], [FUTURE, FUTURE], [f"{VALID}-more"], []])
def test_only_one_valid_traceparent_continues_the_trace(values: list[str]) -> None:
    received = CIMultiDict([("tracestate", "a=1"), *(("TraceParent", value) for value in values)])
    is_valid = values in ([VALID], [FUTURE])
    expected = {"tracestate": "a=1", "traceparent": values[0]} if is_valid else None
    assert ForwardedHeaders().select(received.items()) == expected
    assert request_params.trace(make_mocked_request("POST", "/", received)).hex() == (TRACE if is_valid else "")
