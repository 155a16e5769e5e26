"""Runs the `setup` function or the checks of a real run in a new process: `python -m palm.testbed.isolated FILE`.

User code reads its settings when it is imported. In the scenario runner, it would keep the database of an earlier seed,
or that of the simulated half of `--compare`.
"""

from __future__ import annotations

import asyncio
import inspect
import os
import pickle
import signal
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping
from contextlib import closing
from pathlib import Path
from typing import TypeVar, cast

from palm.errors import HarnessError, PalmError, ScenarioError
from palm.journal.urls import open_journal
from palm.net.children.fork_server import environment_with_palm
from palm.net.system.parent_death import signal_on_parent_exit
from palm.scenario.scenario import Scenario
from palm.sim.user_code.user_files import describe_error
from palm.testbed.child import load_code
from palm.testbed.config import RunSettings
from palm.testbed.environment import JOURNAL, enter_environment
from palm.testbed.scale import load_scaled

A = TypeVar("A")
R = TypeVar("R")


def call_isolated(
    settings: RunSettings, variables: Mapping[str, str], function: Callable[[Scenario, A], R], argument: A
) -> R:
    """Return `function(scenario, argument)`, or raise its ScenarioError or HarnessError."""
    with tempfile.NamedTemporaryFile(prefix="palm-real-") as reply:
        request = pickle.dumps((settings, variables, function, argument))
        command = [sys.executable, "-P", "-m", "palm.testbed.isolated", reply.name]
        ended = subprocess.run(command, input=request, env=environment_with_palm())
        pickled = reply.read()
    if not pickled:
        raise HarnessError(f"the process for the scenario's set-up or checks exited with status {ended.returncode}")
    result = pickle.loads(pickled)
    if isinstance(result, Exception):
        raise result
    return cast(R, result)


def prepare_database(scenario: Scenario, url: str) -> None:
    """Call the database's `setup` function, and create the journal's tables, as a deployment does."""
    for name, service in scenario.world.services.items():
        if (setup := service.setup) is None:
            continue
        function = load_code(setup)
        try:
            if inspect.iscoroutine(result := function(url)):
                asyncio.run(result)
        except (Exception, SystemExit) as error:  # the user's function may raise anything
            problem = f"setup: {setup.class_name}(url) raised {describe_error(error, setup.file)}"
            raise ScenarioError(f"{scenario.file}:{service.line}: world.services.{name}: {problem}") from error
    if scenario.world.env.get(JOURNAL):
        try:
            with closing(open_journal(os.environ[JOURNAL])) as journal, journal.transaction(read_only=True):
                pass
        except PalmError as error:
            raise ScenarioError(f"{scenario.file}: world.env.{JOURNAL}: {error}") from error


def _main(reply: str) -> None:
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # the scenario runner reports Ctrl-C
    settings, variables, function, argument = pickle.load(sys.stdin.buffer)
    signal_on_parent_exit(settings.parent, signal.SIGKILL)
    try:
        scenario = load_scaled(settings.file, settings.scale, settings.seed)
        enter_environment(scenario, variables)
        result = function(scenario, argument)
    except (ScenarioError, HarnessError) as error:
        result = error
    Path(reply).write_bytes(pickle.dumps(result))
    sys.stdout.flush()
    os._exit(0)  # do not wait for the threads of user code, such as those of a pool


if __name__ == "__main__":
    _main(sys.argv[1])
