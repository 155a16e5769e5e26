"""On SIGTERM the gateway lets work finish, reports what it had to cut short, and exits within the drain time."""

from __future__ import annotations

import asyncio
import json
import signal
import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection, IncompleteRead
from urllib.parse import urlsplit

import grpc.aio
import psycopg
import pytest
from aiohttp import ClientSession, WSCloseCode

from palm import Client
from palm.errors import JobCancelled
from palm.gateway.drain import Drain
from palm.wire import gateway_pb2 as pb
from tests.gateway.conftest import Served, gateway
from tests.gateway.raw_http import CHUNKED, RawPost
from tests.gateway.test_grpc import message, stub
from tests.gateway.test_http import in_flight
from tests.gateway.test_stream import RECEIVE_S, connected, outcomes
from tests.support.aio import in_loop, until
from tests.support.cluster import wait_until


def terminate(served: Served) -> None:
    """Send SIGTERM, and wait until the gateway has stopped listening."""

    def refuses_connections() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", urlsplit(served.url).port)) != 0

    served.gateway.process.send_signal(signal.SIGTERM)
    wait_until(refuses_connections, 30, lambda: served.gateway.output)


@in_loop
async def test_uploads_and_websocket_jobs_continue_after_sigterm(served: Served) -> None:
    """Each sends the rest of its input after the signal. The gateway then exits without using up its drain time."""
    draining = gateway(served.cluster, "--drain", "600")
    async with connected(draining) as websocket:
        with (
            RawPost(draining.url, "/call/letters.shout", "Content-Length: 4") as call,
            RawPost(draining.url, "/job/letters.shout", CHUNKED) as job,
        ):
            call.socket.sendall(b"ca")
            job.send_chunk(b"one\n")
            assert job.read_json_line()["text"] == "ONE"
            await websocket.send(begin=pb.Begin(route=["letters.shout"]))
            assert (await websocket.receive()).demand
            terminate(draining)

            call.socket.sendall(b"ll")
            assert (call.response.read(), call.response.headers["Connection"]) == (b"CALL", "close")
            job.send_chunk(b"two\n")
            job.send_chunk(b"")
            assert json.loads(job.response.read())["text"] == "TWO"
            await websocket.send(payload=[b"three"], end=True)
            results = []
            while not (down := await websocket.receive()).over:
                results += outcomes(down)
                await websocket.send(taken=int(bool(down.sequence)))
            assert results == [(0, b"THREE")]
            assert (await websocket.socket.receive(RECEIVE_S)).data == WSCloseCode.GOING_AWAY
    assert draining.gateway.wait() == 0
    assert len(draining.gateway.output.splitlines()) == 1, "nothing is logged after the address"


@in_loop
async def test_work_that_outlasts_the_drain_time_fails_visibly(served: Served) -> None:
    """Every kind of client gets an error, and neither they nor a stalled upload keep the process alive."""
    draining = gateway(served.cluster, "--drain", "1", "--grpc-port", "0")
    async with connected(draining) as websocket, stub(draining) as rpc, ClientSession() as http:
        with (
            RawPost(draining.url, "/call/letters.doze", "Content-Length: 3") as call,
            RawPost(draining.url, "/call/letters.doze", "Content-Length: 3") as stalled,
            RawPost(draining.url, "/job/letters.doze", CHUNKED) as job,
            RawPost(draining.url, "/job/letters.doze", CHUNKED, "Accept: text/plain") as text_job,
        ):
            call.socket.sendall(b"300")
            job.send_chunk(b"0\n300\n")
            text_job.send_chunk(b"0\n300\n")
            assert (job.read_json_line()["text"], text_job.response.readline()) == ("0", b"0\n")
            await websocket.send(begin=pb.Begin(route=["letters.doze"], call=True), payload=[b"300"])
            rpc_call = asyncio.ensure_future(rpc.call(message(b"300", "letters.doze")))

            async def all_are_running() -> bool:
                return await in_flight(http, served) == 5

            await until(all_are_running, 30)
            terminate(draining)

            for request in (call, stalled):
                assert (request.response.status, request.read_json_line()["definite"]) == (503, False)
            assert json.loads(job.response.read())["error"]["error"] == "JobCancelled"
            with pytest.raises(IncompleteRead):
                text_job.response.read()
            assert draining.gateway.wait(20) == 0
            assert (await websocket.socket.receive(RECEIVE_S)).data == WSCloseCode.GOING_AWAY
            with pytest.raises(grpc.aio.AioRpcError) as failed:
                await rpc_call
            assert failed.value.code() == grpc.StatusCode.UNAVAILABLE
    assert "Traceback" not in draining.gateway.output


@in_loop
async def test_requests_that_start_after_the_drain_time_are_interrupted_at_once() -> None:
    """A request can still arrive on a connection that was kept alive."""
    drain = Drain()
    drain.expire()
    with pytest.raises(JobCancelled), drain.interruptible():
        await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("path", "table"),
    [("/metrics", "palm_tasks"), ("/tasks/one?wait=600", "palm_tasks"), ("/dead-letters/1", "palm_dead_letters")],
)
def test_locked_table_does_not_delay_the_exit(served: Served, postgres_url: str, path: str, table: str) -> None:
    with Client(journal=postgres_url) as client:
        client.enqueue("mail.send", id="one")
    draining = gateway(served.cluster, "--drain", "600", "--journal", postgres_url)
    with psycopg.connect(postgres_url) as migration:
        migration.execute(f"LOCK TABLE {table}")
        with closing(HTTPConnection(urlsplit(draining.url).netloc)) as http:
            http.request("DELETE" if "dead" in path else "GET", path)
            wait_until(lambda: migration.execute("SELECT 1 FROM pg_locks WHERE NOT granted").fetchall(), 30, str)
        terminate(draining)
        assert draining.gateway.wait(20) == 0


def test_gateway_saves_its_dead_letters_before_it_exits(served: Served, tmp_path) -> None:
    saved = tmp_path / "saved"
    program = f"""
import pathlib, threading, palm.cli.main as cli, palm.cli.gateway as gateway
from palm.messaging.dead_letters.file_store import _WRITER

is_exiting, exit = threading.Event(), gateway._exit_without_joining_threads
gateway._exit_without_joining_threads = lambda: (threading.Timer(0.5, is_exiting.set).start(), exit())
_WRITER.add(lambda: is_exiting.wait() and pathlib.Path({str(saved)!r}).touch())
cli.main()
"""
    command = [sys.executable, "-c", program, "gateway", "--port", "0", "--etcd", served.cluster.endpoint]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert b"serves at" in process.stdout.readline()
            process.terminate()
            assert process.wait(20) == 0 and saved.exists()
        finally:
            process.kill()


def test_hanging_last_step_ends_with_the_drain_time(served: Served) -> None:
    """An exporter of spans flushes in such a step."""
    hang = "import atexit, time, palm.cli.main as cli; atexit.register(time.sleep, 600); cli.main()"
    command = [sys.executable, "-c", hang, "gateway", "--port", "0", "--drain", "1", "--etcd", served.cluster.endpoint]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert b"serves at" in process.stdout.readline()
            process.terminate()
            assert process.wait(20) == 0
        finally:
            process.kill()
