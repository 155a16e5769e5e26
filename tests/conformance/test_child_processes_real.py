"""Functions in real child processes: the checks shared with the simulator, and faults that only a real machine has."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest

from palm import Client, WaitTimeout
from palm.net.system.machine import cores
from tests.conformance.child_processes import CHECKS, Check
from tests.support import child_process_servers
from tests.support.cluster import Cluster, Running, cluster, is_alive, wait_until
from tests.support.forking_cluster import children_of, forking_cluster

POLL_S = 0.1
"""The pause between two surveys, each of which queries every instance."""


@pytest.fixture
def deployment() -> Iterator[Cluster]:
    """A cluster for one test, because stuck instances and failing children use CPU time until they are killed."""
    with forking_cluster() as deployment:
        yield deployment


@pytest.fixture
def unforked() -> Iterator[Cluster]:
    """A cluster for one test, whose child processes are new interpreters instead of forks."""
    with cluster() as deployment:
        yield deployment


def child_pids(running: Running) -> list[int]:
    return [child.pid for child in children_of(running.pid)]


@pytest.mark.conformance
def test_child_holding_the_gil_does_not_block_its_instance(unforked: Cluster) -> None:
    """The instance stays registered as busy for longer than a lease, and serves other calls. It is started with `python
    server.py run`.
    """
    gil_in_child = unforked.start("run", script=child_process_servers.__file__)
    gil_in_child.wait_for("serves at")
    with Client(unforked.endpoint, timeout=60) as client:
        [before] = [instance.peer for instance in client.instances() if instance.server == "gil_in_child"]
        unforked.start("call", "gil_in_child.search", "x")
        wait_until(
            lambda: state_of(client, "gil_in_child") == "busy", 30, lambda: state_of(client, "gil_in_child"), POLL_S
        )
        end = time.monotonic() + 6  # a lease lasts 5 s
        while time.monotonic() < end:
            assert client.call("gil_in_child.echo", b"x") == b"x"
            time.sleep(0.2)  # otherwise three processes would use all of the machine's CPU
        assert state_of(client, "gil_in_child") == "busy"
        assert [instance.peer for instance in client.instances() if instance.server == "gil_in_child"] == [before]
    [child] = child_pids(gil_in_child)
    gil_in_child.kill()
    wait_until(lambda: not is_alive(child), 60, lambda: "the child has outlived its parent")


def states_of(client: Client, server: str) -> list[str]:
    return [instance.state for instance in client.survey() if instance.instance.server == server]


def state_of(client: Client, server: str) -> str:
    [state] = states_of(client, server)
    return state


@pytest.mark.conformance
def test_holding_the_gil_without_a_child_makes_the_instance_stuck(deployment: Cluster, tmp_path: Path) -> None:
    """Timeout errors report the instance as stuck, and its messages go to another instance when its lease expires."""
    for _ in range(2):
        deployment.serve("--name", "gil_in_parent", script=f"{child_process_servers.__file__}:GilInParent")
    with Client(deployment.endpoint, timeout=60) as client:
        payloads = [os.fsencode(tmp_path / "found"), *[b""] * 50]
        results = client.submit(client.job(payloads, "gil_in_parent.search"))
        wait_until(
            lambda: "stuck" in states_of(client, "gil_in_parent"),
            30,
            lambda: str(states_of(client, "gil_in_parent")),
            POLL_S,
        )
        assert sorted(results) == sorted(payloads)
        # The message may be resent just before the instance's record disappears.
        wait_until(
            lambda: len(client.instances()) == 1 and states_of(client, "gil_in_parent") == ["idle"],
            60,
            lambda: str(states_of(client, "gil_in_parent")),
            POLL_S,
        )
        waiting = client.submit(client.job([os.fsencode(tmp_path / "other")], "gil_in_parent.search"), timeout=0.4)
        error_text = ""
        while "is stuck: its process is running" not in error_text:
            with pytest.raises(WaitTimeout) as caught_timeout:  # until the lease expires
                next(waiting)
            error_text = str(caught_timeout.value)


@pytest.mark.conformance
def test_killed_child_is_replaced(deployment: Cluster) -> None:
    """The child is killed once while idle and once during a call."""
    server = deployment.serve("--name", "killed", script=f"{child_process_servers.__file__}:Offloaded")
    [first] = child_pids(server)
    os.kill(first, signal.SIGKILL)
    with Client(deployment.endpoint, timeout=60) as client:
        assert client.call("killed.in_child", b"x").split()[1] == b"1"
        results = client.submit(client.job([b"3"], "killed.naps"))
        wait_until(lambda: state_of(client, "killed") != "idle", 30, lambda: "nothing runs", POLL_S)
        [second] = child_pids(server)
        os.kill(second, signal.SIGKILL)
        assert list(results) == [b"%d" % pid for pid in child_pids(server)] != [b"%d" % second]
    server.wait_for(f"process {second} was killed by SIGKILL while it ran naps")


@pytest.mark.conformance
def test_message_for_a_frozen_child_goes_to_another_child(deployment: Cluster) -> None:
    """The call had not started, so the function's timeout does not apply and the message ends once."""
    server = deployment.serve("--name", "stopped", script=f"{child_process_servers.__file__}:Offloaded")
    with Client(deployment.endpoint, timeout=60) as client:
        assert client.call("stopped.overruns", b"0") == b"0"
        for child in child_pids(server):
            os.kill(child, signal.SIGSTOP)
        assert list(client.map([b"0.0", b"0.00"], "stopped.overruns", ordered=True)) == [b"0.0", b"0.00"]
    server.wait_for("its result is no longer needed")
    assert is_alive(server.pid)


