"""Errors are printed as they are found, and a check that a signal ends still reports them."""

import os
import pty
import signal
import subprocess
import sys
from contextlib import suppress

import pytest

from palm.process.palm_command import environment
from tests.support import forked

SERVER = """
import ctypes, os
import palm

libc = ctypes.PyDLL(None)  # the simulator refuses real signals and sleeps

def prepare(sim):
    os.write(2, b"run\\n")

class Desk(palm.RegisteredServer):
    @palm.rpc
    def take(self) -> int:
        number = int(self.store.get("next") or 0)
        self.store.put("next", b"%d" % (number + 1))
        return number

    @palm.rpc
    def ring(self) -> None:
        self.store.put("bell", b"1")
        for _ in range(int(os.environ["SIGNALS"]) if self.message.attempt > 1 else 0):
            try:
                libc.kill(libc.getpid(), int(os.environ["SIGNAL"]))
                libc.usleep(100_000)
            except BaseException:
                pass
"""


@pytest.fixture
def interrupt(check, tmp_path):
    """Check a server that signals the command when a call is redelivered, which is after its race is found."""
    (tmp_path / "desk.py").write_text(SERVER)

    def run(number, count, *options):
        return check("desk.py", "--setup", "desk:prepare", *options, SIGNAL=str(int(number)), SIGNALS=str(count))

    return run


@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)])
def test_signal_ends_the_budget_and_keeps_its_exit_code(interrupt, tmp_path, number, code):
    done = interrupt(number, 1, "--junit", "report.xml")
    error = done.stdout.partition("\n\n")[0]
    assert error.startswith("error: race in take") and "not checked: ring: the budget ended" in done.stdout
    assert f"{error}\n\nrun\n" in done.stderr, "it was printed before the next run"
    assert done.returncode == code
    assert "race in take" in (tmp_path / "report.xml").read_text()


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_second_signal_stops_at_once_even_if_the_server_catches_everything(interrupt, number):
    done = interrupt(number, 2)
    assert (done.returncode, done.stdout) == (128 + number, "")
    assert "error: race in take" in done.stderr


@pytest.mark.parametrize(("stdout_is_terminal", "titles"), [(True, 2), (False, 1)])
def test_terminal_shows_each_explanation_once(tmp_path, stdout_is_terminal, titles):
    (tmp_path / "desk.py").write_text(SERVER)
    command = [sys.executable, "-P", "-c", "import palm.testing, palm.cli.main; palm.cli.main.main()", "check"]
    command += ["desk.py", "--call", "take", "{}", "--call", "take", "{}", "--replay", "0"]
    screen, terminal = pty.openpty()
    stdout = terminal if stdout_is_terminal else subprocess.DEVNULL
    variables, shown = environment() | {"PYTHONHASHSEED": "0"}, b""
    with forked.Popen(command, cwd=tmp_path, env=variables, stdout=stdout, stderr=terminal), suppress(OSError):
        os.close(terminal)
        while block := os.read(screen, 4096):  # raises once the command has closed the terminal
            shown += block
    os.close(screen)
    assert (shown.count(b"error: race in take"), shown.count(b"Compared with the nearest")) == (titles, 1)
