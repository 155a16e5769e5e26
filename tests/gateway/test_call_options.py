"""`palm gateway --content-types` and `--timeout`."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from aiohttp import ClientSession

from tests.gateway import typed
from tests.gateway.conftest import Served, gateway
from tests.support.aio import in_loop
from tests.support.cluster import cluster

PATIENT = {"Palm-Timeout": "60"}


@pytest.fixture(scope="module")
def served() -> Iterator[Served]:
    with cluster() as made:
        made.serve_classes(typed.__file__, {"Typed": 1, "Slow": 1})
        yield gateway(made, "--content-types", "--timeout", "0.5")


async def content_type(url: str, payload: bytes = b"{}") -> str:
    async with ClientSession(raise_for_status=True) as http, http.post(url, data=payload, headers=PATIENT) as response:
        if response.content_type == "application/json":
            json.loads(await response.read())
        return response.headers["Content-Type"]


@in_loop
async def test_each_result_has_the_media_type_in_the_openapi_document(served: Served) -> None:
    async with ClientSession() as http, http.get(f"{served.url}/openapi.json") as response:
        paths = (await response.json())["paths"]
    documented, sent = {}, {}
    for path in (path for path in paths if path.startswith("/call/typed.")):
        [documented[path]] = paths[path]["post"]["responses"]["200"]["content"]
        sent[path] = (await content_type(served.url + path)).partition(";")[0]
    assert sent == documented
    assert set(sent.values()) == {"application/json", "text/plain", "application/octet-stream"}


@in_loop
async def test_pipeline_has_the_media_type_of_its_last_stage(served: Served) -> None:
    assert await content_type(f"{served.url}/call/typed.point,typed.text") == "text/plain; charset=utf-8"


@in_loop
async def test_bytes_from_a_method_without_a_hint_are_not_labelled_as_json(served: Served) -> None:
    assert await content_type(f"{served.url}/call/typed.anything", b'{"is_binary": true}') == "application/octet-stream"


@in_loop
async def test_results_are_octet_streams_without_the_option(served: Served) -> None:
    url = gateway(served.cluster).url
    for function in ("point", "text", "vector"):
        assert await content_type(f"{url}/call/typed.{function}") == "application/octet-stream"


@pytest.mark.parametrize("action", ["call", "stream", "job"])
@in_loop
async def test_timeout_applies_to_requests_without_the_header(served: Served, action: str) -> None:
    url = f"{served.url}/{action}/slow.doze"
    async with ClientSession() as http:
        async with http.post(url, data=b"0.7", headers=PATIENT) as response:
            assert response.status == 200
        async with http.post(url, data=b"30") as response:
            assert response.status in (503, 504)  # 503 if the server can tell that it would be late
            assert "0.5 s" in (await response.json())["detail"]
