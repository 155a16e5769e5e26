import json
import sys

import pytest

from palm.process.palm_command import environment
from tests.support import forked

_MAIN = "import palm.testing.simulate, palm.cli.main; raise SystemExit(palm.cli.main.main())"


@pytest.fixture
def check(tmp_path):
    """Run `palm check` in `tmp_path`. With `--json`, the process also has the parsed `report`."""

    def run(*arguments, **variables):
        command = [sys.executable, "-P", "-c", _MAIN, "check", *arguments]
        done = forked.run(command, cwd=tmp_path, env=environment() | variables, capture_output=True, text=True)
        done.report = json.loads(done.stdout) if "--json" in arguments and done.stdout else None
        return done

    return run
