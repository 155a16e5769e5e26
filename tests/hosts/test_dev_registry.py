"""Three `palm run` processes without an etcd, on a separate host so that the default port is free."""

from __future__ import annotations

import re
import signal
from pathlib import Path

import pytest

from palm.net.children.fork_server import ForkedProcess
from tests.hosts.network import Host, network
from tests.support.cluster import LETTERS, START_S, wait_until

JOB = """
from palm import Client
with Client() as client:
    job = client.job([b"0.06"] * 140, ["letters.nap"])
    results = client.submit(job)
    next(results)
    print("under way", flush=True)
    print(sum(1 for _ in results) + 1, job.ledger, flush=True)
"""
LOADING = f"""
import os, runpy, time
print("loads", flush=True)
while not os.path.exists("loaded"):
    time.sleep(0.02)
runpy.run_path({LETTERS!r}, run_name="__main__")
"""
FOUND = """
from palm import Client
with Client(timeout=20) as client:
    print(client.call("letters.echo", b"found").decode())
"""
KEEP = """
from palm import Client
with Client() as client:
    client.store("letters").put("kept", b"a letter")
"""
LOOK = """
from palm import Client
with Client() as client:
    print(client.store("letters").get("kept"))
"""


def start(host: Host, log: Path, *words: str) -> ForkedProcess:
    with open(log, "wb") as file:
        return host.start_python(*words, log=file)


def run(host: Host, log: Path, program: str) -> ForkedProcess:
    with open(log, "wb") as file:
        return host.start_palm("run", program, "--info", log=file)


def wait_for(log: Path, text: str) -> None:
    wait_until(lambda: text in log.read_text(), START_S, lambda: f"no {text!r}: {log.read_text()}")


@pytest.mark.long
def test_job_continues_when_another_process_takes_over_the_registry(tmp_path: Path) -> None:
    """The first process serves the registry even while its program is loading. When it stops, the others report that,
    one starts a new registry, all register there, and the store's next leader has a higher term.
    """
    with network("alone") as hosts:
        host = hosts["alone"]
        logs = [tmp_path / f"{number}.log" for number in range(3)]
        loading, loaded = tmp_path / "loading.py", tmp_path / "loaded"
        loading.write_text(LOADING.replace('"loaded"', repr(str(loaded))))
        running = [run(host, logs[0], str(loading))]
        wait_for(logs[0], "loads")
        done = host.palm("ps")
        assert done.returncode == 0 and "no server is registered" in done.stdout + done.stderr
        loaded.touch()
        wait_for(logs[0], "serves at")
        for log in logs[1:]:
            running.append(run(host, log, LETTERS))
            wait_for(log, "serves at")
        assert "this process serves one, for development" in logs[0].read_text()
        wait_for(logs[0], "is led by this instance, term")
        job = start(host, tmp_path / "job.log", "-c", JOB)
        wait_for(tmp_path / "job.log", "under way")

        running[0].send_signal(signal.SIGTERM)
        assert running[0].wait(START_S) == 0
        for log in logs[1:]:
            wait_for(log, "is gone: ")
        rest = logs[1].read_text() + logs[2].read_text()
        assert rest.count("this process serves the next one") == 1
        assert rest.count("another `palm run` serves the next one") == 1

        assert start(host, tmp_path / "found.log", "-c", FOUND).wait(START_S) == 0
        assert "found" in (tmp_path / "found.log").read_text()
        assert job.wait(START_S) == 0
        assert "140 " in (tmp_path / "job.log").read_text()
        term = r"is led by this instance, term (\d+)"
        [before] = re.findall(term, logs[0].read_text())
        later = re.findall(term, logs[1].read_text() + logs[2].read_text())
        assert later
        assert all(int(each) > int(before) for each in later)


def test_store_survives_a_registry_restart_whichever_instance_registers_first(tmp_path: Path) -> None:
    """The process that serves the registry is killed and restarted at once. It may become leader before the other
    instance, whose replica has the acknowledged writes, registers again.
    """
    with network("alone") as hosts:
        host = hosts["alone"]
        logs = [tmp_path / f"{number}.log" for number in range(3)]
        running = []
        for log in logs[:2]:
            running.append(run(host, log, LETTERS))
            wait_for(log, "serves at")
        assert start(host, tmp_path / "keep.log", "-c", KEEP).wait(START_S) == 0
        running[0].kill()
        run(host, logs[2], LETTERS)
        wait_for(logs[2], "serves at")
        assert start(host, tmp_path / "look.log", "-c", LOOK).wait(START_S) == 0
        assert "b'a letter'" in (tmp_path / "look.log").read_text()
