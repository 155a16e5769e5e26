"""The supervisor of `--workers N`, and of a `palm run` with several servers: runs a process for each, and logs the
reason for every restart.

The children get the same command line, with one worker or one server each. They are started anew and not forked. A
child that dies is started again after a pause, which doubles while it keeps dying, and falls back once it has lived for
a while. If a child's first start shows that its class is wrong, all of them end.
"""

from __future__ import annotations

import asyncio
import logging
import signal
import sys
from contextlib import suppress
from dataclasses import dataclass
from typing import Callable

from palm.net.children.process import cause
from palm.net.threads import green_threads
from palm.process import notify
from palm.process.dev_registry import DevRegistry
from palm.process.endpoints import DEFAULT_ENDPOINT
from palm.process.palm_command import environment
from palm.process.process import MISUSED, ServerOptions
from palm.process.stopping import stop_signal_handler, stop_signals
from palm.process.terminal import print_in_background, say, settle
from palm.runtime.children.pool import RESTART_BACKOFF

LIVED_S = 10.0
"""A child that has lived this long counts as healthy: its next death is treated as its first."""


@dataclass(slots=True)
class _Child:
    name: str
    command: list[str]
    tells: str
    """The socket on which it says that it is ready; "" if nobody asked for that."""
    deaths: int = 0
    """Number of consecutive processes that lived for less than `LIVED_S`."""
    process: asyncio.subprocess.Process | None = None


def supervise(workers: int, options: ServerOptions, dev_registry: DevRegistry) -> int:
    """Run the own command line in `workers` children until told to stop. Returns 0 if all of them ended well."""
    command = [*sys.orig_argv[1:], "--workers", "1"]  # the last --workers on a line counts
    commands = {f"worker {number} of {options.name}": command for number in range(1, workers + 1)}
    return _run(commands, options.etcd, options.program.folder, dev_registry)


def supervise_servers(servers: list[str], etcd: tuple[str, ...], dev_registry: DevRegistry) -> int:
    """Run the own command line, which names all of these servers, in a child for each."""
    rest = sys.orig_argv[1:]
    for server in servers:
        rest.remove(server)
    return _run({server: [*rest, server] for server in servers}, etcd, "", dev_registry)


def _run(commands: dict[str, list[str]], etcd: tuple[str, ...], folder: str, dev_registry: DevRegistry) -> int:
    """By the name of each child. If no etcd is named, the default is, as only the supervisor takes part in the
    development registry."""
    if (refusal := green_threads.refusal()) is not None:
        raise refusal
    print_in_background()
    registry = [] if etcd else ["--etcd", DEFAULT_ENDPOINT]
    whole = {name: [sys.executable, *command, *registry] for name, command in commands.items()}
    return asyncio.run(_supervise(whole, folder, dev_registry))


async def _supervise(commands: dict[str, list[str]], folder: str, dev_registry: DevRegistry) -> int:
    loop = asyncio.get_running_loop()
    dev_registry.stand_by()
    stopping = asyncio.Event()
    told = notify.Workers(len(commands)) if notify.is_wanted() else None
    children = [
        _Child(name, command, "" if told is None else told.address(number))
        for number, (name, command) in enumerate(commands.items(), 1)
    ]

    def tell(number: signal.Signals) -> None:
        for child in children:
            if child.process is not None and child.process.returncode is None:
                child.process.send_signal(number)

    def drain() -> bool:
        if stopping.is_set():
            return False
        stopping.set()
        dev_registry.stand_down()
        notify.notify(notify.STOPPING)
        tell(signal.SIGTERM)
        return True

    on_signal = stop_signal_handler(drain, lambda: tell(signal.SIGKILL))
    for number in stop_signals():
        loop.add_signal_handler(number, on_signal, number)
    codes = await asyncio.gather(*(_keep_alive(child, folder, stopping, drain) for child in children))
    if told is not None:
        told.close()
    dev_registry.stand_down()
    settle()
    return max(codes)


async def _keep_alive(child: _Child, folder: str, stopping: asyncio.Event, stop: Callable[[], object]) -> int:
    loop = asyncio.get_running_loop()
    is_first = True
    surroundings = environment() | ({notify.SOCKET: child.tells} if child.tells else {})
    while True:
        begin = loop.time()
        # A session of its own: Ctrl-C reaches the supervisor only, which passes it on once.
        child.process = await asyncio.create_subprocess_exec(
            *child.command, start_new_session=True, env=surroundings, cwd=folder or None
        )
        code = await child.process.wait()
        if stopping.is_set():
            return 0 if code in (0, -signal.SIGTERM) else 1  # by the signal: before it served anybody
        if code == MISUSED and is_first:  # later it is a file that was changed, and the others may serve well
            stop()
            return code
        is_first = False
        lived_s = loop.time() - begin
        child.deaths = 1 if lived_s >= LIVED_S else child.deaths + 1
        pause_s = RESTART_BACKOFF.delay_ns(child.deaths) / 1e9
        say(
            f"palm: {child.name} (pid {child.process.pid}) {cause(code)} after {lived_s:.1f} s; a new one starts in "
            f"{pause_s:g} s",
            logging.WARNING,
        )
        with suppress(TimeoutError):
            await asyncio.wait_for(stopping.wait(), pause_s)
            return 0
