"""No route shows the text or the paths of an unexpected error to the call token or the read token."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import grpc
import httpx
import pytest

import palm
from palm.errors import HandlerFailed
from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.test_grpc import Stub, address, message
from tests.gateway.test_stream import connected
from tests.gateway.test_tokens import OPTIONS, bearer
from tests.gateway.vault import PASSWORD
from tests.support.aio import in_loop
from tests.support.cluster import cluster, wait_until

VAULT = Path(__file__).with_name("vault.py")
SECRETS = (PASSWORD, VAULT.name, "private.db")
KINDS = {
    "open": "ConnectionError",
    "spill": "ConnectionError",
    "relay": "Overloaded",
    "relay_once": "Overloaded",
    "garble": "TypeError",
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("vault")


@pytest.fixture(scope="module")
def served(folder: Path) -> Iterator[Served]:
    with cluster() as made:
        made.serve("--journal", f"sqlite:///{folder}/private.db", script=f"{VAULT}:Vault")
        yield gateway(made, "--grpc-port", "0", "--journal", f"sqlite:///{folder}/private.db", *token_options(folder))


def token_options(folder: Path) -> Iterator[str]:
    for name, option in OPTIONS.items():
        (folder / name).write_text(f"s3cret-{name}")
        yield f"{option}={folder / name}"


def ask(served: Served, token: str, request: str, **options: Any) -> httpx.Response:
    method, path = request.split()
    return httpx.request(method, served.url + path, headers=bearer(token), timeout=60, trust_env=False, **options)


def event_with(served: Served, token: str, *parts: str) -> str:
    with httpx.stream("GET", f"{served.url}/events", headers=bearer(token), timeout=60, trust_env=False) as events:
        return next(line for line in islice(events.iter_lines(), 80) if all(part in line for part in parts))


def secrets_in(answer: object) -> list[str]:
    return [secret for secret in SECRETS if secret in str(answer)]


def grpc_answers(served: Served, token: str, function: str) -> Iterator[str]:
    metadata, request = [*bearer(token).items()], message(b"x", f"vault.{function}")
    with grpc.insecure_channel(address(served)) as channel:
        own, method = Stub(channel), channel.unary_stream(f"/shop.Vault/{function}")
        for call in lambda: own.call(request, metadata=metadata), lambda: list(method(b"x", metadata=metadata)):
            with pytest.raises(grpc.RpcError) as caught:
                call()
            yield f"{caught.value.details()} {caught.value.trailing_metadata()}"
        yield str(list(own.job(iter([request]), metadata=metadata)))


async def websocket_answers(served: Served, token: str, function: str) -> list[str]:
    async with connected(served, **bearer(token)) as client:
        answers = [str(await client.job([b"x"], f"vault.{function}"))]
        for number, is_stream in enumerate((False, True), 1):
            begin = pb.Begin(route=[f"vault.{function}"], call=True, stream=is_stream)
            await client.send(number, begin=begin, payload=[b"x"])
            while not (down := await client.receive()).over:
                pass
            answers.append(str(down))
    return answers


@pytest.mark.parametrize("function", KINDS)
@in_loop
async def test_call_token_gets_only_the_class_and_the_message_id(served: Served, function: str) -> None:
    """The gateway's log has the rest under that id, and the token of --token-file gets it directly."""
    for token in "call", "all":
        answers = [
            ask(served, token, f"POST /{route}/vault.{function}", content="x").text
            for route in ("call", "job", "stream")
        ]
        answers += [*grpc_answers(served, token, function), *await websocket_answers(served, token, function)]
        for answer in answers:
            assert KINDS[function] in answer and bool(secrets_in(answer)) == (token == "all"), answer
            if token == "call":
                [id] = set(re.findall(r"for message ([\w-]+/\d+/\d+)", answer))
                assert secrets_in(served.gateway.wait_for(f"message {id} failed").partition(f"message {id} failed")[2])


def test_concealed_error_keeps_its_status_and_its_other_fields(served: Served) -> None:
    for function in KINDS:
        hidden, whole = (ask(served, token, f"POST /call/vault.{function}").json() for token in ("call", "all"))
        assert hidden.keys() - {"message_id"} == whole.keys() - {"place", "instance"}
        assert all(hidden[key] == whole[key] for key in hidden.keys() - {"message_id", "text", "detail"})