FREEZING_SERVER = """
import os, signal
import palm
from palm.runtime.children import pool as children

children.START_TIMEOUT_NS = 500_000_000

class Still(palm.RegisteredServer):
    def on_start(self):
        with open("STARTED", "a") as file:
            file.write("x")
            file.flush()
            if file.tell() == 3:  # the first were the instance and its first child
                os.kill(os.getpid(), signal.SIGSTOP)

    @palm.function(process=True)
    def in_parent(self, message):
        return b"%d" % os.getpid()
"""


@pytest.mark.conformance
def test_child_frozen_during_startup_is_replaced(deployment: Cluster, tmp_path: Path) -> None:
    """The waiting message then runs."""
    script = tmp_path / "still.py"
    script.write_text(FREEZING_SERVER.replace("STARTED", str(tmp_path / "started")))
    server = deployment.serve(script=str(script))
    [first] = child_pids(server)
    os.kill(first, signal.SIGKILL)
    with Client(deployment.endpoint, timeout=60) as client:
        pid = client.call("still.in_parent", b"x")
    assert pid == b"%d" % child_pids(server)[0]
    assert " was not ready: it took " in server.output


MODEL_LOSING_SERVER = """
import os
import palm

class Model(palm.RegisteredServer):
    def on_start(self):
        open("MODEL").close()

    @palm.function(process=True)
    def whose(self, message):
        return b"MODEL"
"""


@pytest.mark.conformance
def test_instance_whose_children_cannot_restart_leaves_work_to_others(deployment: Cluster, tmp_path: Path) -> None:
    """The cluster survey shows the reason, and the instance takes work again once a child starts."""
    servers = []
    for name in ("one", "two"):
        (tmp_path / name).touch()
        script = tmp_path / f"{name}.py"
        script.write_text(MODEL_LOSING_SERVER.replace("MODEL", str(tmp_path / name)))
        servers.append(deployment.serve("--name", "model", script=str(script)))
    one, two = (os.fsencode(tmp_path / name) for name in ("one", "two"))
    with Client(deployment.endpoint, timeout=60) as client:
        os.unlink(one)
        [child] = child_pids(servers[0])
        os.kill(child, signal.SIGKILL)
        assert set(client.map([b""] * 50, "model.whose")) == {two}
        servers[0].wait_for("was not ready: it did not start: FileNotFoundError")
        reason = "in starting a child process (the last one did not start: FileNotFoundError: "
        wait_until(
            lambda: any(reason in one.detail for one in client.survey()),
            30,
            lambda: str(states_of(client, "model")),
            POLL_S,
        )
        Path(os.fsdecode(one)).touch()
        os.unlink(two)
        [child] = child_pids(servers[1])
        os.kill(child, signal.SIGKILL)
        assert client.call("model.whose", b"") == one


@pytest.mark.conformance
def test_children_share_the_cores_and_finish_their_messages_on_ctrl_c(unforked: Cluster) -> None:
    """With up to three children, each child's numeric libraries get a third of the cores. A terminal sends SIGINT to
    its foreground process group, which the children are not in.
    """
    server = unforked.serve("--name", "left", script=f"{child_process_servers.__file__}:Offloaded")
    [child] = child_pids(server)
    assert psutil.Process(child).environ()["OMP_NUM_THREADS"] == str(max(1, cores() // 3))
    with Client(unforked.endpoint, timeout=60) as client:
        results = client.submit(client.job([b"3"], "left.naps"))
        wait_until(lambda: state_of(client, "left") != "idle", 30, lambda: "nothing runs", POLL_S)
        os.killpg(server.pid, signal.SIGINT)
        assert list(results) == [b"%d" % child]
        assert server.wait() == 0 and not is_alive(child)


@pytest.mark.conformance
def test_instance_fails_to_start_if_its_child_cannot(deployment: Cluster) -> None:
    """The output gives the child's error and source location."""
    server = deployment.start("run", f"{child_process_servers.__file__}:NoModel")
    assert server.wait() == 1
    assert (
        "no_model does not start: its child process did not start: FileNotFoundError: no model here (" in server.output
    )
    assert "child_process_servers.py, line " in server.output


@pytest.fixture(scope="module")
def served() -> Iterator[Cluster]:
    with forking_cluster() as deployment:
        deployment.serve_classes(child_process_servers.__file__, {"Offloaded": 1, "Parallel": 2})
        yield deployment


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__)
def test_child_processes_on_processes(client: Client, check: Check) -> None:
    check(client)
