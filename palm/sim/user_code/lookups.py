"""Answers the questions that libraries ask about their machine, which would otherwise need DNS or a subprocess."""

from __future__ import annotations

import ctypes.util
import platform
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

from palm.sim.user_code.environment import current_environment, outside_user_code
from palm.sim.user_code.patches import Patches

_LOOPBACK = "127.0.0.1"


def install(patches: Patches) -> None:
    """Patch the look-ups. Call this last, because a question about another host goes to the earlier patch."""
    patches.wrap(socket, "getfqdn", partial(_answer, lambda machine, name="": name or machine))
    patches.wrap(socket, "gethostbyname", partial(_about_own_host, lambda machine: _LOOPBACK))
    for name in ("gethostbyaddr", "gethostbyname_ex"):
        patches.wrap(socket, name, partial(_about_own_host, lambda machine: (machine, [], [_LOOPBACK])))
    patches.wrap(platform, "node", partial(_answer, lambda machine: machine))
    patches.wrap(platform, "platform", partial(_answer, lambda machine, *args, **named: "Linux-simulated"))
    # Libraries choose their binaries by these answers, which therefore stay real.
    patches.wrap(platform, "architecture", outside_user_code())
    patches.wrap(vars(platform)["_Processor"], "get", outside_user_code())
    patches.wrap(ctypes.util, "find_library", outside_user_code())


def _answer(answer: Callable[..., Any], real: Callable[..., Any]) -> Callable[..., Any]:
    def look_up(*args: Any, **named: Any) -> Any:
        environment = current_environment()
        return real(*args, **named) if environment is None else answer(environment.machine, *args, **named)

    return look_up


def _about_own_host(answer: Callable[[str], Any], real: Callable[[str], Any]) -> Callable[[str], Any]:
    return _answer(lambda machine, host: answer(machine) if host in (machine, _LOOPBACK) else real(host), real)
