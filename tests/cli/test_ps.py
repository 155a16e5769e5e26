"""`palm ps` against a real cluster."""

from __future__ import annotations

import json
import os
import signal
import socket
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from palm import Client
from palm.cli.main import main
from palm.cli.ps import PIPE_WIDTH, format_age, leader_notes, table
from palm.core.message import Peer, Pong
from palm.runtime.client.survey import InstanceStatus
from tests.core.nodes import published
from tests.support.cluster import Cluster, cluster, palm, wait_until
from tests.support.etcd import free_ports

PRIMES = str(Path(__file__).parents[2] / "examples" / "parallel" / "primes.py")


def test_ps_lists_live_instances(letters: Cluster) -> None:
    """With --json there is one entry per instance, with its functions, host, age and state."""
    [entry] = json.loads(letters.palm("ps", "--json").stdout)
    assert (entry["server"], entry["host"], entry["state"]) == ("letters", socket.gethostname(), "idle")
    assert "shout" in entry["functions"] and entry["address"].startswith("tcp://127.0.0.1:")
    assert (entry["in_flight"], entry["failed"], entry["rate_per_s"]) == (0, 0, 0)
    assert 0 < entry["age_s"] < 120 and entry["pid"] > 1


def test_ps_prints_a_table(letters: Cluster) -> None:
    """Nothing is truncated when the output is a pipe."""
    output = letters.palm("ps").stdout.decode()
    assert "in flight" in output and "letters" in output and "shout" in output and "idle" in output


@pytest.mark.parametrize(("width", "lines"), [(80, 4), (PIPE_WIDTH, 2)])
def test_ps_can_be_read_on_a_terminal_of_any_usual_width(width: int, lines: int) -> None:
    """No word is split. The heading and each instance take one line, or two if necessary."""
    entry = {
        "server": "letters",
        "instance": "4c5d4279575865828b7a-j",
        "host": "vm-17",
        "pid": 16404,
        "age_s": 5000,
        "in_flight": 1022,
        "rate_per_s": 112.0,
        "state": "unreachable",
        "role": "keeper",
        "term": 1798031927317,
        "functions": ["up", "down"],
    }
    console = Console(width=width)
    with console.capture() as capture:
        console.print(table([entry], width))
    output = capture.get()
    words = {"letters", "4c5d4279575865828b7a-j", "vm-17", "16404", "1h23m", "1,022", "112", "unreachable", "leader"}
    assert output.count("\n") == lines
    assert "keeper" not in output and "1798031927317" not in output
    assert words | {"up,", "down", "server", "instance", "functions"} <= {*output.split()}


def test_ps_reports_an_empty_cluster() -> None:
    """It prints an empty list or a hint, and succeeds."""
    with cluster() as real_cluster:
        assert json.loads(real_cluster.palm("ps", "--json").stdout) == []
        completed = real_cluster.palm("ps")
        assert (completed.returncode, completed.stdout) == (0, b"")
        assert b"no server is registered in namespace 'palm'" in completed.stderr


def test_ps_leaves_out_other_namespaces(letters: Cluster) -> None:
    """A namespace is a cluster of its own."""
    assert json.loads(letters.palm("ps", "--json", "--namespace", "elsewhere").stdout) == []


def test_ps_shows_a_busy_and_an_unresponsive_instance() -> None:
    """One instance is busy in a function. The other is stopped, and no figures are shown for it."""
    with cluster() as real_cluster:
        busy, stopped = real_cluster.serve("--name", "busy"), real_cluster.serve("--name", "stopped")
        real_cluster.start("call", "busy.nap", "60")
        os.kill(stopped.pid, signal.SIGSTOP)
        try:
            with Client(real_cluster.endpoint) as client:
                wait_until(lambda: _is_busy(client), 20, lambda: "it never was busy")
            entries = {entry["server"]: entry for entry in json.loads(real_cluster.palm("ps", "--json").stdout)}
            table = real_cluster.palm("ps").stdout.decode()
        finally:
            os.kill(stopped.pid, signal.SIGCONT)
        assert entries["busy"]["state"] == "busy"
        assert entries["busy"]["in_flight"] == 1 and "in nap for" in entries["busy"]["detail"]
        assert busy.pid == entries["busy"]["pid"]
        # Once its lease expires after a few seconds, it is correctly no longer listed.
        if "stopped" in entries:
            assert entries["stopped"]["state"] == "unreachable" and entries["stopped"]["in_flight"] is None
            assert "silent for" in entries["stopped"]["detail"]
        assert "busy" in table


def test_ps_shows_a_stopped_instance_as_unreachable(capsys: pytest.CaptureFixture[str]) -> None:
    """It still holds its lease, but does not answer."""
    with cluster() as real_cluster:
        stopped = real_cluster.serve()
        os.kill(stopped.pid, signal.SIGSTOP)
        [entry] = _entries_at_once(real_cluster, capsys)
        assert (entry["state"], entry["in_flight"], entry["rate_per_s"]) == ("unreachable", None, None)
        assert "cannot be reached at" in entry["detail"] and entry["silent_s"] >= 1.5


