"""Answers the questions that libraries ask about their machine, which would otherwise need DNS or a subprocess."""

from __future__ import annotations

import ctypes.util
import platform
import socket
from collections.abc import Callable
from functools import partial
from typing import Any

from palm.sim.user_code.environment import Environment, outside_user_code
from palm.sim.user_code.patching.patches import Patches, in_user_code

_LOOPBACK = "127.0.0.1"


def install(patches: Patches) -> None:
    """Patch the look-ups. Call this last, because a question about another host goes to the earlier patch."""
    patches.simulate(socket, "gethostname", lambda environment: environment.machine)
    patches.simulate(socket, "getfqdn", lambda environment, name="": name or environment.machine)
    patches.wrap(socket, "gethostbyname", partial(_about_own_host, lambda machine: _LOOPBACK))
    for name in ("gethostbyaddr", "gethostbyname_ex"):
        patches.wrap(socket, name, partial(_about_own_host, lambda machine: (machine, [], [_LOOPBACK])))
    patches.simulate(platform, "node", lambda environment: environment.machine)
    patches.simulate(platform, "platform", lambda environment, *args, **named: "Linux-simulated")
    # Libraries choose their binaries by these answers, which therefore stay real.
    patches.wrap(platform, "architecture", outside_user_code())
    patches.wrap(vars(platform)["_Processor"], "get", outside_user_code())
    patches.wrap(ctypes.util, "find_library", outside_user_code())


def _about_own_host(answer: Callable[[str], Any], real: Callable[[str], Any]) -> Callable[[str], Any]:
    def look_up(environment: Environment, host: str) -> Any:
        return answer(environment.machine) if host in (environment.machine, _LOOPBACK) else real(host)

    return in_user_code(look_up, real)