@in_loop
async def test_message_id_is_the_one_that_the_function_sees(served: Served) -> None:
    """That includes a job that continues from another gateway, whose client numbers the messages differently."""
    ids = [ask(served, "call", "POST /call/vault.open").json()["message_id"]]
    lines = ask(served, "call", "POST /job/vault.open", content="a\nb").text.splitlines()
    ids += [json.loads(line)["error"]["message_id"] for line in lines]
    async with connected(served, **bearer("call")) as client:
        outcomes = await client.job([b"a", b"b", b"c"], "vault.open", again=[3, 5], next=9)
    ids += [error.handler.text.split()[-1] for _, error in outcomes]
    assert len(set(ids)) == 6
    for id in ids:
        served.gateway.wait_for(f"message {id} failed: vault.open raised ConnectionError")
        assert re.search(rf"message {id} failed: .*@db for {id} ", served.gateway.output)


def test_application_errors_and_invalid_payloads_are_the_same_for_every_token(served: Served) -> None:
    for payload, status, text in ("7", 404, "no such box"), ("seven", 422, "int"):
        ask(served, "call", f"POST /enqueue/vault.count?id=box-{payload}", content=payload)
        for request in "POST /call/vault.count", f"GET /tasks/box-{payload}/result?wait=50":
            limited, whole = (ask(served, token, request, content=payload).json() for token in ("call", "all"))
            assert limited == whole and limited["status"] == status and text in limited["detail"]


def test_tasks_and_the_dashboard_show_only_the_class(served: Served, folder: Path) -> None:
    """The tasks have failed, await a retry or have no dispatcher. One named job has failures, and one has stopped."""

    def broken_source() -> Iterator[bytes]:
        yield b"x"
        raise LookupError(f"shop:{PASSWORD} has no such table")

    for id, route in {"failed": "vault.open", "retried": "vault.insist", "stranded": "absent.f"}.items():
        ask(served, "call", f"POST /enqueue/{route}?id={id}")
    with palm.Client(served.cluster.endpoint, journal=f"sqlite:///{folder}/private.db") as client:
        with pytest.raises(HandlerFailed):
            client.task("failed").result(timeout=50)
        wait_until(lambda: len(client.task("retried").info().tries) == 3, 50, lambda: "three tries")
        client.run("nightly", [b"x"], "vault.open", max_failures=1)
        with pytest.raises(LookupError):
            client.run("weekly", broken_source(), "vault.garble")

    parts = "ConnectionError", "LookupError", "awaits a retry", "nightly has 1 failure"
    assert not secrets_in(event_with(served, "read", *parts))
    assert secrets_in(event_with(served, "operator", *parts)) == list(SECRETS)
    requests = [("call", f"GET /tasks/{path}") for path in ("failed", "failed/result", "retried", "retried/result")]
    requests += [("read", f"GET /{path}") for path in ("tasks", "tasks?id=failed", "task?id=failed", "task?id=retried")]
    for token, request in [*requests, ("call", "POST /tasks/retried/cancel")]:
        answer = ask(served, token, request).text
        assert re.search("ConnectionError|Retry", answer) and not secrets_in(answer), request
        assert PASSWORD in ask(served, "operator", request).text, request
    assert ask(served, "call", "GET /tasks/failed/result").json()["message_id"] == "failed"
    for token, request in ("call", "GET /tasks/stranded"), ("read", "GET /task?id=stranded"):
        assert not secrets_in(ask(served, token, request).text) and secrets_in(ask(served, "operator", request).text)


def test_read_token_does_not_see_why_a_health_check_fails(served: Served) -> None:
    instance = served.cluster.serve("--name", "locked", script=f"{VAULT}:Vault")
    ask(served, "call", "POST /call/locked.lock")
    wait_until(lambda: PASSWORD in ask(served, "operator", "GET /instances").text, 30, lambda: instance.output)
    answers = [ask(served, "read", f"GET /{path}").text for path in ("instances", "jobs", "metrics", "hour")]
    assert "unhealthy" in answers[0] and not secrets_in([*answers, event_with(served, "read", "unhealthy")])


def test_broken_journal_is_not_named(served: Served, tmp_path: Path) -> None:
    (tmp_path / "private.db").write_text("not a database " * 100)
    broken = gateway(served.cluster, "--journal", f"sqlite:///{tmp_path}/private.db", *token_options(tmp_path))
    for token, request in ("call", "POST /enqueue/vault.open"), ("call", "GET /tasks/a"), ("read", "GET /tasks"):
        limited, whole = ask(broken, token, request), ask(broken, "all", request)
        assert (limited.status_code, limited.json()["error"]) == (503, "JournalError")
        assert not secrets_in(limited.text) and secrets_in(whole.text)
    assert not secrets_in(event_with(broken, "read", "journal cannot be read"))
    assert secrets_in(event_with(broken, "operator", "journal cannot be read"))
