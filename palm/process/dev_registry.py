"""Runs the development registry, which is an in-memory substitute for etcd. If no etcd is configured, all `palm run`
processes on a machine share one development registry.

The first process serves the registry, and the others wait to take over. If the serving process exits, whichever process
binds the port first serves a new, empty registry, and all servers register again automatically. These processes never
take over from a standalone registry (`palm registry` or etcd) that has exited. They leave its port free, so that the
standalone registry can be restarted.

The registry runs in a child process, which starts before the user's program is loaded. The registry therefore stays
available while the user's program loads a machine learning model or holds the GIL.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from contextlib import aclosing
from typing import TYPE_CHECKING, Self

from palm.net.children.fork_server import environment_with_palm
from palm.net.etcd.settings import EtcdSettings
from palm.process.endpoints import DEFAULT_ENDPOINT, is_listening, split, wait_for_disconnect
from palm.process.terminal import say

if TYPE_CHECKING:
    from palm.net.etcd.registry import MemberStatus

POLL_INTERVAL_S = 0.2


class DevRegistry:
    """Runs the development registry in a child process of one `palm run`. If another process already runs the
    registry, this object waits to take over when that process exits. Does nothing if `etcd` endpoints are given.

    Enter this context manager before user code runs. If nothing is listening on the registry's port, a registry is
    served until the `with` block exits. The context manager is reentrant.
    """

    def __init__(self, etcd: tuple[str, ...]) -> None:
        self._is_enabled = not etcd
        self._child: subprocess.Popen[bytes] | None = None
        self._detached: subprocess.Popen[bytes] | None = None
        self._standby_task: asyncio.Task[None] | None = None

    def __enter__(self) -> Self:
        self._serve_if_absent()
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _serve_if_absent(self) -> None:
        if self._is_enabled and not is_listening(DEFAULT_ENDPOINT) and _wait_until_listening(self._start()):
            say(
                f"palm: no etcd configured and none found on {DEFAULT_ENDPOINT}: "
                "this process serves one, for development (its data is not saved)"
            )

    def start_standby(self) -> None:
        """Start monitoring the development registry that another process serves. If that process exits, serve a new
        registry from this process. Call this method on the event loop.
        """
        if self._is_enabled:
            self._serve_if_absent()  # the registry's process may have exited while the program was loading
            self._standby_task = asyncio.create_task(self._run_standby(), name="stand by for the registry")

    def stop_standby(self) -> None:
        """Stop waiting to take over the registry, because this process is about to exit."""
        if self._standby_task is not None:
            self._standby_task.cancel()

    def detach(self) -> None:
        """Leave the development registry running until this process exits. Call this method before the process uses
        `exec` to become a supervisor.
        """
        self.stop_standby()
        self._detached, self._child = self._child, None

    def close(self) -> None:
        """Stop the registry that this process serves, if any. Calling this method repeatedly is safe."""
        if self._child is not None:
            self._child.kill()  # there is nothing to save
            self._child.wait()

    def _start(self) -> subprocess.Popen[bytes]:
        """Start the registry process. Call this method on a long-lived thread, because the kernel kills the registry
        process when the thread that started it ends.
        """
        self.close()  # reap an earlier child that has exited
        self._child = _start_registry(*split(DEFAULT_ENDPOINT))
        return self._child

    async def _run_standby(self) -> None:
        from palm.dev_registry.registry import VERSION, VERSION_WITH_TAKEOVER

        notice = f"palm: the development registry on {DEFAULT_ENDPOINT} is gone"
        while (serving := await _registry_status()) is None:
            self._serve_if_absent()
            await asyncio.sleep(POLL_INTERVAL_S)  # avoid spinning if the port is bound but accepts no connections
        while serving.version in (VERSION, VERSION_WITH_TAKEOVER):  # otherwise it is a real etcd
            await wait_for_disconnect(DEFAULT_ENDPOINT)
            if not is_listening(DEFAULT_ENDPOINT):
                if serving.version == VERSION:
                    say(f"{notice}: start `palm registry` again; running jobs continue, but new ones find no server")
                    while not is_listening(DEFAULT_ENDPOINT):
                        await asyncio.sleep(POLL_INTERVAL_S)
                elif await asyncio.to_thread(_wait_until_listening, self._start()):
                    say(f"{notice}: this process serves the next one, and servers register again automatically")
                    serving = await _registry_status() or serving
                    continue
            previous, current = serving, await _registry_status()
            if current is None:
                continue  # a killed process closes its connections before its port
            serving = current
            if serving.version == VERSION_WITH_TAKEOVER and serving.cluster_id != previous.cluster_id:
                say(f"{notice}: another `palm run` serves the next one, and this server registers again automatically")
            await asyncio.sleep(POLL_INTERVAL_S)


def start_private_registry() -> str:
    """Start a registry on a free loopback port, and return its endpoint. It runs until the calling thread ends."""
    stdout = _start_registry("127.0.0.1", 0).stdout
    assert stdout is not None
    with stdout:
        return f"127.0.0.1:{int(stdout.readline())}"


def _start_registry(host: str, port: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(
        [sys.executable, "-P", "-m", "palm.dev_registry", host, str(port), str(os.getpid())],
        env=environment_with_palm(),
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        start_new_session=True,  # keeps Ctrl-C from stopping the registry before we have drained
    )


def _wait_until_listening(child: subprocess.Popen[bytes]) -> bool:
    """Wait until a newly started registry process is listening, and return True. Return False if another process has
    already bound the port.
    """
    assert child.stdout is not None
    with child.stdout as stdout:
        return bool(stdout.read(1))


async def _registry_status() -> MemberStatus | None:
    """Return the status of the registry on the default port, or None if nothing is listening. On a busy machine, the
    registry may take a while to respond.
    """
    from palm.net.etcd.registry import EtcdRegistry

    async with aclosing(EtcdRegistry(EtcdSettings(endpoints=(DEFAULT_ENDPOINT,), timeout_s=1.0))) as registry:
        while is_listening(DEFAULT_ENDPOINT):
            [status] = await registry.status()
            if status.version:
                return status
            await asyncio.sleep(POLL_INTERVAL_S)
        return None
