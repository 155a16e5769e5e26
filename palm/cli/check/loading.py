"""Loads the server that `palm check` checks."""

from __future__ import annotations

from palm.cli.guarded_loading import load_servers
from palm.process.program import Program
from palm.testing.project.guard import Guard
from palm.testing.server_check.subject import Subject


def load_subject(program: Program, setup_name: str | None, guard: Guard) -> Subject:
    [server], setup = load_servers([program], setup_name, guard)
    return Subject(*server, setup)
