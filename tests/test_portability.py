"""Runs a quick subset of the tests without Linux-only APIs, and on the oldest and newest supported Python if
available.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.tools import find_program

ROOT = Path(__file__).parents[1]
MAC = ROOT / "tests/support/mac"
QUICK = (
    "tests/sim/user_code/test_eventloop.py",
    "tests/sim/user_code/test_locks.py",
    "tests/sim/user_code/test_sandbox.py",
    "tests/runtime/test_type_aliases.py",
    "tests/net/test_parent_death.py",
    "tests/conformance/test_storage_real.py",
    "tests/conformance/test_child_processes_real.py::test_killed_child_is_replaced",
    "tests/cli/test_run.py::test_dead_worker_is_restarted",
)
TOOLS = ("numpy", "psutil", "pytest-timeout")
PLUGINS = ("-p", "pytest_timeout", "-p", "palm.pytest_plugin")
"""Loading the other installed plugins would take seconds."""

pytestmark = pytest.mark.long


def run_quick_tests(python: str, **environment: str) -> None:
    done = subprocess.run(
        [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", *PLUGINS, *QUICK],
        cwd=ROOT,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **environment},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_tests_pass_without_linux_only_apis() -> None:
    """The subset covers servers, workers, child processes, stores on disk and the simulator."""
    run_quick_tests(sys.executable, PYTHONPATH=str(MAC))


def versions() -> list[str]:
    """Return the supported versions, such as `3.11`, in the order of the classifiers."""
    classifiers = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["classifiers"]
    return re.findall(r":: Python :: (3\.\d+)$", "\n".join(classifiers), re.MULTILINE)


def interpreters(version: str) -> Iterator[str]:
    """Yield working interpreters from the PATH and from pyenv's folders, since its shims fail for inactive versions."""
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    for python in (find_program(f"python{version}"), *pyenv.glob(f"versions/{version}.*/bin/python")):
        if python and subprocess.run([python, "-c", "import venv"], capture_output=True).returncode == 0:
            yield str(python)


def environment(python: str, folder: Path) -> str:
    """Create a virtual environment with PALM and the test dependencies, and return its Python.

    As in tools/test.sh, uv is tried first because it is ten times faster, and pip is the fallback.
    """
    venv_python = str(folder / "bin/python")
    wanted = ["--quiet", "--constraint", ROOT / "requirements.lock", "--editable", f"{ROOT}[testing]", *TOOLS]
    uv = Path(sys.executable).with_name("uv")
    quick = [
        [uv, "venv", "--quiet", "--python", python, folder],
        [uv, "pip", "install", "--python", venv_python, *wanted],
    ]
    if uv.exists() and all(subprocess.run(step).returncode == 0 for step in quick):
        return venv_python
    subprocess.run([python, "-m", "venv", "--clear", folder], check=True)
    # Another Python's pip may be too old for this one.
    subprocess.run([venv_python, "-m", "pip", "install", "--no-compile", *wanted], check=True)
    return venv_python


@pytest.mark.parametrize("which", ["oldest", "newest"])
def test_tests_pass_on_the_oldest_and_newest_python(which: str, tmp_path: Path) -> None:
    """Each runs in a fresh virtual environment."""
    preferred = versions() if which == "oldest" else reversed(versions())
    version, python = next((version, python) for version in preferred for python in interpreters(version))
    if version == f"{sys.version_info.major}.{sys.version_info.minor}":
        pytest.skip(f"the {which} Python on this machine is {version}, and all tests run on that")
    run_quick_tests(environment(python, tmp_path))
