"""Runs scenarios on real processes without starting a new interpreter. tests/cli/test_simulate.py starts one."""

from __future__ import annotations

import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from palm.net.children import fork_server
from tests.support import forked
from tests.support.etcd import GO_SETTINGS

COMMAND = [sys.executable, "-m", "tests.support.planted_process"]
"""The `command` for `run_real`."""


@contextmanager
def cheap_processes() -> Iterator[None]:
    """Start `COMMAND` in a fork of a process that has imported the simulator, and let etcd use less CPU time."""
    lock = threading.Lock()  # `forked` is not thread-safe

    def popen(command, **options):
        if command[: len(COMMAND)] != COMMAND:
            return subprocess.Popen(command, **options)
        with lock:
            return forked.Popen(command, **options)

    with pytest.MonkeyPatch.context() as patch:
        for name, value in GO_SETTINGS.items():
            patch.setenv(name, value)
        patch.setattr(fork_server, "subprocess", SimpleNamespace(Popen=popen, DEVNULL=subprocess.DEVNULL))
        yield
