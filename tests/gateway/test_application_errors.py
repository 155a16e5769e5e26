"""Every protocol of the gateway reports an application error with its status and details, and no path or instance."""

from __future__ import annotations

import json
from collections.abc import Iterator
from http import HTTPStatus
from itertools import islice
from pathlib import Path
from typing import Any

import grpc
import httpx
import jsonschema_rs
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_grpc import Stub, address, message
from tests.support.cluster import cluster

BLOG = Path(__file__).with_name("blog.py")
STATUSES = [status.value for status in HTTPStatus if status // 100 == 4 and status not in (407, 408, 421)]
TOKEN = [("authorization", "Bearer call")]
SCALARS = st.none() | st.booleans() | st.integers(-(2**63), 2**63) | st.text(max_size=10)
JSON = st.recursive(SCALARS, lambda inner: st.lists(inner) | st.dictionaries(st.text(max_size=5), inner), max_leaves=8)


@pytest.fixture(scope="module")
def journal(tmp_path_factory: pytest.TempPathFactory) -> str:
    return f"--journal=sqlite:///{tmp_path_factory.mktemp('journal')}/journal.db"


@pytest.fixture(scope="module")
def served(journal: str, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Served]:
    folder, options = tmp_path_factory.mktemp("tokens"), [journal, "--grpc-port=0"]
    for token in "read", "call", "operator":
        (folder / token).write_text(token)
        options.append(f"--{token}-token-file={folder / token}")
    with cluster() as made:
        for name in "Blog", "Front":
            made.serve(journal, script=f"{BLOG}:{name}")
        yield gateway(made, *options)


@pytest.fixture(scope="module")
def http(served: Served) -> Iterator[httpx.Client]:
    with httpx.Client(base_url=served.url, headers=TOKEN, timeout=60, trust_env=False) as client:
        yield client


@pytest.fixture(scope="module")
def rpc(served: Served) -> Iterator[Stub]:
    with grpc.insecure_channel(address(served)) as channel:
        yield Stub(channel)


def failed_rpc(rpc: Stub, route: str, **arguments: Any) -> tuple[Any, pb.Error]:
    with pytest.raises(grpc.RpcError) as caught:
        rpc.call(message(json.dumps(arguments).encode(), route), metadata=TOKEN)
    return caught.value, pb.Error.FromString(dict(caught.value.trailing_metadata())["palm-error-bin"])


@settings(max_examples=20, deadline=None)
@given(st.sampled_from(STATUSES), JSON)
@example(401, "é" * 8191)
@example(409, False)
def test_all_protocols_carry_the_same_answer(http: httpx.Client, rpc: Stub, status: int, details: Any) -> None:
    request, text = {"status": status, "details": details}, "no such article"
    handler = {"kind": "NoSuchPosting", "text": text, "server": "blog", "function": "get", "attempt": 1}
    problem = {"type": "about:blank", "title": HTTPStatus(status).phrase, "detail": text}
    problem |= {"error": "HandlerFailed", "definite": True} | handler | request
    task = http.post("/enqueue/blog.get", json=request).json()["url"]
    for response in (
        http.post("/call/blog.get", json=request),
        http.post("/stream/blog.get", json=request),
        http.post("/job/blog.get", json=[request], headers={"Accept": "text/plain"}),
        http.get(f"{task}/result?wait=50"),
    ):
        assert (response.status_code, response.json()) == (status, problem)
        assert response.headers["Content-Type"] == "application/problem+json"
        assert "Retry-After" not in response.headers
        assert response.headers.get("WWW-Authenticate") == ('Bearer realm="palm"' if status == 401 else None)
    stored = http.get(task).json()
    assert (stored["state"], stored["error"]) == ("failed", problem)
    assert "blog.py" not in json.dumps(stored)
    assert http.post("/job/blog.get", json=[request]).json() == {"message": 0, "error": problem}
    lines = list(map(json.loads, http.post("/stream/blog.pages", json=request).iter_lines()))
    assert lines == [{"text": "first"}, {"error": problem | {"function": "pages"}}]
    [result] = rpc.job(iter([message(json.dumps(request).encode(), "blog.get")]), metadata=TOKEN)
    assert json.loads(result.error.details or "null") == details
    result.error.ClearField("details")
    assert result.error == pb.Error(name="HandlerFailed", text=text, definite=True, handler=handler, status=status)


def test_grpc_gets_the_nearest_code_and_none_that_means_a_fault(rpc: Stub) -> None:
    codes = {}
    for status in STATUSES:
        failed, error = failed_rpc(rpc, "blog.get", status=status, details=[1])
        assert (failed.details(), error.status, error.details) == ("no such article", status, "[1]")
        codes[status] = failed.code().name
    expected = {400: "INVALID_ARGUMENT", 401: "UNAUTHENTICATED", 403: "PERMISSION_DENIED", 404: "NOT_FOUND"}
    expected |= {409: "ABORTED", 412: "FAILED_PRECONDITION", 416: "OUT_OF_RANGE", 429: "RESOURCE_EXHAUSTED"}
    assert expected.items() <= codes.items() and set(codes.values()) == set(expected.values())


@pytest.mark.parametrize("size", [3072, 3074, 16384])
def test_grpc_trailer_has_the_whole_details_or_says_that_it_has_none(rpc: Stub, size: int) -> None:
    details = "é" * (size // 2 - 1)
    failed, error = failed_rpc(rpc, "blog.get", details=details, text="é" * 9000)
    assert (failed.code().name, error.handler.kind) == ("NOT_FOUND", "NoSuchPosting")
    assert (error.details, error.details_omitted) == ((f'"{details}"', False) if size <= 3072 else ("", True))


def test_uncaught_inner_answer_is_a_500_without_the_inner_frames(http: httpx.Client, rpc: Stub) -> None:
    response = http.post("/call/front.relay", json={"status": 401})
    assert (response.status_code, response.json()["kind"]) == (500, "HandlerFailed")
    assert "details" not in response.json() and "Traceback" not in response.text
    failed, error = failed_rpc(rpc, "front.relay", status=401)
    assert (failed.code().name, error.status) == ("UNKNOWN", 0)
    http.post("/enqueue/front.relay?id=relayed", json={})
    assert http.get("/tasks/relayed/result?wait=50").status_code == 500
    page = http.get("/task?id=relayed", headers={"Authorization": "Bearer operator"}).json()
    assert "in relay" in page["traceback"] and "raise NoSuchPosting" not in page["traceback"]


def test_read_token_sees_the_numbers_and_names_of_details_but_no_texts(http: httpx.Client) -> None:
    details = {"password": ["hunter2"], "tries": 3}
    http.post("/enqueue/blog.get?id=secret", json={"details": details})
    http.get("/tasks/secret?wait=50")
    for token, expected in ("operator", details), ("read", {"password": ["…"], "tries": 3}):
        headers = {"Authorization": f"Bearer {token}"}
        listed, page = (http.get(f"{path}?id=secret", headers=headers) for path in ("/tasks", "/task"))
        assert listed.json()[0]["error"]["details"] == page.json()["error"]["details"] == expected
    with http.stream("GET", "/events", headers=headers) as events:
        event = next(line for line in islice(events.iter_lines(), 100) if '"secret"' in line)
    assert "hunter2" not in listed.text + page.text + event


def test_answer_breaks_off_plain_text_without_a_warning(http: httpx.Client, served: Served) -> None:
    earlier = served.gateway.output
    with pytest.raises(httpx.RemoteProtocolError):
        http.post("/stream/blog.pages", json={"status": 404, "details": None}, headers={"Accept": "text/plain"})
    assert "no such article" not in served.gateway.output.removeprefix(earlier)


@pytest.mark.parametrize(
    ("header", "has_token", "warns"),
    [("Authorization", True, True), ("Authorization", False, False), ("X-User", True, False)],
)
def test_gateway_warns_if_it_forwards_its_own_token(
    served: Served, tmp_path: Path, header: str, has_token: bool, warns: bool
) -> None:
    (tmp_path / "token").write_text("call")
    options = [f"--call-token-file={tmp_path / 'token'}"] if has_token else []
    started = gateway(served.cluster, "--forward-header", header, *options)
    response = httpx.post(f"{started.url}/call/front.headers", headers=[*TOKEN, ("x-user", "ann")], trust_env=False)
    assert list(response.json()) == [header]
    assert ("--forward-header authorization" in started.gateway.output) == warns


def test_openapi_describes_the_problem(http: httpx.Client) -> None:
    schema = http.get("/openapi.json").json()["components"]["schemas"]["Problem"]
    assert {"kind", "text", "details"} <= schema["properties"].keys()
    jsonschema_rs.validate(schema, http.post("/call/blog.get", json={}).json())
