"""Replacements for random numbers, process and host identifiers, and the functions that end a process."""

from __future__ import annotations

import errno
import os
import random
import sys
import tempfile
import threading
import uuid
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from palm.sim.user_code.concurrency.threads import simulated_ident
from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import Environment, current_environment
from palm.sim.user_code.origin import is_importing
from palm.sim.user_code.patching.patches import Patches
from palm.sim.user_code.unsupported.refusals import OTHER_PROCESS, lifted
from palm.sim.user_code.unsupported.refused_calls import refusal

_RANDOM = (
    "betavariate", "binomialvariate", "choice", "choices", "expovariate", "gammavariate", "gauss", "getrandbits",
    "getstate", "lognormvariate", "normalvariate", "paretovariate", "randbytes", "randint", "random", "randrange",
    "sample", "seed", "setstate", "shuffle", "triangular", "uniform", "vonmisesvariate", "weibullvariate",
)  # fmt: skip
_real_seed, _real_listdir = Random.seed, os.listdir


def install(patches: Patches) -> None:
    """Patch the standard library's sources of randomness, its process identifiers and its ways to end a process."""
    for name in _RANDOM:
        patches.simulate(random, name, partial(_draw, name))
    patches.simulate(Random, "seed", _seed)
    for name in ("urandom", "getrandom"):
        patches.simulate(os, name, lambda environment, size, *flags: environment.entropy(size))
    patches.replace(random, "_urandom", os.urandom)  # the source of SystemRandom and `secrets`
    # Names of temporary files stay truly random, because they must differ between runs.
    names = Random()
    patches.set(vars(tempfile)["_RandomNameSequence"], "rng", property(lambda self: names))
    patches.simulate(uuid, "uuid1", _uuid1)
    patches.simulate(uuid, "uuid4", lambda environment: uuid.UUID(bytes=environment.entropy(16), version=4))
    patches.simulate(uuid, "getnode", lambda environment: environment.pid)
    patches.simulate(threading, "get_native_id", _native_id)
    patches.wrap(os, "getpid", _getpid)
    patches.simulate(os, "getppid", lambda environment: 1)
    patches.simulate(os, "kill", _kill)
    patches.simulate(os, "_exit", lambda environment, status: environment.exit())
    patches.simulate(os, "abort", lambda environment: environment.exit())
    patches.simulate(os, "listdir", lambda environment, path=None: sorted(_real_listdir(path)))


def _native_id(environment: Environment) -> int:
    """Return the pid in the main thread, as Linux does, and in other threads a number above all pids."""
    serial = simulated_ident(environment) or 0
    return environment.pid + (serial << 22)


def _draw(name: str, environment: Environment, *args: Any, **named: Any) -> Any:
    return getattr(environment.random, name)(*args, **named)


def _seed(environment: Environment, generator: Random, a: Any = None, version: int = 2) -> None:
    # Without a seed, `Random()` would ask the operating system directly, from C.
    _real_seed(generator, environment.entropy(32) if a is None else a, version)


def _uuid1(environment: Environment, node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
    ticks = environment.wall() // 100 + 0x01B21DD213814000  # 100 ns since the Gregorian reform, as RFC 9562 counts
    bits = int.from_bytes(environment.entropy(8), "big")
    node = bits & 0xFFFFFFFFFFFF if node is None else node
    clock_seq = bits >> 48 & 0x3FFF if clock_seq is None else clock_seq
    fields = (ticks & 0xFFFFFFFF, ticks >> 32 & 0xFFFF, ticks >> 48 & 0xFFF, clock_seq >> 8, clock_seq & 0xFF, node)
    return uuid.UUID(fields=fields, version=1)


def refuse(real: Callable[..., Any], reason: str) -> Callable[..., Any]:
    def refused(*args: Any, **kwargs: Any) -> Any:
        environment = current_environment()
        if environment is not None and environment.refuses and reason not in lifted and not is_importing():
            raise refusal(reason, environment.world)
        return real(*args, **kwargs)

    return refused


_running: set[tuple[object, int]] = set()
"""The running simulated processes that have called `os.getpid`. For each such process, the table records its simulated
pid and the simulation that it belongs to. A process that never called `os.getpid` need not be tracked, because user
code cannot know its pid.
"""


def _getpid(real: Callable[[], int]) -> Callable[[], int]:
    def getpid() -> int:
        environment = current_environment()
        # filelock treats a changed pid as a fork, and would release the locks of the other simulated processes.
        if environment is None or sys._getframe(1).f_globals.get("__name__", "").startswith("filelock"):
            return real()
        process, key = current_process(), (environment.world, environment.pid)
        if process is not None and key not in _running:
            _running.add(key)
            process.at_end(partial(_running.discard, key))
        return environment.pid

    return getpid


def _kill(environment: Environment, pid: int, number: int) -> None:
    if pid != environment.pid and number == 0:  # as in the check for a stale pid file
        if (environment.world, pid) not in _running:
            raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
    elif pid != environment.pid:
        raise refusal(OTHER_PROCESS, environment.world)
    elif number:
        environment.exit()
