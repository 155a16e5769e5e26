"""A segfault in a worker or in its child process names the user's line."""

import resource
import signal

import pytest

from tests.support.cluster import cluster

SERVER = """\
import ctypes, faulthandler, palm
{at_import}
class Images(palm.RegisteredServer):
    @palm.function(at_most_once=True, process={process})
    def decode(self, image):
        return ctypes.string_at(0)

palm.run_server(Images)
"""


@pytest.fixture
def real():
    resource.setrlimit(resource.RLIMIT_CORE, (0, resource.getrlimit(resource.RLIMIT_CORE)[1]))
    with cluster() as started:
        yield started


def crash(real, tmp_path, at_import="", process=False, as_script=False):
    script = tmp_path / "images.py"
    script.write_text(SERVER.format(at_import=at_import, process=process))
    server = real.start("run", script=str(script)) if as_script else real.start("run", str(script))
    server.wait_for("serves at")
    real.start("call", "images.decode", "x")
    return server


@pytest.mark.parametrize("process", [False, True])
def test_handler_is_enabled_before_the_import(real, tmp_path, process):
    crash(real, tmp_path, "assert faulthandler.is_enabled()", process).wait_for('images.py", line 6 in decode')


def test_script_names_the_line_too(real, tmp_path):
    crash(real, tmp_path, as_script=True).wait_for('images.py", line 6 in decode')


def test_script_keeps_its_own_file(real, tmp_path):
    crash(real, tmp_path, "faulthandler.enable(open(__file__ + '.log', 'w'))", as_script=True).wait()
    assert "line 6 in decode" in (tmp_path / "images.py.log").read_text()


def test_script_keeps_the_handler_of_a_native_library(real, tmp_path):
    server = crash(real, tmp_path, "libc = ctypes.CDLL(None); libc.signal(11, libc._exit)", as_script=True)
    assert server.wait() == signal.SIGSEGV and "Fatal Python error" not in server.output
