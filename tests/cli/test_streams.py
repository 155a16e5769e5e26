"""Servers keep working and can drain when their standard streams are closed, broken or blocked."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import psutil
import pytest

from palm import Client
from palm.process.palm_command import command, environment
from tests.support import forked, forking_palm, ordinary
from tests.support.cluster import START_S, Cluster, wait_until
from tests.support.examples import sampled
from tests.support.forking_cluster import children_of

LOUD = 300  # lines of 1,000 characters for `logs`, which overflow a pipe


@contextmanager
def run_with_unread_output(stream_state: str, *argv: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run `palm ARGV` with its output closed, or sent to a pipe that is full or has no reader."""
    reads, writes = os.pipe()
    if stream_state == "full":
        os.set_blocking(writes, False)
        for size in (4096, 1):
            while True:
                try:
                    os.write(writes, b"." * size)
                except BlockingIOError:
                    break
        os.set_blocking(writes, True)
    elif stream_state == "gone":
        os.close(reads)
    if stream_state == "closed":  # only a new interpreter finds its streams closed
        start, program = subprocess.Popen, ["sh", "-c", 'exec "$@" >&- 2>&- <&-', "sh", *command(*argv)]
    else:
        start, program = forked.Popen, [sys.executable, forking_palm.__file__, *argv]
    process = start(program, env=environment(), stdout=writes, stderr=writes, start_new_session=True)
    os.close(writes)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
        if stream_state != "gone":
            os.close(reads)


@pytest.mark.sample("full")
@pytest.mark.parametrize("stream_state", sampled(["closed", "gone", "full"], in_ci=["gone", "full"]))
def test_server_with_unread_output_keeps_working_and_drains(letters: Cluster, stream_state: str) -> None:
    """The supervisor still replaces a dead worker, and functions can log any amount."""
    options = ["--name", stream_state, "--functions", "logs", "--workers", "1", "--info", "--etcd", letters.endpoint]
    with (
        run_with_unread_output(stream_state, "run", ordinary.__file__, *options) as process,
        Client(letters.endpoint, timeout=60, ready_timeout=60) as client,
    ):
        workers = partial(children_of, process.pid)
        wait_until(lambda: bool(workers()), START_S, lambda: "no worker was started")
        [first] = workers()
        first.kill()
        assert list(client.map([b"x"] * LOUD, f"{stream_state}.logs")) == [b"x"] * LOUD
        assert len(workers()) == 1 and first not in workers()
        process.terminate()
        assert process.wait(START_S) == 0


@pytest.mark.long
@pytest.mark.parametrize("stream_state", sampled(["closed", "gone", "full"], in_ci=["closed"]))
def test_registry_with_unread_output_keeps_serving(stream_state: str) -> None:
    with run_with_unread_output(stream_state, "registry", "--port", "0") as process:
        listens = psutil.Process(process.pid).net_connections
        wait_until(lambda: bool(listens("tcp")), START_S, lambda: f"it ended with {process.poll()}")
        process.terminate()
        assert process.wait(START_S) == 0
