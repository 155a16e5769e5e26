"""Follows docs/getting-started.md: saves its files, runs its commands, and compares their output with the page."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.cluster import Cluster, Running, cluster, wait_until
from tests.support.forking_cluster import forking_cluster
from tests.support.pages import DOCS, code_blocks, file_name, matches, start

BLOCKS = code_blocks((DOCS / "getting-started.md").read_text(encoding="utf-8"))
OPERATIONS = code_blocks((DOCS / "operations.md").read_text(encoding="utf-8"))
COMMANDS = [line for kind, text in BLOCKS + OPERATIONS if kind == "sh" for line in text.splitlines()]
OUTPUTS = {
    command.strip(): output
    for (kind, command), (next_kind, output) in zip(BLOCKS, BLOCKS[1:], strict=False)
    if (kind, next_kind) == ("sh", "text")
}
"""The output that the page shows below each command. `...` stands for any text."""

BATCH = "python batch.py"
SERVER = "palm run shop.py --workers 3 --journal sqlite:///shop.db"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("shop")
    for kind, text in BLOCKS:
        if kind == "python":
            (folder / file_name(text)).write_text(text, encoding="utf-8")
    return folder


@pytest.fixture(scope="module")
def running() -> Iterator[Cluster]:
    with forking_cluster() as deployment:
        yield deployment


@pytest.fixture(scope="module")
def server(running: Cluster, folder: Path) -> Running:
    return serve(running, folder, SERVER, instances=3)


def serve(running: Cluster, folder: Path, command: str, instances: int) -> Running:
    assert command in COMMANDS
    _, subcommand, script, *options = command.replace("sqlite:///", f"sqlite:///{folder}/").split()
    server = running.start(subcommand, str(folder / script), *options)
    server.wait_for("serves at", times=instances)
    return server


def assert_shown(command: str, output: str) -> None:
    assert matches(OUTPUTS[command], output), f"{command}\n{output}"


def pids(running: Cluster) -> set[int]:
    return {instance["pid"] for instance in json.loads(running.palm("ps", "--json").stdout)}


def test_commands_print_what_the_page_shows(folder: Path, running: Cluster, server: Running) -> None:
    """This covers the calls, the Python client, the task and the simulator test."""
    commands = [command for command in OUTPUTS if command != BATCH]
    assert len(commands) == 5
    for command in commands:
        assert_shown(command, start(command, folder, running).communicate(timeout=120)[0])


@pytest.mark.long
def test_batch_has_the_same_output_when_a_worker_is_killed(folder: Path, running: Cluster, server: Running) -> None:
    """The worker is killed after the first quarter of the job, and the supervisor replaces it."""
    victim = min(pids(running))
    with start(BATCH, folder, running) as batch:
        assert batch.stdout is not None
        first_line = batch.stdout.readline()
        os.kill(victim, signal.SIGKILL)
        assert_shown(BATCH, first_line + batch.stdout.read())
    server.wait_for("serves at", times=4)


@pytest.mark.long
def test_a_second_supervisor_joins_the_cluster(folder: Path) -> None:
    """The section of docs/operations.md on a second machine, with loopback in place of the first machine's address."""
    assert "palm registry --host 10.0.0.1" in COMMANDS
    with cluster() as running:
        assert running.registry is not None
        running.registry.kill()
        running.start_registry("--host", "127.0.0.1")
        for _ in range(2):
            serve(running, folder, "palm run shop.py --workers 3", instances=3)
        wait_until(lambda: len(pids(running)) == 6, 30, lambda: str(pids(running)))
        assert_shown(BATCH, start(BATCH, folder, running).communicate(timeout=120)[0])