STUCK = """
import ctypes, sys
from palm import RegisteredServer, run_server

class Stuck(RegisteredServer):
    def search(self, message):
        print("searching", file=sys.stderr, flush=True)
        ctypes.PyDLL(None).sleep(10**9)  # for years, in C, without giving up the GIL

run_server(Stuck, "stuck")
"""


@pytest.mark.long
def test_ps_distinguishes_stuck_from_unreachable(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A stuck process answers ZeroMQ's own heartbeats, but nothing that needs Python."""
    script = tmp_path / "stuck.py"
    script.write_text(STUCK)
    with cluster() as real_cluster:
        server = real_cluster.serve(script=str(script))
        real_cluster.start("call", "stuck.search", "x")
        server.wait_for("searching")
        [entry] = _entries_at_once(real_cluster, capsys)
        assert entry["state"] == "stuck" and "holds the GIL" in entry["detail"]


def test_ps_shows_the_leader(capsys: pytest.CaptureFixture[str]) -> None:
    """The output gives the role and term of each instance of a parallel server."""
    with cluster() as real_cluster:
        for _ in range(2):
            real_cluster.serve(script=PRIMES)
        roles: list[dict[str, Any]] = []

        def settled() -> bool:
            roles[:] = _entries_at_once(real_cluster, capsys)
            return sorted(entry["role"] for entry in roles) == ["leader", "worker"]

        wait_until(settled, 20, lambda: f"roles are {roles}")
        assert [entry["term"] > 0 for entry in sorted(roles, key=lambda entry: str(entry["role"]))] == [True, False]
        assert {"leader", "worker"} <= set(real_cluster.palm("ps").stdout.decode().split())


def test_ps_explains_why_a_server_has_no_leader() -> None:
    """The latest term counts, so an earlier leader may be silent. A `RegisteredServer` needs a leader only for its
    store. If no instance answers, it is unknown whether there is a leader.
    """

    def entry(server: str, term: int, state: str, kind: str = "ButterflyServer") -> InstanceStatus:
        instance = published(
            server=server, peer=Peer(f"i{term}"), address="", functions=(), kind=kind, host="h", term=term
        )
        pong = Pong(1, in_flight=state == "working", draining=state == "draining")
        is_silent = state in ("stuck", "unreachable")
        return InstanceStatus(instance, None if is_silent else pong, silent_s=2.2, is_linked=state == "stuck")

    well = [entry("well", 4, "unreachable"), entry("well", 7, "idle"), entry("well", 0, "idle")]
    lost = [entry("lost", 7, "unreachable"), entry("lost", 0, "working")]
    leaving = [entry("leaving", 0, "draining")]
    new = [entry("new", 0, "idle"), entry("new", 0, "draining")]
    equal = [entry("equal", 7, "stuck", "RegisteredServer"), entry("equal", 0, "idle", "RegisteredServer")]
    far = [entry("far", 7, "unreachable"), entry("far", 0, "stuck")]
    output = leader_notes([*well, *lost, *leaving, *new, *equal, *far])
    leaderless_ones = ("lost", "leaving", "new", "the store of equal")
    assert [line.partition(":")[0] for line in output] == [f"{name} has no leader" for name in leaderless_ones]
    assert "i7 on h was the leader, but has been silent for 2 s or longer" in output[0]
    assert "all instances are draining" in output[1]
    assert "none has been elected yet" in output[2]


def test_ps_without_a_registry_is_one_line() -> None:
    """The error names the endpoint and how to fix it, and the exit code is 1."""
    endpoint = f"127.0.0.1:{free_ports(1)[0]}"
    completed = palm("ps", "--etcd", endpoint)
    assert (completed.returncode, completed.stdout, completed.stderr.count(b"\n")) == (1, b"", 1)
    assert endpoint.encode() in completed.stderr


def test_ages_use_the_largest_unit_that_fits() -> None:
    """An age has at most two units."""
    assert [format_age(seconds) for seconds in (0.4, 59, 200, 18_130, 187_300)] == [
        "0s",
        "59s",
        "3m20s",
        "5h02m",
        "2d04h",
    ]


def _entries_at_once(real_cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> list[dict[str, Any]]:
    """Run `palm ps --json` in this process. A lease lasts a few seconds, which a new process may need just to start."""
    assert main(["ps", "--json", "--etcd", real_cluster.endpoint]) == 0
    return json.loads(capsys.readouterr().out)


def _is_busy(client: Client) -> bool:
    return any(status.state == "busy" for status in client.survey())


def test_a_missing_certificate_is_a_one_line_error() -> None:
    """The error comes before the client's thread has started anything."""
    completed = palm("ps", "--etcd", "127.0.0.1:1", "--ca", "no-such.pem")
    output = completed.stderr.decode()
    assert (completed.returncode, output) == (
        1,
        "palm ps: ca file 'no-such.pem' cannot be read: No such file or directory\n",
    )
