"""The development registry: the `palm run`s of one machine serve it in turn, if no etcd is named.

The first one serves it, and all stand by. When it is gone, one of them serves the next registry on the same port, which
only one can have. It begins empty, and all servers register there again by themselves. A registry that was started by
itself, `palm registry` or an etcd, is not replaced: its port must be free when it is started again.

A `palm run` serves it from a child process, and begins before it loads the user's program: others find the registry
while a model loads for a minute, or a function keeps the GIL.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from typing import TYPE_CHECKING, Self

from palm.net.children.fork_server import importable
from palm.net.etcd.settings import EtcdSettings
from palm.process.endpoints import DEFAULT_ENDPOINT, answers, split, until_dropped
from palm.process.terminal import say

if TYPE_CHECKING:
    from palm.net.etcd.registry import MemberStatus

LOOK_S = 0.2


class DevRegistry:
    """The part of one `palm run` in it. Does nothing where an `etcd` is named.

    Enter it before the user's code runs: if nothing answers on the registry's port, it then serves one, until the end
    of the `with` at the latest. It may be entered again within.
    """

    def __init__(self, etcd: tuple[str, ...]) -> None:
        self._is_wanted = not etcd
        self._child: subprocess.Popen[bytes] | None = None
        self._detached: subprocess.Popen[bytes] | None = None
        self._standing_by: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        self._begin()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _begin(self) -> None:
        if self._is_wanted and not answers(DEFAULT_ENDPOINT) and _has_port(self._start()):
            say(
                f"palm: no etcd named and none on {DEFAULT_ENDPOINT}: "
                "this process serves one, for development (nothing is kept)"
            )

    def stand_by(self) -> None:
        """From now on, serve the next registry when this one is gone. Call it on the event loop."""
        if self._is_wanted:
            self._begin()  # who served it may have ended while the program was loaded
            self._standing_by = asyncio.create_task(self._stand_by(), name="stand by for the registry")

    def stand_down(self) -> None:
        """This process is about to end, so it must not begin to serve the registry."""
        if self._standing_by is not None:
            self._standing_by.cancel()

    def detach(self) -> None:
        """Leave the registry running until the process ends, which is about to `exec` a supervisor."""
        self.stand_down()
        self._detached, self._child = self._child, None

    def close(self) -> None:
        """End the registry that this process serves. May be repeated."""
        if self._child is not None:
            self._child.kill()  # there is nothing to save
            self._child.wait()

    def _start(self) -> subprocess.Popen[bytes]:
        """Call it on a thread that lasts: the kernel ends the child with it."""
        self.close()  # an earlier one that is gone
        host, port = split(DEFAULT_ENDPOINT)
        self._child = subprocess.Popen(
            [sys.executable, "-P", "-m", "palm.dev_registry", host, str(port), str(os.getpid())],
            env=importable(),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            start_new_session=True,  # Ctrl-C is for this process, which needs the registry to the end
        )
        return self._child

    async def _stand_by(self) -> None:
        from palm.dev_registry.registry import VERSION, VERSION_IN_TURN

        gone = f"palm: the development registry on {DEFAULT_ENDPOINT} is gone"
        while (serving := await _who_serves()) is None:
            self._begin()
            await asyncio.sleep(LOOK_S)  # for who else needs the loop: the port may be taken, and accept no connections
        while serving.version in (VERSION, VERSION_IN_TURN):  # else it is an etcd
            await until_dropped(DEFAULT_ENDPOINT)
            if not answers(DEFAULT_ENDPOINT):
                if serving.version == VERSION:
                    say(f"{gone}: start `palm registry` again; until then clients find no server, running jobs go on")
                    while not answers(DEFAULT_ENDPOINT):
                        await asyncio.sleep(LOOK_S)
                elif await asyncio.to_thread(_has_port, self._start()):
                    say(f"{gone}: this process serves the next one, and all servers here register there by themselves")
                    serving = await _who_serves() or serving
                    continue
            before, now = serving, await _who_serves()
            if now is None:
                continue  # a process that is killed closes its connections before its port
            serving = now
            if serving.version == VERSION_IN_TURN and serving.cluster_id != before.cluster_id:
                say(f"{gone}: another `palm run` serves the next one, and this server registers there by itself")
            await asyncio.sleep(LOOK_S)


def _has_port(child: subprocess.Popen[bytes]) -> bool:
    """Wait until the registry answers. False if another process has the port."""
    assert child.stdout is not None
    with child.stdout as said:
        return bool(said.read(1))


async def _who_serves() -> MemberStatus | None:
    """The status of the registry on that port, once it answers. On a busy machine that may take a while. None if nobody
    has the port."""
    from palm.net.etcd.registry import EtcdRegistry

    registry = EtcdRegistry(EtcdSettings(endpoints=(DEFAULT_ENDPOINT,), timeout_s=1.0))
    try:
        while answers(DEFAULT_ENDPOINT):
            [status] = await registry.status()
            if status.version:
                return status
            await asyncio.sleep(LOOK_S)
        return None
    finally:
        await registry.aclose()
