"""Lets `breakpoint()` work in a server's code. pdb has to run outside the sandbox, because the sandbox forbids keyboard
input and signals.
"""

from __future__ import annotations

import pdb  # to wrap it
from collections.abc import Callable
from functools import wraps
from typing import Any

from palm.sim.user_code.environment import outside_user_code
from palm.sim.user_code.patches import Patches


def install(patches: Patches) -> None:
    patches.wrap(pdb.Pdb, "interaction", _outside_sandbox)


def _outside_sandbox(method: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(method)
    def run(*args: Any, **named: Any) -> Any:
        with outside_user_code():
            return method(*args, **named)

    return run
