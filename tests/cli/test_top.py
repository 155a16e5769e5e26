"""`palm top` against a real cluster."""

from __future__ import annotations

import os
import pty
import re
import signal

from palm.cli.top import MAX_JOBS, MAX_PROBLEMS, screen
from palm.core.message import Peer
from palm.process.palm_command import command, environment
from palm.runtime.client.running_jobs import RunningJob
from palm.runtime.client.survey import InstanceStatus
from palm.wire.client_record import JobRecord
from tests.core.nodes import published
from tests.support import forked
from tests.support.cluster import Cluster


def test_top_refreshes_on_a_terminal_and_shows_running_functions(letters: Cluster) -> None:
    """Ctrl-C ends it with exit code 0."""
    busy = letters.start("call", "letters.nap", "60")
    master_fd, terminal_fd = pty.openpty()
    arguments = command("top", "--etcd", letters.endpoint)
    wide = {**environment(), "COLUMNS": "100", "LINES": "30"}
    top = forked.Popen(arguments, env=wide, stdin=terminal_fd, stdout=terminal_fd, stderr=terminal_fd)
    os.close(terminal_fd)
    screen_bytes = b""
    while not re.search(rb"letters\.nap +1 ", screen_bytes):
        screen_bytes += os.read(master_fd, 65536)
    top.send_signal(signal.SIGINT)
    try:
        while os.read(master_fd, 65536):
            pass
    except OSError:  # the process has closed the terminal
        pass
    os.close(master_fd)
    assert top.wait(30) == 0
    assert b": in nap for " in screen_bytes, screen_bytes
    busy.kill()


def test_top_prints_once_to_a_pipe(letters: Cluster) -> None:
    """The output includes the last errors."""
    letters.palm("call", "letters.doze", "x")  # other functions may be queued behind a nap
    text = letters.palm("top").stdout.decode()
    assert text.startswith("palm: 1 instance, 1 ") and "letters.shout" in text
    [heading, error] = text.splitlines()[-2:]
    assert heading == "last errors"
    assert re.search(r"s ago, letters\.doze: .*letters\.py, line \d+: ValueError: could not convert", error)


def test_many_problems_and_jobs_leave_room_for_functions() -> None:
    silent = [
        InstanceStatus(published(server="s", peer=Peer(str(number)), address="", functions=("f",)))
        for number in range(1000)
    ]
    job = RunningJob(Peer("x"), "nightly", "db7", JobRecord(1, "s.f", 7, "no live instance of s", 90, 3, 4, True))
    lines = [str(part) for part in screen(silent, [], "palm", [job] * 200).renderables]
    assert lines[0] == "palm: 1000 instances, 1000 unreachable"
    assert len([line for line in lines if "silent for" in line]) == MAX_PROBLEMS
    assert f"and {1000 - MAX_PROBLEMS} more: palm ps" in lines
    text = "s.f, of nightly on db7, for 1m30s: 3 of 4 messages ended, none for 7 s; no live instance of s"
    assert lines.count(text) == MAX_JOBS and lines[-1] == f"and {200 - MAX_JOBS} more: palm why"
