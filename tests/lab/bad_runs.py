"""Replacements for a scoring run. Each run's process imports this module, so it does not import pytest."""

from __future__ import annotations

import os
import resource
import signal
from multiprocessing.connection import Connection

from palm.lab.score import RunOutcome


def spin(*args: object) -> None:
    resource.setrlimit(resource.RLIMIT_CPU, (1, resource.RLIM_INFINITY))
    while True:
        pass


def linger(*args: object) -> None:
    signal.pause()


def die(*args: object) -> None:
    os._exit(7)


def refuse(end: Connection, *args: object) -> None:
    end.send(RunOutcome("no run", "no line"))
