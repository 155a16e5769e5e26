import json
import shutil
import socket
import sys
from pathlib import Path
from select import select

import pytest

from palm.process.palm_command import environment
from tests.support import forked

_MAIN = "import palm.testing.simulate, palm.cli.main; raise SystemExit(palm.cli.main.main())"


@pytest.fixture
def check(tmp_path):
    """Run `palm check` in `tmp_path`. With `--json`, the process also has the parsed `report`."""

    def run(*arguments, **variables):
        command = [sys.executable, "-P", "-c", _MAIN, "check", *arguments]
        # With any other seed, the command starts a new interpreter.
        variables = environment() | {"PYTHONHASHSEED": "0"} | variables
        done = forked.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
        done.report = json.loads(done.stdout) if "--json" in arguments and done.stdout else None
        return done

    return run


@pytest.fixture
def service_port():
    """A real listener for the servers to name as their database or service. Nothing may connect to it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield str(listener.getsockname()[1])
        assert not select([listener], [], [], 0)[0]


@pytest.fixture
def check_server(check, service_port, tmp_path):
    """Check a class of `servers.py`."""
    shutil.copy(Path(__file__).with_name("servers.py"), tmp_path)
    return lambda name, *arguments: check(f"servers.py:{name}", *arguments, SERVICE_PORT=service_port)
