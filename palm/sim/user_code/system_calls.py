"""Replacements for random numbers, process and host identifiers, and the functions that end a process."""

from __future__ import annotations

import errno
import os
import sys
import uuid
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from palm.sim.user_code.effects import current_process
from palm.sim.user_code.environment import Environment, current_environment
from palm.sim.user_code.origin import is_importing
from palm.sim.user_code.refusals import OTHER_PROCESS, lifted
from palm.sim.user_code.refused_calls import refusal

# -- randomness--------------------------------------------------------------------------------------------------------

RANDOM = (
    "betavariate", "binomialvariate", "choice", "choices", "expovariate", "gammavariate", "gauss", "getrandbits",
    "getstate", "lognormvariate", "normalvariate", "paretovariate", "randbytes", "randint", "random", "randrange",
    "sample", "seed", "setstate", "shuffle", "triangular", "uniform", "vonmisesvariate", "weibullvariate",
)  # fmt: skip


def random_function(real: Callable[..., Any], name: str) -> Callable[..., Any]:
    def draw(*args: Any, **kwargs: Any) -> Any:
        environment = current_environment()
        return real(*args, **kwargs) if environment is None else getattr(environment.random, name)(*args, **kwargs)

    return draw


def urandom(real: Callable[..., bytes]) -> Callable[..., bytes]:
    def urandom(size: int, *flags: Any) -> bytes:
        environment = current_environment()
        return real(size, *flags) if environment is None else environment.entropy(size)

    return urandom


def seed(real: Callable[..., None]) -> Callable[..., None]:
    def seed(self: Random, a: Any = None, version: int = 2) -> None:
        environment = current_environment()
        # Without a seed, `Random()` would ask the operating system directly, from C.
        real(self, environment.entropy(32) if environment is not None and a is None else a, version)

    return seed


def uuid1(real: Callable[..., uuid.UUID]) -> Callable[..., uuid.UUID]:
    def uuid1(node: int | None = None, clock_seq: int | None = None) -> uuid.UUID:
        environment = current_environment()
        if environment is None:
            return real(node, clock_seq)
        ticks = environment.wall() // 100 + 0x01B21DD213814000  # 100 ns since the Gregorian reform, as RFC 9562 counts
        bits = int.from_bytes(environment.entropy(8), "big")
        node = bits & 0xFFFFFFFFFFFF if node is None else node
        clock_seq = bits >> 48 & 0x3FFF if clock_seq is None else clock_seq
        fields = (ticks & 0xFFFFFFFF, ticks >> 32 & 0xFFFF, ticks >> 48 & 0xFFF, clock_seq >> 8, clock_seq & 0xFF, node)
        return uuid.UUID(fields=fields, version=1)

    return uuid1


def uuid4(real: Callable[[], uuid.UUID]) -> Callable[[], uuid.UUID]:
    def uuid4() -> uuid.UUID:
        environment = current_environment()
        return real() if environment is None else uuid.UUID(bytes=environment.entropy(16), version=4)

    return uuid4


# -- processes and hosts -----------------------------------------------------------------------------------------------


def refuse(real: Callable[..., Any], reason: str) -> Callable[..., Any]:
    def refused(*args: Any, **kwargs: Any) -> Any:
        environment = current_environment()
        if environment is not None and environment.refuses and reason not in lifted and not is_importing():
            raise refusal(reason, environment.world)
        return real(*args, **kwargs)

    return refused


def per_process(real: Callable[[], Any], read: Callable[[Environment], Any]) -> Callable[[], Any]:
    """Wrap a function such as `os.getppid`, so that user code gets the value for its simulated process or machine."""

    def read_value() -> Any:
        environment = current_environment()
        return real() if environment is None else read(environment)

    return read_value


_running: set[tuple[object, int]] = set()
"""The running simulated processes that have called `os.getpid`. For each such process, the table records its simulated
pid and the simulation that it belongs to. A process that never called `os.getpid` need not be tracked, because user
code cannot know its pid.
"""


def getpid(real: Callable[[], int]) -> Callable[[], int]:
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


def kill(real: Callable[[int, int], None]) -> Callable[[int, int], None]:
    def kill(pid: int, number: int) -> None:
        environment = current_environment()
        if environment is None:
            real(pid, number)
        elif pid != environment.pid and number == 0:  # as in the check for a stale pid file
            if (environment.world, pid) not in _running:
                raise ProcessLookupError(errno.ESRCH, os.strerror(errno.ESRCH))
        elif pid != environment.pid:
            raise refusal(OTHER_PROCESS, environment.world)
        elif number:
            environment.exit()

    return kill


def sorted_listdir(real: Callable[..., list[Any]]) -> Callable[..., list[Any]]:
    def listdir(*args: Any, **kwargs: Any) -> list[Any]:
        found = real(*args, **kwargs)
        return found if current_environment() is None else sorted(found)

    return listdir


def exit_process(real: Callable[..., Any]) -> Callable[..., Any]:
    def exit_simulated(*args: Any) -> Any:
        environment = current_environment()
        return real(*args) if environment is None else environment.exit()

    return exit_simulated
